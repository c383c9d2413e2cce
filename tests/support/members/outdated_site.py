"""A site that runs the current cluster file, for whole flows up to their plans: simulated hosts and a real store."""

import socket
import subprocess
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from tempfile import mkdtemp
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from flows.runtime.cluster_flow import get_direct_flow
from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import SettingHistory
from tasks.base.config.snapshots import RetentionSettings, StoreSettings
from tasks.data.clients.declared_users import diff_users
from tasks.data.cluster.member_status import MemberReports
from tasks.data.copies import Loss, RestoreSource
from tasks.data.snapshots import judge_cluster_file
from tasks.data.snapshots.capture.member import manifest_members_from_config
from tasks.data.snapshots.database import DatabaseEdits, DatabaseReader
from tasks.data.snapshots.database.contents import edit_database, read_database_contents
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.users import AuthSetup, StoredUsers
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.history_file import get_host_history, history_file_path
from tasks.machines.parallel import ParallelResults
from tasks.machines.plans.model import Plan
from tasks.operations.restore.model import Restore
from tests.support.hosts.simulation import SimulatedHosts, bare_host_facts
from tests.support.members.bootstrap_plans import apply_bootstrap
from tests.support.restore.sources import make_source
from tests.support.snapshots.etcd_tools import create_empty_database
from tests.support.snapshots.samples import make_reachable_members
from tests.support.snapshots.store_builder import TRUSTED, add_stored_snapshot

_AUTH_REVISION = 9
_RETENTION = RetentionSettings(last=3, hourly=0, daily=0, weekly=0, monthly=0)


def record(*clusters: Cluster) -> SettingHistory:
    """Return the history after backups with these files, each of which was confirmed."""
    history = SettingHistory()
    for cluster in clusters:
        history = judge_cluster_file(cluster, history, members=(host.name for host in cluster.hosts)).record([""])
    return history


def compute_access(cluster: Cluster, stored: AuthSetup) -> AuthSetup:
    """Return the users after a bootstrap with this file."""
    return stored if cluster.clients is None else diff_users(cluster, {}, stored, lambda *_: "none").target


@dataclass
class ShownPlan(BaseException):
    """Ends a flow when it shows its plan; for a restore, with the users in its data."""

    plan: Plan
    users: AuthSetup | None = None


