"""The contract of ``HostKind``: every kind passes the same tests, with a real etcd.

Each kind gets one cluster of one member, which every test leaves running. A new kind needs an entry in ``SETUPS``. The
static pod has the stand-in for the kubelet (``tests/lab/kubelet.sh``); ``test_kubeadm.py`` has the real one.
"""

import hashlib
import shlex
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.data.cluster.facts import member_fact_query
from tasks.errors import HealthCheckFailed, Refused
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.etcdctl import etcdctl_command_line
from tasks.machines.etcd.health import list_members_via_peer_port
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import read_host_facts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.base import HostKind
from tasks.machines.hosts.kinds.other_unit import OtherUnitHost
from tasks.machines.hosts.kinds.own_unit import OwnUnitHost
from tasks.machines.hosts.kinds.static_pod import StaticPodHost
from tasks.machines.hosts.kinds.supervisor import SupervisorHost
from tasks.machines.hosts.service_logs import explain_service_failure
from tasks.machines.hosts.static_pods import KUBEADM_MANIFEST_PATH
from tasks.machines.install.actions import check_runs_given_data, wait_until_ready
from tasks.machines.install.data_dirs import HELD_MEMBER_KILL_SECONDS
from tasks.machines.releases.etcd_versions import version_features
from tasks.machines.ssh.shell import FileWrite, Shell, close_all_connections
from tasks.machines.timelines.host_timelines import get_state_file
from tasks.machines.timelines.record import StateFile, timeline_data_dir
from tests.lab import releases
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import ClusterCli
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters import kubeadm, other_units
from tests.support.ports import free_ports

VERSION = releases.VERSIONS[0]
FIRST_TIMELINE, SECOND_TIMELINE = 20200101000000, 20200202000000


@dataclass(frozen=True)
class SingleMember:
    """The only member of a cluster.

    Args:
        reboot: Does to the member what a reboot of its host does.
    """

    cluster: Cluster
    reboot: Callable[[], object]

    @property
    def kind(self) -> HostKind:
        return get_host_kind(self.cluster.hosts[0])

    @property
    def shell(self) -> Shell:
        return Shell(self.cluster.hosts[0])

    def run(self, script: str) -> str:
        return self.shell.run(script, timeout=120).text

    def run_etcdctl(self, command: str) -> str:
        return self.run(f"{etcdctl_command_line(self.kind.host, timeout=30)} {command}")

    def observe(self) -> HostFacts:
        return read_host_facts(self.shell, member_fact_query(self.cluster, self.kind.host))

    def list_processes(self) -> list[int]:
        """Return the processes that have a database of the member open, without asking its manager."""
        databases = shlex.quote(f"{self.kind.host.paths.data_dir}/*/snap/db")
        paths = self.run(f"find /proc/[0-9]*/fd -lname {databases} 2>/dev/null || :").split()
        return sorted({int(path.split("/")[2]) for path in paths})

    def wait_until_ready(self) -> None:
        wait_until_ready(self.shell, seconds=60)
        check_runs_given_data(self.shell)

    def start(self) -> None:
        self.run(self.kind.start_script())
        self.wait_until_ready()

    def write_state_file(self, state: StateFile) -> None:
        self.shell.write_files([FileWrite(self.kind.host.paths.state_file, state.to_bytes(), 0o644)])

    def hold(self, state: StateFile, kill_after: float | None = None) -> None:
        self.write_state_file(replace(state, held=True))
        self.run(self.kind.hold_script(kill_after))

    def switch_and_start(self, state: StateFile) -> None:
        self.write_state_file(state)
        self.start()

    def ensure_state_file(self) -> StateFile:
        """Return the state file. Data without one gets a timeline first, as in the first restore of a cluster."""
        host, facts = self.kind.host, self.observe()
        if state := get_state_file(facts):
            return state
        directory = self.kind.choose_adopted_data_dir(facts.data_dir.path, timeline_data_dir(host, FIRST_TIMELINE))
        self.shell.as_owner_of(host.paths.data_dir).run(self.kind.adopt_data_script(directory))
        state = StateFile(FIRST_TIMELINE, directory, self.cluster.initial_cluster, "token")
        self.write_state_file(state)
        return state


