"""rotate-ca: the phases of each stage, and when it is refused; the same for renew-certificates."""

import shutil
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from flows.renew_certificates import plan_renewal
from flows.reports.common import PlanModel, PlannedReport
from flows.rotate_ca import plan_issue_stage, plan_retire_stage, plan_trust_stage
from tasks.base.output.plain import format_state_message
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.errors import EtcdFlowsError, PkiError, Refused
from tasks.health.advice.renewal import read_next_rotation_stage
from tasks.health.checks.certificates import first_expiry_finding
from tasks.machines.etcd.members import MemberListEntry
from tasks.machines.install.actions import WaitUntilReady
from tasks.machines.install.unmanaged import user_change_errors
from tasks.machines.pki import rotation_files
from tasks.machines.pki.authority import create_ca, load_ca
from tasks.machines.pki.certificates import certificate_to_pem
from tasks.machines.pki.plan import plan_certificates
from tasks.machines.pki.renewal import host_cert_path, host_key_path
from tasks.machines.pki.served_certificates import VerifyServedCertificates
from tasks.machines.pki.writing import WriteCertificates
from tasks.machines.plans.model import Plan
from tasks.operations.certificates.rotation import ca_stage_order_errors, select_hosts_for_ca_stage
from tests.support.config import etcd_specs as specs
from tests.support.hosts.simulation import NOW, SimulatedHosts, bare_host_facts
from tests.support.members.bootstrap_plans import apply_bootstrap
from tests.support.members.member_facts import make_cluster_views
from tests.support.plans.examples import plan_example_renewal, plan_example_trust_stage

STAGES = ("trust", "issue", "retire")


@pytest.fixture
def hosts(tmp_path: Path) -> SimulatedHosts:
    pki = specs.make_cluster().pki.replace(state_dir=tmp_path / "state")
    hosts = SimulatedHosts(replace(specs.make_cluster(), pki=pki), create_ca(pki, "prod-a", NOW))
    apply_bootstrap(hosts)
    return hosts


def unresponsive_state(hosts: SimulatedHosts) -> ClusterState:
    """The state while no member responds."""
    return build_cluster_state(hosts.cluster, hosts.facts)


def serving_state(hosts: SimulatedHosts) -> ClusterState:
    """The state while all members are healthy, and the first one leads."""
    return build_cluster_state(hosts.cluster, hosts.facts, views=make_cluster_views(("runs", "runs", "runs")))


def start_stage(hosts: SimulatedHosts, stage: str, now: datetime = NOW) -> rotation_files.CaRotation:
    """Do what rotate-ca does in the state directory before it changes the hosts."""
    progress = rotation_files.read_ca_rotation(hosts.cluster.pki)
    assert ca_stage_order_errors(unresponsive_state(hosts), progress, stage) == []
    pki = hosts.cluster.pki
    prepared = rotation_files.prepare_rotation_stage(pki, "prod-a", progress, stage, now)
    assert rotation_files.read_ca_rotation(pki) == progress, "nothing is written before the plan was shown"
    rotation_files.save_rotation_stage(pki, prepared, stage)
    return prepared


def run_trust_stage(hosts: SimulatedHosts, progress: rotation_files.CaRotation) -> list[str]:
    """Run the stage on the hosts after the CA has expired; returns the names of its phases."""
    plan = plan_trust_stage(unresponsive_state(hosts), progress, LATER)
    for step in plan.steps:
        if isinstance(step.action, rotation_files.WriteCaTrustFile):
            hosts.put(hosts.cluster.host(step.host), step.action.path, step.action.content, 0o644)
    rotation_files.write_local_ca_bundle(hosts.cluster.pki, progress, retire=False)
    return [phase.name for phase in plan.phases]


#: When the CA has expired.
LATER = NOW + timedelta(days=3651)
ALL_MEMBERS = ("etcd-01", "etcd-02", "etcd-03")
RESTARTS = [
    ("check-member", ALL_MEMBERS, ["gate"] * 3),
    *(
        ("restart-member", (name,), ["leadership", "trust", "restart", "trusted", "gate"])
        for name in ("etcd-02", "etcd-03", "etcd-01")
    ),
]
ROLLOUT = [("issue-certificates", (name,), ["pki", "verify"]) for name in ALL_MEMBERS]


