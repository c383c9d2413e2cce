"""Bootstrap plans for a cluster whose members are down, have moved, or are full."""

import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from socketserver import BaseRequestHandler, TCPServer
from threading import Thread
from unittest.mock import Mock

import pytest

from flows.checks.hooks import drained_member_findings
from tasks.base.config.cluster import Cluster
from tasks.base.config.snapshots import StoreSettings
from tasks.data.cluster import inspect
from tasks.data.cluster.facts import member_fact_query
from tasks.data.cluster.faults import find_drift
from tasks.data.cluster.quorum import Quorum
from tasks.errors import EtcdFlowsError, MultipleErrors, Refused
from tasks.machines.etcd.etcdctl import etcdctl_command_line
from tasks.machines.etcd.members import MemberListEntry
from tasks.machines.hosts.facts import FileFact, ServiceFact
from tasks.machines.hosts.lock import new_lock_owner
from tasks.machines.install.actions import StartMember, WaitUntilReady
from tasks.machines.install.host_steps import drained_marker_path
from tasks.machines.install.liveness import WaitUntilLive
from tasks.machines.pki.authority import load_ca
from tasks.machines.pki.plan import plan_certificates
from tasks.machines.pki.writing import WriteCertificates
from tasks.machines.plans.model import HostAction, Step
from tasks.machines.ssh.shell import Shell
from tasks.operations.maintenance.nospace import SnapshotBeforeCompaction
from tasks.operations.membership.learner import AddLearner
from tasks.operations.shared_steps.member_list import DisarmAlarm, MoveLeadership, UpdatePeerUrl
from tasks.operations.shared_steps.rolling import plan_pending_restart_hooks, plan_rolling_restart
from tests.support.hosts.simulation import NOW, SimulatedHosts, bare_host_facts
from tests.support.hosts.stub_member import install_program, member_started_with_port
from tests.support.members.bootstrap_plans import apply_bootstrap, new_hosts, plan_heartbeat_change
from tests.support.ssh.sshd import local_host

__all__ = ["new_hosts"]


def form_cluster(hosts: SimulatedHosts, *down: str, alarms: tuple[tuple[str, str], ...] = ()) -> SimulatedHosts:
    """Bootstrap the hosts; all members respond except those in ``down``."""
    apply_bootstrap(hosts)
    responding_names = [host.name for host in hosts.cluster.hosts if host.name not in down]
    hosts.set_responding(*responding_names, leader=responding_names[0])
    members = tuple(
        MemberListEntry(h.name, h.name, (h.peer_url,), (h.client_url,), learner=False) for h in hosts.cluster.hosts
    )
    hosts.quorum_override = Quorum(
        members, tuple(responding_names), alarms, ("3.6.16",), 1, {member.name: member for member in members}
    )
    return hosts


