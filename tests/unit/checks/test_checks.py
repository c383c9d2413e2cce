"""What check-cluster advises about databases."""

import json
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from tasks.base.config.hosts import ClientCertificate
from tasks.base.config.monitoring import MonitoringSettings
from tasks.base.output.units import format_time
from tasks.data.cluster.member_status import get_member_reports, get_member_statuses
from tasks.data.cluster.state import build_cluster_state
from tasks.errors import AccessDenied, Refused, StoreError
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.checks.backups import newest_backup_finding
from tasks.health.checks.certificates import certificate_findings, first_expiry_finding
from tasks.health.checks.data import compare_members
from tasks.health.observe import Observation
from tasks.machines.etcd.errors import QuorumMissing, auth_remedy
from tasks.machines.etcd.etcdctl import EtcdctlConnection
from tasks.machines.etcd.members import ClusterView, MemberStatus
from tasks.machines.pki.certificates import certificate_to_pem, create_ca_certificate
from tasks.machines.ssh.shell import ScriptOutput
from tasks.operations.monitoring.rules import build_alert_rule_groups
from tests.support.config import etcd_specs as specs
from tests.support.hosts.local_cluster import make_local_cluster
from tests.support.hosts.stub_member import install_program
from tests.support.members.member_facts import (
    CURRENT_TIMELINE,
    make_cluster_state,
    make_cluster_views,
    make_member_facts,
)
from tests.support.members.verdicts import member_health_findings

MIB = 1 << 20
CLUSTER = replace(specs.make_cluster(), source=None)


@pytest.mark.parametrize(
    ("size", "used_size", "level", "remedy"),
    [
        (700, 690, "ok", ""),
        (130, 1, "warning", "etcd-flows maintain-cluster prod-a"),
        (800, 790, "warning", "etcd-flows maintain-cluster prod-a --largest"),
        (950, 940, "error", "raise etcd.quota in the cluster file, then run etcd-flows bootstrap-cluster prod-a"),
        (950, 300, "error", "etcd-flows maintain-cluster prod-a"),
    ],
)
def test_a_full_database_is_advised_a_higher_quota_and_a_fragmented_one_maintenance(
    size: int, used_size: int, level: str, remedy: str
) -> None:
    name = CLUSTER.hosts[0].name
    status = MemberStatus(
        name, "", "1", "1", "c", "3.6.16", size * MIB, used_size * MIB, 1000 * MIB, 1, 1, 1, False, 1, ()
    )
    findings = member_health_findings(CLUSTER, {name: ClusterView(status, (), ())}, {}, {})
    assert [(finding.level, finding.remedy) for finding in findings if finding.check == "database"] == [(level, remedy)]


@pytest.mark.parametrize(
    ("versions", "message"),
    [
        (("3.5.36", "3.5.9"), "etcd 3.5.9: data may be corrupted"),
        (("3.8.0",), "etcd 3.8.0 is unknown to this version of etcd-flows"),
        (("3.4.23", "3.6.17"), "etcd 3.4.23 is too old"),
    ],
)
def test_the_oldest_version_counts_and_an_unknown_one_does_not_end_the_check(
    versions: tuple[str, ...], message: str
) -> None:
    statuses = {
        host.name: MemberStatus(host.name, "", "1", "1", "c", version, MIB, MIB, 1000 * MIB, 1, 1, 1, False, 1, ())
        for host, version in zip(CLUSTER.hosts, versions, strict=False)
    }
    findings = member_health_findings(
        CLUSTER, {name: ClusterView(status, (), ()) for name, status in statuses.items()}, {}, {}
    )
    assert str(next(finding.text for finding in findings if finding.check == "version")).startswith(message)


def test_certificates_that_expire_with_their_ca_are_advised_a_ca_rotation() -> None:
    expiry = datetime.now(UTC) - timedelta(days=1)
    finding = first_expiry_finding(CLUSTER, "etcd-01", {"apiserver-etcd-client": expiry, "ca": expiry}, "trust")
    assert finding.remedy == "replace it: etcd-flows rotate-ca prod-a --stage trust --plan"


@pytest.mark.parametrize(("ca_days", "level"), [(200, "ok"), (100, "warning"), (20, "error")])
def test_the_check_and_the_alert_report_an_expiring_ca_at_the_same_time(ca_days: int, level: str) -> None:
    now = datetime.now(UTC)
    expiries = {"peer": now + timedelta(days=min(ca_days, 60)), "ca": now + timedelta(days=ca_days)}
    finding = first_expiry_finding(CLUSTER, "etcd-01", expiries, "trust")
    assert (finding.level, "rotate-ca" in finding.remedy) == (level, level != "ok")
    groups = build_alert_rule_groups(
        replace(CLUSTER, monitoring=MonitoringSettings(textfile_directory=Path("/metrics")))
    )
    rules = [rule for group in groups for rule in group["rules"] if rule["alert"] == "EtcdCaEnds"]
    fired_count = sum(ca_days * 86400 < int(rule["expr"].split()[-1]) for rule in rules)
    assert ("ok", "warning", "error")[fired_count] == level