def outline(plan: Plan) -> list[tuple[str, tuple[str, ...], list[str]]]:
    """Task, hosts and names of the steps of each phase."""
    return [(phase.task, phase.hosts, [step.name for step in phase.steps]) for phase in plan.phases]


def test_trust_and_retire_restart_one_member_at_a_time_and_issue_restarts_none(hosts: SimulatedHosts) -> None:
    progress = start_stage(hosts, "trust")
    assert outline(plan_example_trust_stage()) == RESTARTS
    run_trust_stage(hosts, progress)
    assert plan_trust_stage(serving_state(hosts), progress, NOW).empty
    progress = start_stage(hosts, "issue")
    assert outline(plan_issue_stage(serving_state(hosts), progress, NOW)) == ROLLOUT
    assert outline(plan_retire_stage(serving_state(hosts), progress, NOW)) == RESTARTS


def test_certificates_are_renewed_on_one_member_at_a_time_and_only_if_due(hosts: SimulatedHosts) -> None:
    assert plan_renewal(serving_state(hosts), 0.5, NOW + timedelta(days=1)).empty
    assert outline(plan_example_renewal()) == ROLLOUT


@pytest.mark.parametrize("lost", [False, True])
def test_an_expired_ca_is_replaced_although_no_member_responds(hosts: SimulatedHosts, lost: bool) -> None:
    """Nothing is signed with its key, which may be lost. Members that have a copy of it get the new one."""
    hosts.cluster = replace(hosts.cluster, pki=hosts.cluster.pki.replace(ca_key="hosts"))
    for host in hosts.cluster.hosts:
        hosts.put(host, host_key_path(host, "ca"), b"old", 0o600)
    if lost:
        (hosts.cluster.pki.state_dir / "ca.key").unlink()
    assert run_trust_stage(hosts, start_stage(hosts, "trust", LATER)) == ["restart the members"]
    plan = plan_issue_stage(unresponsive_state(hosts), start_stage(hosts, "issue", LATER), LATER)
    assert [(phase.name, len(phase.hosts)) for phase in plan.phases] == [
        ("issue the certificates", 3),
        ("wait until the members are ready", 3),
    ]
    assert all(isinstance(step.action, WriteCertificates) and step.action.copy_ca_key for step in plan.phases[0].steps)
    authority = load_ca(hosts.cluster.pki)
    assert authority
    assert authority.key
    assert (hosts.cluster.pki.state_dir / "ca-former.key").exists() != lost


def test_clients_connect_again_before_the_old_ca_is_retired(hosts: SimulatedHosts) -> None:
    """Until then, an open connection hides that a client does not trust the new CA."""
    run_trust_stage(hosts, start_stage(hosts, "trust", LATER))
    notes = "\n".join(
        map(str, plan_issue_stage(unresponsive_state(hosts), start_stage(hosts, "issue", LATER), LATER).notes)
    )
    assert "A client that can't connect again does not trust the new CA" in notes
    assert "Only after all have connected again, run: etcd-flows rotate-ca prod-a --stage retire" in notes