class OutdatedSite:
    """The earlier file was applied, and then the current one. Of four stored snapshots, the rules keep three.

    Only what would reach a host or a member is replaced, and any attempt to do so fails the test.
    """

    def __init__(
        self, earlier: Cluster, current: Cluster, hosts: SimulatedHosts, directory: Path, patch: pytest.MonkeyPatch
    ) -> None:
        self.hosts, self._directory, self._patch, self._pki = hosts, directory, patch, hosts.cluster.pki
        self.earlier, self.current = self._move_here(earlier), self._move_here(current)
        self.users = compute_access(current, compute_access(earlier, AuthSetup()))
        history, hosts.cluster = record(earlier, current), self.current
        hosts.facts = {host.name: bare_host_facts(self.current, host) for host in current.hosts}
        apply_bootstrap(hosts)
        for host in current.hosts:
            hosts.put(host, history_file_path(host), "\n".join(history.lines).encode(), 0o600)
        hosts.set_responding(*hosts.facts, leader="etcd-01")
        self._state = hosts.inspect()
        self._views = {
            name: replace(view, auth_revision=_AUTH_REVISION, reports_auth_enabled=self.users.is_enabled)
            for name, view in self._state.views.items()
        }
        store, lines = DirectoryStore("local", directory, current.name), history.list_lines_for_stores()
        members = manifest_members_from_config(self.current)
        for hours in range(9, 5, -1):
            add_stored_snapshot(
                store,
                datetime.now(UTC) - timedelta(hours=hours),
                level="opened",
                members=members,
                setting_history=lines,
            )
        self._replace_requests()

    def plan(self, flow_name: str, cluster: Cluster, **options: Any) -> ShownPlan:
        """Run a flow as its command does, until it shows its plan."""
        name = flow_name.replace("-", "_")
        flow = get_direct_flow(getattr(import_module(f"flows.{name}"), name))
        self._patch.setattr("flows.runtime.cluster_flow.load_flow_cluster", lambda *_: cluster)
        self._restored_users: AuthSetup | None = None
        with pytest.raises(ShownPlan) as shown:
            flow(cluster.name, flow.options_class(**options))
        return shown.value

    def empty_host(self, name: str, *, is_member: bool) -> None:
        """Reinstall a host, whose member may also have been removed."""
        self.hosts.facts[name] = bare_host_facts(self.current, self.current.host(name))
        self._views = {
            other: replace(view, members=tuple(entry for entry in view.members if is_member or entry.name != name))
            for other, view in self._views.items()
            if other != name
        }

    def _move_here(self, cluster: Cluster) -> Cluster:
        """The flows use this store and this CA; the settings that are compared stay those of the file."""
        stores = (StoreSettings.model_construct(name="local", directory=self._directory),)
        signing = cluster.snapshots.signing.replace(trusted_keys=(TRUSTED,))
        snapshots = cluster.snapshots.model_copy(update={"retention": _RETENTION, "signing": signing, "stores": stores})
        cluster = replace(cluster, release=replace(cluster.release, version_set=True))
        return replace(cluster, snapshots=snapshots, pki=cluster.pki.replace(state_dir=self._pki.state_dir))

    def _replace_requests(self) -> None:
        statuses = self._state.statuses.values()
        replacements: dict[str, Callable[..., object]] = {
            "tasks.data.cluster.facts.gather_reachable_facts": lambda cluster: (self._read_facts(cluster), {}),
            "tasks.data.cluster.inspect.get_member_reports": lambda _cluster, facts, *_: MemberReports(
                {name: view for name, view in self._views.items() if name in facts}, {}
            ),
            "tasks.operations.shared_steps.users.connect_to_members": self._connect,
            "tasks.operations.bootstrap.checks.run_preflight_checks": lambda *_: (),
            "tasks.health.advice.live.look_closer": lambda evidence: evidence,
            "tasks.health.advice.live._add_missing_data": lambda evidence: evidence,
            "tasks.operations.bootstrap.checks.find_lock_owner": lambda _: "",
            "flows.disaster_restore.local_scratch_directory": lambda: nullcontext(Path(mkdtemp(dir=self._directory))),
            "tasks.operations.restore.prepare.get_current_statuses": lambda _: {},
            "tasks.operations.restore.prepare._count_current_keys": lambda _: None,
            "flows.join_member.check_member_network": lambda *_: None,
            "flows.join_member.run_join_preflight": lambda *_: (),
            "flows.snapshot_backup.rank_members": lambda _: make_reachable_members(*statuses),
            "flows.snapshot_backup.read_host_histories": self._read_histories,
            "tasks.data.retention.pruning.read_host_histories": self._read_histories,
            "tasks.data.retention.pruning._read_host_clocks": lambda _: ParallelResults({}, {}),
            "tasks.data.retention.pruning.read_recorded_timelines": lambda *_: [],
            "flows.disaster_restore.fetch_restore_source": lambda _state, _request, scratch: self._fetch(scratch),
            "tasks.data.copies.RestoreSource.compute_loss": lambda *_, **__: Loss(),
        }
        for name, function in replacements.items():
            self._patch.setattr(name, function)
        for module in _MODULES_WITH_PLANS:
            self._patch.setattr(f"{module}.publish_plan", self._show)
        prepare = import_module("flows.disaster_restore").prepare_restore
        self._patch.setattr("flows.disaster_restore.prepare_restore", lambda *values: self._note(prepare(*values)))
        for owner, name in (
            (socket, "getaddrinfo"),
            (socket.socket, "connect"),
            (subprocess, "Popen"),
            (EtcdClient, "__init__"),
        ):
            self._patch.setattr(owner, name, _fail_request)

    def _read_facts(self, cluster: Cluster) -> dict[str, HostFacts]:
        bare_facts = {host.name: bare_host_facts(cluster, host) for host in cluster.hosts}
        known = {**bare_facts, **self.hosts.facts}
        return {
            name: replace(known[name], files={**bare.files, **known[name].files}) for name, bare in bare_facts.items()
        }

    def _read_histories(self, cluster: Cluster, _hosts: object) -> list[SettingHistory]:
        return [get_host_history(host, self._read_facts(cluster)[host.name]) for host in cluster.hosts]

    def _connect(self, cluster: Cluster) -> object:
        changes = diff_users(cluster, self.hosts.facts, self.users, lambda *_: "none")
        return nullcontext(SimpleNamespace(call_with_failover=lambda _: changes))

    def _fetch(self, scratch: Path) -> RestoreSource:
        path = create_empty_database(scratch / "snapshot.db")
        edit_database(path, DatabaseEdits(users=StoredUsers(_AUTH_REVISION, self.users, {})))
        timeline = self._state.current_timeline_number
        return make_source(path=path, contents=read_database_contents(path), timeline=timeline)

    def _note(self, restore: Restore) -> Restore:
        with DatabaseReader.open(restore.excerpt) as reader:
            self._restored_users = reader.read_users().setup
        return restore

    def _show(self, plan: Plan, _place: str = "") -> NoReturn:
        raise ShownPlan(plan, self._restored_users)


_MODULES_WITH_PLANS = (
    *("flows.adopt_cluster", "flows.bootstrap_cluster", "flows.destroy_cluster", "flows.disaster_restore"),
    *("flows.enable_monitoring", "flows.join_member", "flows.maintain_cluster", "flows.prune_data_dirs"),
    *("flows.remove_member", "flows.renew_certificates", "flows.rotate_ca", "flows.snapshot_backup"),
    *("flows.upgrade_cluster", "tasks.data.retention.pruning"),
)


def _fail_request(*arguments: object, **_: object) -> NoReturn:
    pytest.fail(f"the flow has left the simulation: {arguments}")