@contextmanager
def serve_cluster_certificate(cluster: Cluster, directory: Path) -> Iterator[str]:
    """Answer TLS handshakes on loopback with a server certificate of the cluster's CA; yields the URL."""
    authority = load_ca(cluster.pki)
    assert authority
    action = (
        plan_certificates(
            cluster, {host.name: bare_host_facts(cluster, host) for host in cluster.hosts}, authority, now=NOW
        )
        .steps[0]
        .action
    )
    assert isinstance(action, WriteCertificates)
    certificate = authority.issue(next(leaf for leaf in action.leaves if leaf.name == "server"), NOW)
    (directory / "server.pem").write_bytes(certificate.cert_pem + certificate.key_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.pem")
    with TCPServer(("127.0.0.1", 0), BaseRequestHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"https://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def stop(hosts: SimulatedHosts, name: str) -> None:
    hosts.facts[name] = replace(hosts.facts[name], service=ServiceFact(True, "failed", enabled=True))


def change_address(hosts: SimulatedHosts, name: str) -> None:
    """Give a member another address in the cluster file."""
    moved_hosts = [
        replace(
            host, address="10.9.9.9", peer_address="10.9.9.9", listen_address="10.9.9.9", peer_listen_address="10.9.9.9"
        )
        if host.name == name
        else host
        for host in hosts.cluster.hosts
    ]
    hosts.cluster = replace(hosts.cluster, hosts=tuple(moved_hosts))


def test_a_changed_address_is_updated_before_the_member_starts_with_it(
    new_hosts: Callable[..., SimulatedHosts],
) -> None:
    """The member keeps its data, whether down or healthy. Another member updates the list; an undo reverts that."""
    hosts = form_cluster(new_hosts(), "etcd-02")
    stop(hosts, "etcd-02")
    change_address(hosts, "etcd-02")
    names = [(step.host, step.name) for step in hosts.plan().steps]
    assert names.index(("etcd-01", "address-etcd-02")) < names.index(("etcd-02", "start"))

    hosts = form_cluster(new_hosts())
    change_address(hosts, "etcd-02")
    phases = {phase.name: phase for phase in hosts.plan().phases}
    order = list(phases)
    assert order.index("update the address of etcd-02") + 1 == order.index("change etcd-02")
    (undo_step,) = [step for step in phases["change etcd-02"].undo if step.name == "address-etcd-02"]
    assert "+ https://10.0.0.12:2380" in undo_step.changes
    (pki,) = [step.action for step in phases["prepare the hosts"].steps if isinstance(step.action, WriteCertificates)]
    assert {"10.9.9.9", "10.0.0.12"} <= set(pki.leaves[0].sans), "the undo needs the old address"


@pytest.mark.parametrize("running", [False, True])
def test_a_member_that_runs_at_its_listed_address_is_not_started_elsewhere(
    new_hosts: Callable[..., SimulatedHosts], tmp_path: Path, running: bool
) -> None:
    """The cluster file is an old copy, and the machine that the member has left was started again."""
    hosts = form_cluster(new_hosts(), "etcd-02")
    change_address(hosts, "etcd-02")
    if not running:
        stop(hosts, "etcd-02")
    assert hosts.quorum_override
    entry = hosts.quorum_override.membership_by_host["etcd-02"]
    with serve_cluster_certificate(hosts.cluster, tmp_path) as url:
        entry = replace(entry, client_urls=(url,))
        hosts.quorum_override = replace(
            hosts.quorum_override, membership_by_host={**hosts.quorum_override.membership_by_host, "etcd-02": entry}
        )
        with nullcontext() if running else pytest.raises(Refused, match=f"etcd-02 runs at {url}"):
            inspect.check_not_running_elsewhere(hosts.inspect(), hosts.facts)


@pytest.mark.parametrize("running", [False, True])
def test_exchanged_addresses_are_never_used_twice(new_hosts: Callable[..., SimulatedHosts], running: bool) -> None:
    """etcd refuses to give a member the address that another one still has in the member list."""
    hosts = form_cluster(new_hosts(), "etcd-02", "etcd-03")
    first, second, third = hosts.cluster.hosts
    for host in () if running else (second, third):
        stop(hosts, host.name)
    moved_hosts = [
        replace(host, peer_address=other.peer_address, peer_listen_address=other.peer_address)
        for host, other in ((second, third), (third, second))
    ]
    hosts.cluster = replace(hosts.cluster, hosts=(first, *moved_hosts))
    assert hosts.quorum_override
    urls = {member.member_id: member.peer_urls[0] for member in hosts.quorum_override.members}
    updates = [step.action for step in hosts.plan().steps if isinstance(step.action, UpdatePeerUrl)]
    for update in updates:
        assert update.peer_url not in urls.values()
        urls[update.member_id] = update.peer_url
    assert urls == {host.name: host.peer_url for host in hosts.cluster.hosts}


def test_a_disk_that_was_attached_to_the_wrong_host_is_refused(new_hosts: Callable[..., SimulatedHosts]) -> None:
    """Two processes would answer as one member."""
    hosts = new_hosts()
    apply_bootstrap(hosts)
    hosts.facts["etcd-02"] = replace(hosts.facts["etcd-02"], data_dir=hosts.facts["etcd-01"].data_dir)
    with pytest.raises(Refused, match="this host is the member 'etcd-01'"):
        hosts.plan()


def test_members_are_queried_with_their_running_settings_until_they_restart(
    new_hosts: Callable[..., SimulatedHosts],
) -> None:
    """Else a changed port or directory would make a healthy cluster look like one without a quorum."""
    hosts = form_cluster(new_hosts())
    moved_hosts = [
        replace(h, client_port=12379, paths=replace(h.paths, pki_dir="/srv/pki", install_dir="/srv/bin"))
        for h in hosts.cluster.hosts
    ]
    hosts.cluster = replace(hosts.cluster, hosts=tuple(moved_hosts))
    for host in moved_hosts:
        facts, query = hosts.facts[host.name], member_fact_query(hosts.cluster, host)
        files = {path: FileFact(path, "absent") for path in query.stat | query.contents} | facts.files
        service = replace(facts.service, program="/opt/bin/etcd")
        hosts.facts[host.name] = replace(facts, files=files, service=service, etcd_version=None)
    phases = {phase.name: phase for phase in hosts.plan().phases}
    (before,) = phases["verify that the members are healthy before the first change"].steps_on("etcd-02")
    change = phases["change etcd-02"]
    after, undo_actions = (
        [step.action for step in steps if step.name == "gate"] for steps in (change.steps, change.undo)
    )
    assert isinstance(before.action, WaitUntilReady)
    assert before.action.running_host
    words = etcdctl_command_line(before.action.running_host)
    assert words.startswith("/opt/bin/etcdctl --endpoints=https://127.0.0.1:2379 --cacert=/etc/etcd/pki/ca.crt ")
    assert undo_actions == [replace(before.action, after_restart=True)]
    assert after == [replace(before.action, running_host=None, after_restart=True)]


@pytest.mark.parametrize("action", [MoveLeadership(), AddLearner("", ""), DisarmAlarm("NOSPACE", "")])
def test_steps_reach_a_member_at_the_port_that_it_runs_with(tmp_path: Path, action: HostAction) -> None:
    calls = tmp_path / "calls"
    with member_started_with_port(replace(local_host(str(tmp_path)), client_port=12379), 2379) as host:
        install_program(host, "etcdctl", f"echo \"$1\" >>'{calls}'; exit 1")
        with pytest.raises(EtcdFlowsError):
            action.apply(Shell(host), host, Mock())
    assert set(calls.read_text().split()) == {"--endpoints=https://127.0.0.1:2379"}


def test_a_failure_after_a_change_says_that_the_member_list_may_have_changed(tmp_path: Path) -> None:
    host, added = local_host(str(tmp_path)), tmp_path / "added"
    script = f"""case $* in *'member add'*) touch '{added}' ;; *) [ ! -e '{added}' ] && echo '[]' ;; esac"""
    install_program(host, "etcdctl", script)
    with pytest.raises(EtcdFlowsError) as excinfo:
        AddLearner("etcd-04", "https://10.0.0.14:2380").apply(Shell(host), host, Mock())
    assert added.exists()
    assert excinfo.value.state == "the member list may have changed"
    assert excinfo.value.remedy == "run the same command again to resume"


def test_members_that_run_without_a_quorum_are_waited_for(new_hosts: Callable[..., SimulatedHosts]) -> None:
    """With a plan without steps, neither a blocked port nor their logs would be reported."""
    hosts = form_cluster(new_hosts(), "etcd-03")
    assert [step.key for step in hosts.plan().steps] == ["etcd-03/gate"]
    hosts.statuses, hosts.quorum_override = {}, None
    assert [step.key for step in hosts.plan().steps] == ["etcd-01/gate", "etcd-02/gate", "etcd-03/gate"]


def test_no_restart_costs_the_quorum_because_of_a_member_that_is_down(new_hosts: Callable[..., SimulatedHosts]) -> None:
    """It was deleted from the cluster file, where etcd still counts it, or it runs and does not become ready."""
    hosts = form_cluster(new_hosts(), "etcd-03")
    hosts.cluster = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(quota=16 << 30))
    for step in [step for step in hosts.plan().steps if step.host == "etcd-03"]:
        hosts.apply_step(step)
    phases = hosts.plan().phases
    assert phases[0].hosts == ("etcd-03",)
    assert [type(step.action) for step in phases[0].steps] == [WaitUntilReady]

    assert hosts.quorum_override is not None
    last = hosts.cluster.hosts[2]
    hosts.cluster = replace(hosts.cluster, hosts=hosts.cluster.hosts[:2])
    hosts.quorum_override = replace(
        hosts.quorum_override,
        membership_by_host={n: m for n, m in hosts.quorum_override.membership_by_host.items() if n != last.name},
    )
    with pytest.raises(Refused, match="etcd-03 is a member, but not in the cluster file") as excinfo:
        hosts.plan()
    assert "add etcd-03 to the cluster file again" in str(excinfo.value.remedy)
    assert "replace-member prod-a etcd-03 --confirm prod-a" in str(excinfo.value.remedy)
    restart = {"etcd-01": (Step("etcd-01", "restart", "", StartMember(restart=True)),)}
    with pytest.raises(Refused, match="etcd-03 is a member, but not in the cluster file"):
        plan_rolling_restart(hosts.cluster, hosts.facts, hosts.quorum_override, "etcd-01", restart)
    extra = {str(n): replace(member, member_id=str(n)) for n, member in enumerate(hosts.quorum_override.members[:2])}
    five_member_quorum = replace(
        hosts.quorum_override,
        members=(*hosts.quorum_override.members, *extra.values()),
        membership_by_host={**hosts.quorum_override.membership_by_host, **extra},
    )
    assert plan_rolling_restart(hosts.cluster, hosts.facts, five_member_quorum, "etcd-01", restart), (
        "four others are enough"
    )
    hosts.quorum_override = replace(hosts.quorum_override, members=hosts.quorum_override.members[:2])
    assert "clients can't write while a member restarts: the cluster has only 2 voting members" in hosts.plan().notes


def test_clients_that_an_interrupted_restart_left_stopped_are_started_first(
    new_hosts: Callable[..., SimulatedHosts],
) -> None:
    """They start before the next member's clients stop. Until then the cluster is unhealthy, unless a run is active."""
    hosts = form_cluster(new_hosts())
    commands = hosts.cluster.maintenance.replace(before_restart="stop", after_restart="start")
    hosts.cluster = replace(hosts.cluster, maintenance=commands)
    hosts.put(hosts.cluster.hosts[0], drained_marker_path(hosts.cluster.hosts[0]), b"", 0o644)
    restart = {"etcd-02": (Step("etcd-02", "restart", "", StartMember(restart=True)),)}
    assert hosts.quorum_override
    for steps in (restart, {}):
        phases = plan_rolling_restart(hosts.cluster, hosts.facts, hosts.quorum_override, "etcd-01", steps)
        assert [step.key for step in phases[0].steps] == ["etcd-01/after_restart"]
    drained_names = [step.host for step in plan_pending_restart_hooks(hosts.cluster, hosts.facts).steps]
    for flow, expected in (("", [("etcd-01", "error")]), ("a-flow", []), ("snapshot-backup", [("etcd-01", "error")])):
        owner = new_lock_owner("run", flow, "prod-a") if flow else None
        findings = drained_member_findings(hosts.cluster, drained_names, [owner])
        assert [(finding.host, finding.level) for finding in findings] == expected


def test_no_restart_starts_another_version(new_hosts: Callable[..., SimulatedHosts]) -> None:
    """An interrupted upgrade has installed that version; only upgrade-cluster may start it."""
    hosts = form_cluster(new_hosts())
    assert hosts.quorum_override
    for name, facts in hosts.facts.items():
        hosts.facts[name] = replace(facts, service=replace(facts.service, exe_replaced=True))
    assert "restart" in {step.name for step in hosts.plan().steps}, "the same version was installed again"
    hosts.quorum_override = replace(hosts.quorum_override, versions=("3.5.36",))
    with pytest.raises(MultipleErrors, match=r"start etcd 3\.6\.16, but the members run 3\.5\.36") as excinfo:
        hosts.plan()
    assert excinfo.value.errors[0].remedy == "etcd-flows upgrade-cluster prod-a"


def test_an_interrupted_upgrade_does_not_keep_a_stopped_member_down(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = form_cluster(new_hosts(), "etcd-03")
    assert hosts.quorum_override
    hosts.quorum_override = replace(hosts.quorum_override, versions=("3.5.36",))
    prepared, stopped = hosts.facts["etcd-01"], hosts.facts["etcd-03"]
    hosts.facts["etcd-01"] = replace(prepared, service=replace(prepared.service, exe_replaced=True))
    hosts.facts["etcd-03"] = replace(stopped, service=ServiceFact(True, enabled=True))
    assert [step.key for step in hosts.plan().steps] == ["etcd-03/start", "etcd-03/gate"]


@pytest.mark.parametrize("stores", [True, False], ids=["stored", "no-store"])
@pytest.mark.parametrize(
    ("size", "has_free_space"),
    [(8 << 30, True), (13 << 30, False), (15 << 30, False)],
    ids=["enough-space", "little-space", "still-full"],
)
def test_a_full_cluster_gets_a_larger_quota_then_free_space_then_its_alarm_cleared(
    new_hosts: Callable[..., SimulatedHosts], size: int, has_free_space: bool, stores: bool
) -> None:
    """No gate demands a write; the alarm is cleared last, and that step verifies that writes are accepted.

    Overwritten values are discarded only if that is necessary, and after they were stored.
    """
    hosts = form_cluster(new_hosts(), alarms=(("NOSPACE", "etcd-01"),))
    assert hosts.statuses
    hosts.statuses = {name: replace(status, db_bytes=size) for name, status in hosts.statuses.items()}
    store = StoreSettings(name="local", directory=Path("/srv"))
    snapshots = hosts.cluster.snapshots.replace(stores=(store,) * stores)
    hosts.cluster = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(quota=16 << 30), snapshots=snapshots)
    steps = hosts.plan().steps
    gates = [step.action.allow_nospace for step in steps if isinstance(step.action, WaitUntilReady)]
    assert gates == [True] * 6
    freed = [step for step in steps if step.name in ("store-history", "compact", "defragment", "disarm")]
    names = [] if has_free_space else [*["store-history"] * stores, "compact", "defragment", "defragment", "defragment"]
    assert [step.name for step in freed] == [*names, "disarm"]
    if not has_free_space:
        assert (freed[-2].host, freed[-2].name) == ("etcd-01", "defragment"), "the leader last"
        assert [step.why for step in freed if step.name == "compact"] == ["" if stores else NO_STORE]
        needed = [step.action.needed for step in freed if isinstance(step.action, SnapshotBeforeCompaction)]
        assert needed == [size == 15 << 30] * stores, "else writes fit without the compaction"


NO_STORE = "no store for snapshots is configured: old values are lost"


def test_without_a_quorum_members_are_changed_until_there_is_one(new_hosts: Callable[..., SimulatedHosts]) -> None:
    """A setting that keeps all members apart can be corrected: the first one changed can't serve yet."""
    hosts = new_hosts()
    hosts.statuses = {}
    plan = plan_heartbeat_change(hosts)
    assert [phase.hosts for phase in plan.phases] == [
        *((host.name,) for host in hosts.cluster.hosts),
        ("etcd-01", "etcd-02", "etcd-03"),
    ]
    assert [type(phase.steps[-1].action) for phase in plan.phases] == [
        WaitUntilLive,
        WaitUntilLive,
        WaitUntilLive,
        WaitUntilReady,
    ]


def test_another_version_in_the_cluster_file_is_nothing_that_a_bootstrap_would_repair(
    new_hosts: Callable[..., SimulatedHosts],
) -> None:
    hosts = new_hosts()
    apply_bootstrap(hosts)
    hosts.stop(hosts.cluster.hosts[2])
    cluster = replace(hosts.cluster, release=replace(hosts.cluster.release, version="3.7.4", version_set=True))
    assert not find_drift(cluster, hosts.facts, ["etcd-03"], NOW)