@pytest.mark.parametrize(
    ("new", "unreachable", "changed"),
    [((), ("etcd-03",), 2), (("etcd-03",), (), 2), (("etcd-01", "etcd-02", "etcd-03"), (), 0)],
)
def test_an_expired_ca_is_replaced_although_hosts_are_new_or_lost(
    hosts: SimulatedHosts,
    new: tuple[str, ...],
    unreachable: tuple[str, ...],
    changed: int,
) -> None:
    """They can't be removed or replaced before, and get certificates afterwards."""
    cluster, events = hosts.cluster, list[ProgressEvent]()
    hosts.facts |= {name: bare_host_facts(cluster, cluster.host(name)) for name in new}
    reachable_facts = {name: facts for name, facts in hosts.facts.items() if name not in unreachable}
    for stage in ("trust", "issue"):
        state = build_cluster_state(cluster, reachable_facts)
        with subscribe_to_progress(events.append):
            hosts.cluster = select_hosts_for_ca_stage(state, rotation_files.read_ca_rotation(cluster.pki), stage, LATER)
        assert len(hosts.cluster.hosts) == changed
        progress = start_stage(hosts, stage, LATER)
        if stage == "trust":
            run_trust_stage(hosts, progress)
    warned_hosts = {event.host: "first stop etcd there and move /etc/etcd/pki away" in event.text for event in events}
    assert warned_hosts == dict.fromkeys(new, False) | dict.fromkeys(unreachable, True)
    for host in cluster.with_only_hosts(unreachable).hosts:  # it is back, and still trusts only the old CA
        for path in [path for path in hosts.facts[host.name].files if path.startswith(host.paths.pki_dir)]:
            hosts.remove(host, path)
    replaced = cluster.with_only_hosts((*new, *unreachable))
    pki = plan_certificates(replaced, hosts.facts, load_ca(cluster.pki, with_key=False), now=LATER)
    assert [step.host for step in pki.steps] == [*new, *unreachable]


@pytest.mark.parametrize(
    ("stage", "unreachable", "new"), [("trust", 1, ()), ("issue", 2, ()), ("retire", 1, ()), ("issue", 1, ("etcd-02",))]
)
def test_no_host_is_left_out_if_it_may_still_serve(
    hosts: SimulatedHosts, stage: str, unreachable: int, new: tuple[str, ...]
) -> None:
    """Those that don't may serve, and would refuse the new certificates."""
    hosts.facts |= {name: bare_host_facts(hosts.cluster, hosts.cluster.host(name)) for name in new}
    reachable_facts = dict([*hosts.facts.items()][unreachable:])
    assert (
        select_hosts_for_ca_stage(
            build_cluster_state(hosts.cluster, reachable_facts),
            rotation_files.read_ca_rotation(hosts.cluster.pki),
            stage,
            NOW,
        )
        == hosts.cluster
    )


@pytest.mark.parametrize(("days", "check"), [(1, VerifyServedCertificates), (400, WaitUntilReady)])
def test_without_a_quorum_certificates_are_renewed_on_all_members_in_parallel(
    hosts: SimulatedHosts, days: int, check: type
) -> None:
    """No member serves before most have valid ones. If others are lost, waiting for that would be in vain."""
    now = NOW + timedelta(days=days)
    plan = plan_renewal(unresponsive_state(hosts), 1.0, now)
    assert [len(phase.hosts) for phase in plan.phases] == [3, 3]
    assert {type(step.action) for step in plan.phases[1].steps} == {check}


def test_a_renewal_says_when_copies_on_other_machines_expire(hosts: SimulatedHosts) -> None:
    """Also in Prefect's UI: the plan of a scheduled run goes unread, and the next run has no such plan."""
    plan = plan_renewal(unresponsive_state(hosts), 1.0, NOW + timedelta(days=1))
    message = format_state_message(PlannedReport(plan=PlanModel.from_plan(plan), applied=True).render(), failed=False)
    assert "note: copies of apiserver-etcd-client.crt on other machines expire from 20" in message


@pytest.mark.parametrize("retired", [False, True])
def test_a_machine_with_an_old_state_directory_does_not_create_another_ca(
    hosts: SimulatedHosts, tmp_path: Path, retired: bool
) -> None:
    """If there is no newer one, the certificate alone is enough for a new rotation."""
    shutil.copytree(tmp_path / "state", tmp_path / "old")
    other = replace(hosts.cluster, pki=hosts.cluster.pki.replace(state_dir=tmp_path / "old"))
    progress = start_stage(hosts, "trust")
    assert progress.next_ca
    for host in hosts.cluster.hosts:
        before = b"" if retired else progress.signer.cert_pem
        hosts.put(host, host_cert_path(host, "ca"), before + certificate_to_pem(progress.next_ca), 0o644)
    for stage in STAGES:
        (error,) = ca_stage_order_errors(
            build_cluster_state(other, hosts.facts), rotation_files.read_ca_rotation(other.pki), stage
        )
        assert "copy the state directory of the machine that ran rotate-ca" in str(error.remedy)
        assert "copy only /etc/etcd/pki/ca.crt from etcd-01" in str(error.remedy)
    (tmp_path / "old/ca.crt").write_bytes(hosts.facts["etcd-01"].file(host_cert_path(host, "ca")).content or b"")
    start_stage(hosts, "trust")
    hosts.cluster = other
    rotation_files.write_local_ca_bundle(other.pki, start_stage(hosts, "trust"), retire=False)
    rotation_files.switch_signing_ca(other.pki)
    authority = load_ca(other.pki)
    assert authority
    assert authority.key
    assert progress.next_ca in authority.trusted