@pytest.mark.parametrize(
    ("days_left", "levels"), [(40, ["ok"]), (20, ["warning"]), (3, ["error"]), (-1, ["error"]), (None, ["warning"])]
)
def test_a_copied_client_certificate_is_reported_if_it_expires_soon_or_is_missing(
    days_left: int | None, levels: list[str], tmp_path: Path
) -> None:
    path = tmp_path / "client.crt"
    if days_left is not None:
        issued = datetime.now(UTC) - timedelta(days=365 - days_left)
        certificate = create_ca_certificate(ec.generate_private_key(ec.SECP256R1()), "client", 365, issued)
        path.write_bytes(certificate_to_pem(certificate))
    cluster = replace(CLUSTER, client_certificate=ClientCertificate(ca=path, cert=path, key=path))
    findings = certificate_findings(Observation(Evidence.from_client_ports(cluster, {}, {})))
    assert [finding.level for finding in findings if str(path) in str(finding.text)] == levels


def test_a_member_that_refuses_its_hash_does_not_end_the_check(tmp_path: Path) -> None:
    """Authentication is enabled, and its user is missing."""
    cluster = make_local_cluster(tmp_path)
    for host in cluster.hosts:
        install_program(host, "etcdctl", "echo 'Error: etcdserver: user name not found' >&2; exit 1")
    status = MemberStatus("", "", "1", "1", "c", "3.6.16", MIB, MIB, 1000 * MIB, 1, 1, 1, False, 1, ())
    views = {host.name: ClusterView(status, (), ()) for host in cluster.hosts}
    inspection = Observation(Evidence.from_client_ports(cluster, views, {}))
    (finding,), difference = compare_members(inspection)
    assert (difference, finding.level) == (None, "warning")
    assert (finding.level, finding.host, finding.remedy) == ("warning", "etcd-01", auth_remedy())
    assert "user name not found" in finding.text


@pytest.mark.parametrize(
    ("hashes", "diagnosis", "flow"),
    [((7, 7, 7), "healthy", ""), ((8, 7, 7), "data-differs", "replace-member"), ((9, 8, 7), "data-differs", "")],
)
def test_members_with_different_data_are_not_healthy(
    tmp_path: Path, hashes: tuple[int, ...], diagnosis: str, flow: str
) -> None:
    cluster = make_local_cluster(tmp_path)
    for host, data_hash in zip(cluster.hosts, hashes, strict=True):
        install_program(host, "etcdctl", f"""echo '[{{"HashKV": {{"hash": {data_hash}, "hash_revision": 1}}}}]'""")
    state = make_cluster_state("runs", "runs", "runs", cluster=cluster)
    difference = compare_members(Observation(Evidence(state))).difference
    advice = diagnose(Evidence(state, data_difference=difference))
    assert (advice.diagnosis, advice.flow, advice.members) == (diagnosis, flow, ("etcd-01",) if flow else ())


def test_a_member_of_another_cluster_is_not_compared(tmp_path: Path) -> None:
    cluster = make_local_cluster(tmp_path)
    for host, data_hash in zip(cluster.hosts, (8, 7, 7), strict=True):
        install_program(host, "etcdctl", f"""echo '[{{"HashKV": {{"hash": {data_hash}, "hash_revision": 1}}}}]'""")
    views = make_cluster_views(("alone", "runs", "runs"), cluster=cluster)
    state = build_cluster_state(cluster, {host.name: make_member_facts(host) for host in cluster.hosts}, views=views)
    findings, _ = compare_members(Observation(Evidence(state)))
    assert [finding.level for finding in findings] == ["ok"]