@contextmanager
def set_up_own_unit(product: ClusterCli, programs: Path) -> Iterator[SingleMember]:
    (host,) = product.lab.boot_fresh_hosts(1)
    product.write_cluster_file([host], version=VERSION)
    product.bootstrap()
    yield SingleMember(load_cluster(product.file).cluster, host.power_cycle)


@contextmanager
def set_up_other_unit(product: ClusterCli, programs: Path) -> Iterator[SingleMember]:
    (host,), layout = product.lab.boot_fresh_hosts(1), other_units.BY_HAND
    other_units.install_cluster(layout, [host], programs)
    product.write_cluster_file([host], etcd={"existing": layout.unit, "data_dir": layout.data})
    yield SingleMember(load_cluster(product.file).cluster, host.power_cycle)


@contextmanager
def set_up_static_pod(product: ClusterCli, programs: Path) -> Iterator[SingleMember]:
    (host,) = product.lab.boot_fresh_hosts(1)
    kubeadm.create_control_plane([host], programs, VERSION, stacked=False)
    product.write_cluster_file([host], etcd={"existing": KUBEADM_MANIFEST_PATH})
    yield SingleMember(load_cluster(product.file).cluster, host.power_cycle)


@contextmanager
def set_up_supervisor(product: ClusterCli, programs: Path) -> Iterator[SingleMember]:
    with tempfile.TemporaryDirectory(prefix="efl-kind-") as prefix:  # short: supervisord's socket is below it
        ports = dict(zip(("client_port", "peer_port", "metrics_port"), free_ports(3), strict=True))
        host = {"name": "etcd-01", "address": "127.0.0.1", "connection": "local", "service": "supervisor"}
        content = product.write_cluster_file([], version=VERSION, ssh={"sudo": "none"})
        product.write(content | {"hosts": [host | ports | {"prefix": prefix}]})
        cluster = load_cluster(product.file).cluster
        kind, shell = get_host_kind(cluster.hosts[0]), Shell(cluster.hosts[0])
        try:
            product.bootstrap()
            # Nothing starts supervisord at boot, but the operator may.
            yield SingleMember(cluster, reboot=lambda: shell.run(kind.reload_script()))
        finally:
            shell.run(kind.hold_script(), timeout=120)


SETUPS = {
    OwnUnitHost: set_up_own_unit,
    OtherUnitHost: set_up_other_unit,
    StaticPodHost: set_up_static_pod,
    SupervisorHost: set_up_supervisor,
}