@pytest.mark.parametrize("rotated", [False, True])
def test_a_stage_requires_the_one_before_it(hosts: SimulatedHosts, tmp_path: Path, rotated: bool) -> None:
    """In each rotation: the state directory keeps the CA that the previous rotation replaced."""
    pki = hosts.cluster.pki
    if rotated:
        former = create_ca(pki.replace(state_dir=tmp_path / "former"), "prod-a", NOW)
        (pki.state_dir / "ca-former.crt").write_bytes(former.cert_pem)

    def required(stage: str) -> list[str]:
        errors = ca_stage_order_errors(unresponsive_state(hosts), rotation_files.read_ca_rotation(pki), stage)
        return [str(error.remedy).partition("--stage ")[2].split()[0] for error in errors]

    assert [required(stage) for stage in STAGES] == [[], ["trust"], [] if rotated else ["trust"]]
    start_stage(hosts, "trust")
    assert [required(stage) for stage in STAGES] == [[], ["trust"], ["issue"]]


def test_check_cluster_names_the_next_stage(hosts: SimulatedHosts) -> None:
    """Also if certificates are valid longer than the CA, as those from other tools may be."""
    pki, advised_stages = hosts.cluster.pki, list[str]()
    expiries = {"ca": NOW, "server": NOW + timedelta(days=300)}

    def check() -> None:
        finding = first_expiry_finding(hosts.cluster, "etcd-01", expiries, read_next_rotation_stage(hosts.cluster))
        advised_stages.append(str(finding.remedy).partition("--stage ")[2])

    check()
    progress = start_stage(hosts, "trust")  # and is interrupted
    check()
    rotation_files.write_local_ca_bundle(pki, progress, retire=False)
    check()
    rotation_files.switch_signing_ca(pki)
    check()
    rotation_files.write_local_ca_bundle(pki, rotation_files.read_ca_rotation(pki), retire=True)
    check()
    assert advised_stages == [f"{stage} --plan" for stage in ("trust", "trust", "issue", "retire", "trust")]
    (pki.state_dir / "ca-next.crt").write_bytes(b"")  # an interrupted copy
    with pytest.raises(PkiError, match="ca-next"):
        rotation_files.read_ca_rotation(pki)
    check()
    assert advised_stages[-1] == "trust --plan", "the other checks go on"


def test_a_lost_ca_is_replaced_without_the_new_host_that_needs_certificates(hosts: SimulatedHosts) -> None:
    cluster, new_host = hosts.cluster, hosts.cluster.hosts[2]
    hosts_ca_pem = (cluster.pki.state_dir / "ca.crt").read_bytes()
    shutil.rmtree(cluster.pki.state_dir)
    hosts.facts[new_host.name] = bare_host_facts(cluster, new_host)
    state = build_cluster_state(cluster, hosts.facts, views=make_cluster_views(("runs", "runs", "new")))
    progress = rotation_files.read_ca_rotation(cluster.pki, hosts_ca_pem)
    state = replace(state, cluster=select_hosts_for_ca_stage(state, progress, "trust", NOW))
    plan = plan_trust_stage(
        state, rotation_files.prepare_rotation_stage(cluster.pki, "prod-a", progress, "trust", NOW), NOW
    )
    assert sorted(plan.hosts) == ["etcd-01", "etcd-02"]
    assert "clients can't write while a member restarts" in str(plan.notes[0])