@pytest.mark.parametrize(
    ("running", "lost_hosts", "leader", "asks_for_members"),
    [
        pytest.param((True, False, False), (), 0, False, id="too few run for an election"),
        pytest.param((True, False, False), (), 1, True, id="it has a leader nevertheless"),
        pytest.param((True, True, False), (), 0, True, id="a majority runs"),
        pytest.param((True, False), (), 0, True, id="an unreachable host may run"),
        pytest.param((True, False), ("etcd-03",), 0, False, id="one that was given up does not"),
    ],
)
def test_a_member_without_a_leader_is_waited_for_only_if_one_can_be_elected(
    tmp_path: Path, running: tuple[bool, ...], lost_hosts: tuple[str, ...], leader: int, *, asks_for_members: bool
) -> None:
    cluster, requests = make_local_cluster(tmp_path), tmp_path / "requests"
    status = {"header": {"member_id": 1, "cluster_id": 1}, "leader": leader, "version": "3.7.4"}
    answer = json.dumps([{"Endpoint": "", "Status": status}])
    script = f"""echo "$*" >>{requests}; case "$*" in *status*) echo '{answer}' ;; *) exit 1 ;; esac"""
    install_program(cluster.hosts[0], "etcdctl", script)
    hosts = zip(cluster.hosts, running, strict=False)
    facts = {host.name: make_member_facts(host, running=runs) for host, runs in hosts}
    views, errors = get_member_reports(cluster, facts, lost_hosts)
    assert (views, type(errors["etcd-01"])) == ({}, QuorumMissing)
    assert ("member list" in requests.read_text()) == asks_for_members


@pytest.mark.parametrize(
    ("active", "is_peer_running", "timeout"),
    [("activating", False, "1s"), ("activating", True, "5s"), ("active", False, "5s")],
)
def test_a_member_that_can_not_become_ready_is_asked_only_briefly(
    tmp_path: Path, active: str, timeout: str, *, is_peer_running: bool
) -> None:
    cluster, requests = make_local_cluster(tmp_path), tmp_path / "requests"
    first, second, third = cluster.hosts
    install_program(first, "etcdctl", f'echo "$*" >>{requests}; exit 1')
    first_facts = make_member_facts(first)
    facts = {
        first.name: replace(first_facts, service=replace(first_facts.service, active=active)),
        second.name: make_member_facts(second, running=is_peer_running),
        third.name: make_member_facts(third, running=False),
    }
    assert not get_member_reports(cluster, facts).views
    assert not get_member_statuses(cluster, facts)
    assert requests.read_text().count(f"--dial-timeout={timeout}") == 2


def test_a_status_that_authentication_refuses_is_no_lost_quorum() -> None:
    """Some releases report it only to users with the role root."""
    message = "Failed to get the status of endpoint https://10.0.0.11:2379 (etcdserver: user name not found)"
    shell = Mock(host=CLUSTER.hosts[0], run=Mock(return_value=ScriptOutput(1, b"", message, 0.1)))
    with pytest.raises(AccessDenied) as excinfo:
        EtcdctlConnection(shell).view()
    assert "create users with the role root" in (excinfo.value.remedy or "")
    state = make_cluster_state("stalled", "stalled", "stalled")
    advice = diagnose(Evidence(replace(state, member_errors={"etcd-01": excinfo.value})))
    assert str(advice.headline).startswith("etcd's authentication refuses etcd-flows")


def test_a_corrupt_alarm_takes_precedence_over_a_full_database() -> None:
    name = CLUSTER.hosts[0].name
    status = MemberStatus(name, "", "1", "1", "c", "3.6.16", MIB, MIB, 1000 * MIB, 1, 1, 1, False, 1, ())
    findings = member_health_findings(
        CLUSTER, {name: ClusterView(status, (), ("memberID:1 alarm:CORRUPT", "alarm:NOSPACE"))}, {}, {}
    )
    (remedy,) = (finding.remedy for finding in findings if finding.check == "alarms")
    assert "do not clear the alarm" in remedy
    assert "bootstrap-cluster" not in remedy


A_MINUTE_AGO = time.time() - 60


@pytest.mark.parametrize(
    ("backup", "level", "message"),
    [
        (
            NewestBackup("2026", A_MINUTE_AGO, verified_at=A_MINUTE_AGO, data_position=(CURRENT_TIMELINE.number, 4000)),
            "ok",
            f"the newest is from {format_time(A_MINUTE_AGO)}, verified on {format_time(A_MINUTE_AGO)[:10]}",
        ),
        (NewestBackup("2026", 0.0, data_position=(CURRENT_TIMELINE.number, 4000)), "warning", "is overdue"),
        (
            NewestBackup(
                "2026",
                A_MINUTE_AGO,
                data_position=(CURRENT_TIMELINE.number, 4000),
                unreadable=(StoreError("s3 is down"),),
            ),
            "warning",
            "there may be a newer one: s3",
        ),
        (NewestBackup(problems=(Refused("a newer snapshot was deleted"),)), "warning", "a newer snapshot was deleted"),
        (None, "warning", "has no store"),
    ],
    # Not the messages: one has the time, and the workers of a parallel run must agree on the names of the tests.
    ids=["recent", "overdue", "store unreadable", "newer one deleted", "no store"],
)
def test_backups_are_compared_with_the_schedule(backup: NewestBackup | None, level: str, message: str) -> None:
    finding = newest_backup_finding(CLUSTER, backup)
    assert (finding.level, message in finding.text) == (level, True), finding