@pytest.fixture(scope="module", params=SETUPS, ids=lambda kind: kind.__name__)
def member(
    request: pytest.FixtureRequest, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> Iterator[SingleMember]:
    with SETUPS[request.param](make_product(), etcd_binaries(VERSION)) as member:
        assert type(member.kind) is request.param
        member.wait_until_ready()
        yield member
    close_all_connections()


def test_a_running_member_is_observed_with_its_process_version_and_settings(member: SingleMember) -> None:
    kind, (pid,) = member.kind, member.list_processes()
    wait_until("the service is active", lambda: member.run(kind.status_script()) == f"active {pid} 0", 30)
    facts = member.observe()
    assert (facts.service.active, facts.service.enabled, facts.service.main_pid) == ("active", True, pid)
    assert (facts.etcd_version, facts.missing_tools) == (VERSION, ())
    assert kind.get_settings(facts)["ETCD_NAME"] == kind.host.name


def test_the_peer_port_accepts_the_key_pair_of_the_host(member: SingleMember) -> None:
    host = member.kind.host
    assert [entry.peer_urls for entry in list_members_via_peer_port([host])] == [(host.peer_url,)]


def test_a_snapshot_that_is_saved_on_the_host_has_no_name_there(member: SingleMember) -> None:
    host = member.kind.host
    with connect_member(host) as connection:
        snapshot = connection.start_snapshot(1 << 20)
        assert member.run(f"find {shlex.quote(host.paths.record_dir)} -name 'capture-*'") == ""
        content = b"".join(snapshot.pieces)
    assert hashlib.sha256(content[:-32]).digest() == content[-32:]


def test_the_log_has_the_lines_of_etcd(member: SingleMember) -> None:
    script = member.kind.read_log_script(1000)
    wait_until("the start is logged", lambda: "ready to serve client requests" in member.run(script), 30)
    assert len(member.run(member.kind.read_log_script(2)).splitlines()) == 2


def test_a_start_keeps_a_running_process_and_a_restart_replaces_it(member: SingleMember) -> None:
    (first_pid,) = member.list_processes()
    member.start()
    assert member.list_processes() == [first_pid]
    member.run(member.kind.restart_script())
    member.wait_until_ready()
    (second_pid,) = member.list_processes()
    assert second_pid != first_pid


def test_a_held_member_starts_neither_on_request_nor_after_a_reboot(member: SingleMember) -> None:
    kind, state = member.kind, member.ensure_state_file()
    member.run_etcdctl("put held kept")
    for kill_after in (HELD_MEMBER_KILL_SECONDS, None):  # a step may be repeated
        member.hold(state, kill_after)
        assert member.list_processes() == []
    service = member.observe().service
    assert (service.known, service.active, service.running) == (True, "inactive", False)

    member.reboot()
    member.shell.run(kind.start_script(), check=False)  # some kinds refuse here, others in their service
    with pytest.raises(HealthCheckFailed):
        wait_until_ready(member.shell, seconds=2)
    assert member.list_processes() == []

    member.hold(state)
    member.switch_and_start(state)
    assert member.run_etcdctl("get held --print-value-only") == "kept"


def test_a_member_runs_on_the_data_that_its_state_file_names_and_keeps_the_other(member: SingleMember) -> None:
    kind, first = member.kind, member.ensure_state_file()
    second = replace(first, timeline=SECOND_TIMELINE, data_dir=timeline_data_dir(kind.host, SECOND_TIMELINE))
    member.run_etcdctl("put written first")
    member.hold(first)
    member.run(shlex.join(["cp", "-aL", first.data_dir, second.data_dir]))
    member.switch_and_start(second)
    assert member.observe().data_dir.path == second.data_dir
    member.run_etcdctl("put written second")
    member.hold(second)
    member.switch_and_start(first)
    assert member.run_etcdctl("get written --print-value-only") == "first"


def test_the_reason_for_a_failed_start_is_reported(member: SingleMember) -> None:
    kind, database = member.kind, f"{member.observe().data_dir.path}/member/snap/db"
    member.run(kind.stop_script())
    assert member.list_processes() == []
    member.run(f"mv {database} {database}.kept; mkdir {database}")
    member.run(kind.start_script())

    def is_reason_reported() -> bool:
        return "is a directory" in explain_service_failure(member.run(kind.report_failure_script()))

    wait_until("the reason is reported", is_reason_reported, 60)
    member.run(kind.stop_script())
    member.run(f"rmdir {database}; mv {database}.kept {database}")
    member.start()


def test_the_setup_is_changed_only_if_the_kind_permits_it(member: SingleMember) -> None:
    kind = member.kind
    assert kind.permits_setup_changes is not member.cluster.is_externally_managed
    with nullcontext() if kind.permits_setup_changes else pytest.raises(Refused):
        service_file = kind.render_service_file(member.cluster)
        assert member.observe().file(service_file.path).content == service_file.content
    with nullcontext() if kind.permits_setup_changes else pytest.raises(Refused):
        previous_pids = member.list_processes()
        member.run(kind.restart_and_defragment_script(version_features(VERSION).defrag_threshold_setting))
        member.wait_until_ready()
        assert member.list_processes() != previous_pids