def test_a_lost_ca_is_replaced_although_there_is_no_quorum(hosts: SimulatedHosts) -> None:
    """The members' certificates may have expired, and can't be renewed without it."""
    (hosts.cluster.pki.state_dir / "ca.key").unlink()
    plan = plan_trust_stage(unresponsive_state(hosts), start_stage(hosts, "trust"), NOW)
    assert [phase.task for phase in plan.phases] == ["restart-member"]


def test_a_host_without_certificates_is_removed_first(hosts: SimulatedHosts) -> None:
    hosts.remove(hosts.cluster.hosts[2], host_cert_path(hosts.cluster.hosts[2], "ca"))
    with pytest.raises(Refused, match="etcd-03") as excinfo:
        start_stage(hosts, "trust")
    first = "run `etcd-flows remove-member prod-a etcd-03 --plan`, and delete it from the cluster file"
    assert first in str(excinfo.value.remedy)


def test_each_stage_is_refused_if_the_cluster_file_lacks_a_member(hosts: SimulatedHosts) -> None:
    members = [
        MemberListEntry(name, name, (), (), learner=False) for name in ("etcd-01", "etcd-02", "etcd-03", "etcd-05")
    ]
    entries = {member.name: member for member in members[:3]}
    quorum = Quorum(tuple(members), tuple(entries), (), ("3.6.16",), 1, entries)
    for stage in STAGES:
        (error,) = ca_stage_order_errors(
            replace(unresponsive_state(hosts), quorum=quorum), rotation_files.read_ca_rotation(hosts.cluster.pki), stage
        )
        assert "etcd-05 is a member, but not in the cluster file" in error.message


@pytest.mark.parametrize("runs_as", ["etcd", "root"])
def test_running_members_keep_their_user(hosts: SimulatedHosts, runs_as: str) -> None:
    """With keys that belong to another user, they would refuse all new connections, one more each day."""
    for host in hosts.cluster.hosts:
        unit = hosts.facts[host.name].file(host.paths.unit_file).content or b""
        hosts.put(host, host.paths.unit_file, unit.replace(b"User=etcd", b"User=%b" % runs_as.encode()), 0o644)
    hosts.cluster = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(user="other"))
    changes = (hosts.plan, lambda: plan_renewal(unresponsive_state(hosts), 1.0, NOW + timedelta(days=1)))
    if runs_as == "root":  # it can read them
        assert all(plan().steps for plan in changes)
        without_units = {name: replace(facts, files={}) for name, facts in hosts.facts.items()}
        assert user_change_errors(hosts.cluster, without_units) == [], "other service managers have no unit"
        return
    for plan in changes:
        with pytest.raises(EtcdFlowsError, match="etcd runs as etcd, but the cluster file has other") as excinfo:
            plan()
        assert "set etcd.user: etcd" in str(excinfo.value)


def test_if_members_have_different_users_that_of_most_of_them_is_accepted(hosts: SimulatedHosts) -> None:
    """An earlier version has changed one member, and was interrupted."""
    host = hosts.cluster.hosts[0]
    unit = hosts.facts[host.name].file(host.paths.unit_file).content or b""
    hosts.put(host, host.paths.unit_file, unit.replace(b"User=etcd", b"User=other"), 0o644)
    assert user_change_errors(hosts.cluster, hosts.facts) == []
    changed = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(user="other"))
    assert [error.host for error in user_change_errors(changed, hosts.facts)] == ["etcd-02", "etcd-03"]


def test_the_current_ca_is_refused_as_the_new_one(hosts: SimulatedHosts) -> None:
    """The guide for a company's CA uses the same file names for both, so the old files are easily copied again."""
    directory = hosts.cluster.pki.state_dir
    for suffix in ("crt", "key"):
        shutil.copy(directory / f"ca.{suffix}", directory / f"ca-next.{suffix}")
    for stage in ("trust", "issue"):
        progress = rotation_files.read_ca_rotation(hosts.cluster.pki)
        with pytest.raises(PkiError, match=r"ca-next\.crt is the CA that signs already"):
            rotation_files.prepare_rotation_stage(hosts.cluster.pki, "prod-a", progress, stage, NOW)
