"""rotate-ca: what each stage finds, and what keeps it from starting; renew-certificates without a quorum."""

from __future__ import annotations

import shutil
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from flows import check_cluster, renew_certificates, rotate_ca
from flows.declarations.clusters import RenewCertificates
from flows.reports.common import PlannedResult
from flows.rotate_ca import ca_stage_order_errors, draft_ca_rotation_stage, select_hosts_for_ca_stage
from flows.steps.runner import Change, Draft
from tasks.cluster.quorum import Quorum
from tasks.errors import CommandFailed, EtcdFlowsError, HostUnreachable, LockHeld, MultipleErrors, PkiError, Refused
from tasks.etcd.actions import WaitUntilReady
from tasks.etcd.members import MemberListEntry
from tasks.etcd.unmanaged import user_change_errors
from tasks.output.outputs import as_report
from tasks.output.plain import format_state_message
from tasks.pki import rotation
from tasks.pki.authority import create_ca, load_ca
from tasks.pki.certificates import certificate_to_pem
from tasks.pki.plan import VerifyServedCertificates, WriteCertificates, plan_certificates
from tasks.pki.renewal import host_cert_path, host_key_path
from tasks.plans.model import make_plan
from tests.support.config import etcd_specs as specs
from tests.support.hosts.broken_hosts import break_hosts
from tests.support.hosts.simulation import NOW, SimulatedHosts, bare
from tests.support.members.bootstrap_plans import finish

STAGES = ("trust", "issue", "retire")


@pytest.fixture
def hosts(tmp_path: Path) -> SimulatedHosts:
    pki = specs.cluster().pki.replace(state_dir=tmp_path / "state")
    made = SimulatedHosts(replace(specs.cluster(), pki=pki), create_ca(pki, "prod-a", NOW))
    finish(made)
    return made


def begin(hosts: SimulatedHosts, stage: str, now: datetime = NOW) -> rotation.CaRotation:
    known = rotation.read_ca_rotation(hosts.cluster.pki)
    assert ca_stage_order_errors(hosts.cluster, hosts.facts, known, stage, None) == []
    pki = hosts.cluster.pki
    prepared = rotation.prepare_rotation_stage(pki, "prod-a", known, stage, now)
    assert rotation.read_ca_rotation(pki) == known, "nothing is written before the plan was shown"
    rotation.save_rotation_stage(pki, prepared, stage)
    return prepared


def trust(hosts: SimulatedHosts, known: rotation.CaRotation) -> list[str]:
    """Run the stage on the hosts; returns the names of its phases."""
    plan = draft_ca_rotation_stage(hosts.cluster, hosts.facts, known, "trust").plan
    for step in plan.steps:
        if isinstance(step.action, rotation.WriteCaTrustFile):
            hosts.put(hosts.cluster.host(step.host), step.action.path, step.action.content, 0o644)
    rotation.write_local_ca_bundle(hosts.cluster.pki, known, retire=False)
    return [phase.name for phase in plan.phases]


#: When the CA has expired.
LATER = NOW + timedelta(days=3651)


@pytest.fixture
def _expired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rotate_ca, "datetime", SimpleNamespace(now=lambda _: LATER))
    monkeypatch.setattr(rotate_ca, "get_cluster_views", lambda *_: {})


@pytest.mark.usefixtures("_expired")
@pytest.mark.parametrize("lost", [False, True])
def test_an_expired_ca_is_replaced_although_no_member_responds(hosts: SimulatedHosts, lost: bool) -> None:
    """Nothing is signed with its key, which may be lost. Members that have a copy of it get the new one."""
    hosts.cluster = replace(hosts.cluster, pki=hosts.cluster.pki.replace(ca_key="hosts"))
    for host in hosts.cluster.hosts:
        hosts.put(host, host_key_path(host, "ca"), b"old", 0o600)
    if lost:
        (hosts.cluster.pki.state_dir / "ca.key").unlink()
    assert trust(hosts, begin(hosts, "trust", LATER)) == ["restart the members"]
    plan = draft_ca_rotation_stage(hosts.cluster, hosts.facts, begin(hosts, "issue", LATER), "issue").plan
    assert [(phase.name, len(phase.hosts)) for phase in plan.phases] == [
        ("issue the certificates", 3),
        ("wait until the members are ready", 3),
    ]
    assert all(isinstance(step.action, WriteCertificates) and step.action.copy_ca_key for step in plan.phases[0].steps)
    authority = load_ca(hosts.cluster.pki)
    assert authority
    assert authority.key
    assert (hosts.cluster.pki.state_dir / "ca-former.key").exists() != lost


