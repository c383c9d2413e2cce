"""Simulated hosts: steps change their facts, so that plans can be applied without real hosts.

Certificates and env files are real; only the disk and the service manager are dictionaries. This does not replace the
lab. It covers what the lab is too slow for: an interruption at every step of every plan.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from flows.bootstrap_cluster import plan_bootstrap
from tasks.base.config.cluster import Cluster, Host
from tasks.data.cluster.facts import member_fact_query
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.machines.etcd.members import ClusterView, MemberListEntry, MemberStatus
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import DataDir, DataDirFact, FileFact, HostFacts, ServiceFact
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.actions import EnsureSystemUser, StartMember, WaitUntilReady, WriteConfig
from tasks.machines.install.binaries import InstallRelease, etcd_binary_paths, install_receipt_path
from tasks.machines.install.data_dirs import (
    CreateEmptyDataDir,
    RecordTimeline,
    RemoveOldDataDirs,
    StopAndHoldMember,
    SwitchToEmptyDataDir,
    WriteStateFile,
)
from tasks.machines.install.liveness import WaitUntilLive
from tasks.machines.install.removal import StopMember
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.renewal import PKI_WRITE_MARKER
from tasks.machines.pki.writing import WriteCertificates, pki_files_to_write
from tasks.machines.plans.model import Plan, Step
from tasks.machines.timelines.host_timelines import get_state_file
from tasks.machines.timelines.record import Timeline
from tasks.operations.shared_steps.first_timeline import ClusterIdentity
from tasks.operations.shared_steps.member_list import MoveLeadership

NOW = datetime.now(UTC)
#: Number of the first timeline.
FIRST_TIMELINE = 20261201000000


def bare_host_facts(cluster: Cluster, host: Host) -> HostFacts:
    """Return the facts of a bare host."""
    query = member_fact_query(cluster, host)
    files = {path: FileFact(path, "absent") for path in query.stat | query.contents}
    return HostFacts(
        host=host.name,
        hostname=host.name,
        arch="amd64",
        machine="x86_64",
        os_id="debian",
        os_version="12",
        kernel="6",
        systemd=252,
        login_user="root",
        cpus=2,
        memory_bytes=8 << 30,
        clock_offset=0.0,
        clock_error=0.0,
        missing_tools=(),
        etcd_version=None,
        etcd_user=False,
        service=ServiceFact(False),
        data_dir=DataDirFact("absent", (), "", 0, False, 1 << 40, host.paths.data_dir),
        files=files,
    )


class SimulatedHosts:
    """All hosts of a cluster, and the operator's CA.

    Args:
        statuses: The statuses of the responding members; None means all running ones, if they are a majority.
        quorum_override: Replaces the quorum view that the members report.
    """

    def __init__(self, cluster: Cluster, authority: CertificateAuthority) -> None:
        self.cluster = cluster
        self.authority: CertificateAuthority | None = None
        self._made = authority
        self.facts = {host.name: bare_host_facts(cluster, host) for host in cluster.hosts}
        self.runs = 0
        self.auth_enabled = False
        self.statuses: dict[str, MemberStatus] | None = None
        self.quorum_override: Quorum | None = None

    def inspect(self) -> ClusterState:
        """Return the cluster state that a flow would observe."""
        names = [name for name, facts in self.facts.items() if facts.service.running]
        responding_names = names if 2 * len(names) > len(self.cluster.hosts) else []
        statuses = self._statuses(responding_names, "") if self.statuses is None else self.statuses
        members = tuple(
            MemberListEntry(h.name, h.name, (h.peer_url,), (h.client_url,), False) for h in self.cluster.hosts
        )
        state = build_cluster_state(
            self.cluster,
            self.facts,
            views={
                name: ClusterView(status, members, (), reports_auth_enabled=self.auth_enabled)
                for name, status in statuses.items()
            },
        )
        return replace(state, quorum=self.quorum_override) if self.quorum_override else state

    def plan(self) -> Plan:
        """Return the current plan of bootstrap-cluster; each call uses another identity for a new cluster."""
        self.runs += 1
        new_identity = ClusterIdentity(FIRST_TIMELINE + self.runs, f"uuid-{self.runs}", f"token-{self.runs}")
        return plan_bootstrap(self.inspect(), self.authority, new_identity)

    def set_responding(self, *names: str, leader: str) -> None:
        """Let only these members respond, one of them as the leader."""
        self.statuses = self._statuses(names, leader)

    def _statuses(self, names: Iterable[str], leader: str) -> dict[str, MemberStatus]:
        return {
            name: MemberStatus(name, "", name, leader, "c", "3.6.16", 1, 1, None, 1, 1, 1, False, 1, ())
            for name in names
        }

    def apply_step(self, step: Step) -> None:  # noqa: C901 - one case for each action
        """Apply a step to the facts."""
        self.authority = self._made  # the CA exists before the first step on any host
        host, action = self.cluster.host(step.host), step.action
        match action:
            case EnsureSystemUser():
                self._change(host, etcd_user=True)
            case InstallRelease(version=version):
                for path in etcd_binary_paths(host):
                    self.put(host, path, b"\x7fELF " + path.encode(), 0o755)
                self.put(host, install_receipt_path(host), b"{}", 0o644)
                self._change(host, etcd_version=version)
            case WriteCertificates():
                self._write_pki(host, action)
            case WriteConfig():
                self._write_config(host, action)
            case StartMember():
                self._start(host, action)
            case WaitUntilReady() | WaitUntilLive() | MoveLeadership():
                assert self.facts[host.name].service.running
            case CreateEmptyDataDir(path=path, timeline=timeline, joins=joins):
                self._directory(host, path, timeline, prepared=not joins, start_empty=True)
            case RecordTimeline(path=path, timeline=timeline):
                self._directory(host, path, timeline, log=True, database=True)
            case WriteStateFile():
                self._write_state(host, action)
            case StopMember():
                self.stop(host)
            case RemoveOldDataDirs(paths=paths):
                data = self.facts[host.name].data_dir
                assert data.path not in paths
                self._change(
                    host,
                    data_dir=replace(
                        data, all=tuple(directory for directory in data.all if directory.path not in paths)
                    ),
                )
            case _:
                raise AssertionError(f"the simulation does not know {action}")

    def _write_pki(self, host: Host, action: WriteCertificates) -> None:
        issued_leaves = [(leaf, self._made.issue(leaf, NOW)) for leaf in action.leaves]
        for file in pki_files_to_write(action, self._made, issued_leaves):
            self.put(host, file.path, file.content, file.mode, file.owner, file.group)
        for expected in action.modes:
            owner, group = (expected.owner or "me:me").split(":")
            files = self.facts[host.name].files
            files[expected.path] = replace(files[expected.path], mode=expected.mode, owner=owner, group=group)
        self.remove(host, f"{host.paths.pki_dir}/{PKI_WRITE_MARKER}")

    def _write_config(self, host: Host, action: WriteConfig) -> None:
        for directory in action.dirs:
            facts = self.facts[host.name]
            facts.files[directory.path] = FileFact(directory.path, "dir", directory.mode, "root", "root")
        for file in action.files:
            self.put(host, file.path, file.content, file.mode, file.owner, file.group)

    def _directory(self, host: Host, path: str, timeline: Timeline, **record: Any) -> None:
        """Create a data directory with a timeline record."""
        data = self.facts[host.name].data_dir
        others = tuple(directory for directory in data.all if directory.path != path)
        new = DataDir(path, record=timeline.to_bytes().decode(), **record)
        self._change(
            host,
            data_dir=replace(
                data, all=(*others, new), owner=data.owner or get_host_kind(host).get_data_owner(self.cluster)
            ),
        )

    def _write_state(self, host: Host, action: WriteStateFile) -> None:
        facts, content = self.facts[host.name], action.state.to_bytes().decode()
        assert facts.state in (action.before, content), "changed by another run"
        self._change(host, state=content)
        if isinstance(action, StopAndHoldMember):
            self.stop(host)
        replaced_paths = action.replaced if isinstance(action, SwitchToEmptyDataDir) else ()
        data = facts.data_dir
        all_directories = tuple(
            replace(directory, replaced=directory.replaced or directory.path in replaced_paths)
            for directory in data.all
        )
        log = any(directory.log for directory in all_directories if directory.path == action.state.data_dir)
        kind = "etcd" if log else "empty"
        self._change(host, data_dir=replace(data, kind=kind, path=action.state.data_dir, all=all_directories))  # type: ignore[arg-type]

    def stop(self, host: Host) -> None:
        """Stop etcd on a host."""
        service = replace(self.facts[host.name].service, active="inactive", enabled=False, main_pid=0, environ=None)
        self._change(host, service=service)

    def _start(self, host: Host, action: StartMember) -> None:
        """Start etcd as the unit does: only on the data in the state file, and not if the member is held."""
        facts = self.facts[host.name]
        state, data = get_state_file(facts), facts.data_dir
        assert facts.etcd_version
        assert state
        assert not state.held
        current_directory = next(directory for directory in data.all if directory.path == state.data_dir)
        assert current_directory.log or current_directory.start_empty, "its data is missing"
        current_directory = replace(current_directory, log=True, database=True, prepared=False, start_empty=False)
        all_directories = tuple(
            current_directory if directory.path == current_directory.path else directory for directory in data.all
        )
        owner = action.new_owner.partition(":")[0] or data.owner
        environ = parse_env_file(facts.file(host.paths.env_file).text) | parse_env_file(facts.state)
        environ = {name: value for name, value in environ.items() if name.startswith("ETCD_") or name == "GOMAXPROCS"}
        service = ServiceFact(True, "active", enabled=True, main_pid=7, environ=environ, exe_replaced=False)
        data_in_use = replace(
            data, kind="etcd", path=current_directory.path, all=all_directories, owner=owner, mode=0o700
        )
        self._change(host, service=service, data_dir=data_in_use)

    def put(self, host: Host, path: str, content: bytes, mode: int, owner: str = "root", group: str = "root") -> None:
        """Write a file on a host."""
        keep = None if path.endswith(".key") else content
        fact = FileFact(path, "file", mode, owner, group, len(content), hashlib.sha256(content).hexdigest(), keep)
        self.facts[host.name].files[path] = fact

    def remove(self, host: Host, path: str) -> None:
        """Remove a file from a host."""
        self.facts[host.name].files[path] = FileFact(path, "absent")

    def _change(self, host: Host, **changes: object) -> None:
        self.facts[host.name] = replace(self.facts[host.name], **changes)  # type: ignore[arg-type]