@pytest.mark.usefixtures("_expired")
def test_clients_connect_again_before_the_old_ca_is_retired(hosts: SimulatedHosts) -> None:
    """Until then, an open connection hides that a client does not trust the new CA."""
    trust(hosts, begin(hosts, "trust", LATER))
    notes = "\n".join(
        draft_ca_rotation_stage(hosts.cluster, hosts.facts, begin(hosts, "issue", LATER), "issue").plan.notes
    )
    assert "A client that can't connect again does not trust the new CA" in notes
    assert "Only after all have connected again, run: etcd-flows rotate-ca prod-a --stage retire" in notes


@pytest.mark.usefixtures("_expired")
@pytest.mark.parametrize(
    ("new", "unreachable", "changed"),
    [((), ("etcd-03",), 2), (("etcd-03",), (), 2), (("etcd-01", "etcd-02", "etcd-03"), (), 0)],
)
def test_an_expired_ca_is_replaced_although_hosts_are_new_or_lost(
    hosts: SimulatedHosts,
    new: tuple[str, ...],
    unreachable: tuple[str, ...],
    changed: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """They can't be removed or replaced before, and get certificates afterwards."""
    listed, warn = hosts.cluster, Mock()
    monkeypatch.setattr(rotate_ca, "emit", warn)
    hosts.facts |= {name: bare(listed, listed.host(name)) for name in new}
    seen = {name: facts for name, facts in hosts.facts.items() if name not in unreachable}
    for stage in ("trust", "issue"):
        hosts.cluster = select_hosts_for_ca_stage(listed, seen, rotation.read_ca_rotation(listed.pki), stage)
        assert len(hosts.cluster.hosts) == changed
        known = begin(hosts, stage, LATER)
        if stage == "trust":
            trust(hosts, known)
    warned = {
        call.kwargs["host"]: "first stop etcd there and move /etc/etcd/pki away" in call.args[1]
        for call in warn.mock_calls
    }
    assert warned == dict.fromkeys(new, False) | dict.fromkeys(unreachable, True)
    for host in listed.with_only_hosts(unreachable).hosts:  # it is back, and still trusts only the old CA
        for path in [path for path in hosts.facts[host.name].files if path.startswith(host.paths.pki_dir)]:
            hosts.remove(host, path)
    replaced = listed.with_only_hosts((*new, *unreachable))
    pki = plan_certificates(replaced, hosts.facts, load_ca(listed.pki, with_key=False), now=LATER)
    assert [step.host for step in pki.steps] == [*new, *unreachable]


@pytest.mark.parametrize(
    ("stage", "unreachable", "new"), [("trust", 1, ()), ("issue", 2, ()), ("retire", 1, ()), ("issue", 1, ("etcd-02",))]
)
def test_otherwise_all_hosts_have_to_respond(
    hosts: SimulatedHosts, stage: str, unreachable: int, new: tuple[str, ...]
) -> None:
    """Those that don't may serve, and would refuse the new certificates."""
    hosts.facts |= {name: bare(hosts.cluster, hosts.cluster.host(name)) for name in new}
    seen = dict([*hosts.facts.items()][unreachable:])
    assert (
        select_hosts_for_ca_stage(hosts.cluster, seen, rotation.read_ca_rotation(hosts.cluster.pki), stage)
        == hosts.cluster
    )


@pytest.mark.parametrize(("days", "check"), [(1, VerifyServedCertificates), (400, WaitUntilReady)])
def test_without_a_quorum_certificates_are_renewed_on_all_members_at_once(
    hosts: SimulatedHosts, monkeypatch: pytest.MonkeyPatch, days: int, check: type
) -> None:
    """No member serves before most have valid ones. If others are lost, waiting for that would be in vain."""
    now = NOW + timedelta(days=days)
    monkeypatch.setattr(renew_certificates, "datetime", SimpleNamespace(now=lambda _: now))
    monkeypatch.setattr(renew_certificates, "get_cluster_views", lambda *_: {})
    plan = renew_certificates.draft_renewal(hosts.cluster, hosts.facts, 1.0).plan
    assert [len(phase.hosts) for phase in plan.phases] == [3, 3]
    assert {type(step.action) for step in plan.phases[1].steps} == {check}


def test_a_renewal_says_when_copies_on_other_machines_expire(
    hosts: SimulatedHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also in Prefect's UI: nobody looks at the plan of a scheduled run, and the next one has no such plan."""
    monkeypatch.setattr(renew_certificates, "datetime", SimpleNamespace(now=lambda _: NOW + timedelta(days=1)))
    monkeypatch.setattr(renew_certificates, "get_cluster_views", lambda *_: {})
    plan = renew_certificates.draft_renewal(hosts.cluster, hosts.facts, 1.0).plan
    said = format_state_message(as_report(PlannedResult(plan, applied=True)).render(), failed=False)
    assert "note: copies of apiserver-etcd-client.crt on other machines expire from 20" in said


def test_a_locked_monitoring_host_does_not_hide_members_that_were_not_renewed(
    hosts: SimulatedHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clusters share the monitoring host, and all are renewed at the same time."""
    unreachable = {"etcd-01": HostUnreachable("no response", host="etcd-01")}
    changes = {
        "load": lambda *_: hosts.cluster,
        "look": lambda _: (hosts.cluster, {}, unreachable),
        "plan_client": lambda *_: (Draft(make_plan("renew-certificates", "prod-a", ())), {}),
        "publish_plan": Mock(),
        "apply_change": Mock(return_value=None),
        "apply_client": Mock(side_effect=LockHeld("locked", state="this run has not changed any host")),
    }
    for name, change in changes.items():
        monkeypatch.setattr(renew_certificates, name, change)
    with pytest.raises(MultipleErrors, match="etcd-01: no response") as caught:
        renew_certificates.renew_certificates("prod-a", RenewCertificates(every=False))
    assert "renewing Prometheus's client certificate failed" in str(caught.value)
    assert "has not changed any host" not in str(caught.value)


def test_a_host_with_a_full_disk_keeps_only_its_own_certificates(
    hosts: SimulatedHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run fails, so that on-call can repair the disk before they expire."""
    nothing, renewed = Draft(make_plan("", "", ())), list[str]()

    def apply(change: Change[Any, Any, Any]) -> None:
        assert change.lock
        with change.lock as locked:
            plan = change.plan({host.name: hosts.facts[host.name] for host in locked.lock.hosts}).plan
            renewed.extend(dict.fromkeys(step.host for step in plan.steps))

    for name, value in {
        "load": hosts.cluster,
        "look": (hosts.cluster, hosts.facts, {}),
        "seen_by_members": {},
        "plan_client": (nothing, {}),
        "publish_plan": None,
        "apply_client": None,
    }.items():
        monkeypatch.setattr(renew_certificates, name, lambda *_, value=value: value)
    monkeypatch.setattr(renew_certificates, "apply_change", apply)
    break_hosts(monkeypatch, ["etcd-02"])
    with pytest.raises(CommandFailed, match="Read-only") as caught:
        renew_certificates.renew_certificates("prod-a", RenewCertificates(every=True))
    assert (caught.value.host, renewed) == ("etcd-02", ["etcd-01", "etcd-03"])


@pytest.mark.parametrize("retired", [False, True])
def test_a_machine_with_an_old_state_directory_does_not_create_another_ca(
    hosts: SimulatedHosts, tmp_path: Path, retired: bool
) -> None:
    """If there is no newer one, the certificate alone is enough for a new rotation."""
    shutil.copytree(tmp_path / "state", tmp_path / "old")
    other = replace(hosts.cluster, pki=hosts.cluster.pki.replace(state_dir=tmp_path / "old"))
    known = begin(hosts, "trust")
    assert known.next_ca
    for host in hosts.cluster.hosts:
        before = b"" if retired else known.signer.cert_pem
        hosts.put(host, host_cert_path(host, "ca"), before + certificate_to_pem(known.next_ca), 0o644)
    for stage in STAGES:
        (error,) = ca_stage_order_errors(other, hosts.facts, rotation.read_ca_rotation(other.pki), stage, None)
        assert "copy the state directory of the machine that ran rotate-ca" in str(error.remedy)
        assert "copy only /etc/etcd/pki/ca.crt from etcd-01" in str(error.remedy)
    (tmp_path / "old/ca.crt").write_bytes(hosts.facts["etcd-01"].file(host_cert_path(host, "ca")).content or b"")
    begin(hosts, "trust")
    hosts.cluster = other
    rotation.write_local_ca_bundle(other.pki, begin(hosts, "trust"), retire=False)
    rotation.switch_signing_ca(other.pki)
    authority = load_ca(other.pki)
    assert authority
    assert authority.key
    assert known.next_ca in authority.trusted


@pytest.mark.parametrize("rotated", [False, True])
def test_a_stage_requires_the_one_before_it(hosts: SimulatedHosts, tmp_path: Path, rotated: bool) -> None:
    """In each rotation: the state directory keeps the CA that the previous rotation replaced."""
    pki = hosts.cluster.pki
    if rotated:
        former = create_ca(pki.replace(state_dir=tmp_path / "former"), "prod-a", NOW)
        (pki.state_dir / "ca-former.crt").write_bytes(former.cert_pem)

    def required(stage: str) -> list[str]:
        errors = ca_stage_order_errors(hosts.cluster, hosts.facts, rotation.read_ca_rotation(pki), stage, None)
        return [str(error.remedy).partition("--stage ")[2].split()[0] for error in errors]

    assert [required(stage) for stage in STAGES] == [[], ["trust"], [] if rotated else ["trust"]]
    begin(hosts, "trust")
    assert [required(stage) for stage in STAGES] == [[], ["trust"], ["issue"]]


def test_check_cluster_names_the_next_stage(hosts: SimulatedHosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if certificates are valid longer than the CA, as those from other tools may be."""
    pki, named = hosts.cluster.pki, list[str]()
    monkeypatch.setattr(
        check_cluster, "host_cert_expiries", lambda *_: {"ca": NOW, "server": NOW + timedelta(days=300)}
    )

    def look() -> None:
        found = check_cluster.host_certificate_findings(hosts.cluster, hosts.facts)
        named.extend({one.remedy.partition("--stage ")[2] for one in found})

    look()
    known = begin(hosts, "trust")  # and is interrupted
    look()
    rotation.write_local_ca_bundle(pki, known, retire=False)
    look()
    rotation.switch_signing_ca(pki)
    look()
    rotation.write_local_ca_bundle(pki, rotation.read_ca_rotation(pki), retire=True)
    look()
    assert named == [f"{stage} --plan" for stage in ("trust", "trust", "issue", "retire", "trust")]
    (pki.state_dir / "ca-next.crt").write_bytes(b"")  # a copy that was cut off
    with pytest.raises(PkiError, match="ca-next"):
        rotation.read_ca_rotation(pki)
    look()
    assert named[-1] == "trust --plan", "the other checks go on"


def test_a_host_without_certificates_is_removed_first(hosts: SimulatedHosts) -> None:
    """Its replacement needs the CA's key, which may be what is lost."""
    hosts.remove(hosts.cluster.hosts[2], host_cert_path(hosts.cluster.hosts[2], "ca"))
    with pytest.raises(Refused, match="etcd-03") as caught:
        begin(hosts, "trust")
    first = "run `etcd-flows remove-member prod-a etcd-03 --plan`, and delete it from the cluster file"
    assert first in str(caught.value.remedy)


def test_no_stage_leaves_a_member_behind_that_the_file_has_lost(hosts: SimulatedHosts) -> None:
    members = [
        MemberListEntry(name, name, (), (), learner=False) for name in ("etcd-01", "etcd-02", "etcd-03", "etcd-05")
    ]
    entries = {member.name: member for member in members[:3]}
    seen = Quorum(tuple(members), tuple(entries), (), ("3.6.16",), 1, entries)
    for stage in STAGES:
        (error,) = ca_stage_order_errors(
            hosts.cluster, hosts.facts, rotation.read_ca_rotation(hosts.cluster.pki), stage, seen
        )
        assert "etcd-05 is a member, but not in the cluster file" in error.message


@pytest.mark.parametrize("runs_as", ["etcd", "root"])
def test_running_members_keep_their_user(hosts: SimulatedHosts, monkeypatch: pytest.MonkeyPatch, runs_as: str) -> None:
    """With keys that belong to another user, they would refuse all new connections, one more each day."""
    monkeypatch.setattr(renew_certificates, "get_cluster_views", lambda *_: {})
    for host in hosts.cluster.hosts:
        unit = hosts.facts[host.name].file(host.paths.unit_file).content or b""
        hosts.put(host, host.paths.unit_file, unit.replace(b"User=etcd", b"User=%b" % runs_as.encode()), 0o644)
    hosts.cluster = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(user="other"))
    changes = (hosts.plan, lambda: renew_certificates.draft_renewal(hosts.cluster, hosts.facts, 1.0).plan)
    if runs_as == "root":  # it can read them
        assert all(plan().steps for plan in changes)
        bare = {name: replace(seen, files={}) for name, seen in hosts.facts.items()}
        assert user_change_errors(hosts.cluster, bare) == [], "other service managers have no unit"
        return
    for plan in changes:
        with pytest.raises(EtcdFlowsError, match="etcd runs as etcd, but the cluster file has other") as caught:
            plan()
        assert "set etcd.user: etcd" in str(caught.value)


def test_if_members_have_different_users_that_of_most_of_them_is_accepted(hosts: SimulatedHosts) -> None:
    """An earlier version has changed one member, and was interrupted."""
    host = hosts.cluster.hosts[0]
    unit = hosts.facts[host.name].file(host.paths.unit_file).content or b""
    hosts.put(host, host.paths.unit_file, unit.replace(b"User=etcd", b"User=other"), 0o644)
    assert user_change_errors(hosts.cluster, hosts.facts) == []
    changed = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(user="other"))
    assert [error.host for error in user_change_errors(changed, hosts.facts)] == ["etcd-02", "etcd-03"]
