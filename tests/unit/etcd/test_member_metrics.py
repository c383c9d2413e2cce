"""What members measure, and when that contradicts the settings."""

import pytest

from tasks.base.findings import Finding
from tasks.health.advice.evidence import Evidence
from tasks.health.checks.latency import CHECKS, round_trip_findings
from tasks.health.registry import run_checks
from tasks.machines.etcd.health import MemberMetrics, parse_member_metrics
from tests.support.config import etcd_specs as specs
from tests.support.members.verdicts import observe_members

TEXT = """\
# TYPE etcd_disk_wal_fsync_duration_seconds histogram
etcd_disk_wal_fsync_duration_seconds_bucket{le="0.008"} 900
etcd_disk_wal_fsync_duration_seconds_bucket{le="0.064"} 995
etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"} 1000
etcd_disk_wal_fsync_duration_seconds_sum 4.2
etcd_network_peer_round_trip_time_seconds_bucket{To="a1",le="0.0004"} 1900
etcd_network_peer_round_trip_time_seconds_bucket{To="a1",le="0.8192"} 2000
etcd_network_peer_round_trip_time_seconds_bucket{To="a1",le="+Inf"} 2000
etcd_debugging_mvcc_watcher_total 1.2e+03
etcd_debugging_mvcc_slow_watcher_total 3
etcd_debugging_lease_granted_total 12
etcd_debugging_lease_revoked_total 2
"""


def judge_metrics(metrics: MemberMetrics) -> list[Finding]:
    observation = observe_members(Evidence.from_client_ports(specs.make_cluster(), {}, {}), {"etcd-01": metrics})
    return [finding for result in run_checks(CHECKS, observation) for finding in result.findings]


def test_latencies_watchers_and_leases_are_parsed_from_the_metrics() -> None:
    assert parse_member_metrics("etcd-01", TEXT) == MemberMetrics(0.064, 1200, 3, 10)
    assert parse_member_metrics("etcd-01", "") == MemberMetrics(None, 0, 0, 0)


@pytest.mark.parametrize(
    ("vitals", "checks"),
    [
        (MemberMetrics(0.016, 5, 0, 1), ["latency"]),
        (MemberMetrics(None, 0, 0, 0), ["latency"]),
        (MemberMetrics(0.256, 5, 0, 1), ["disk latency"]),
        (MemberMetrics(0.004, 5, 2, 1), ["watchers"]),
    ],
)
def test_slow_disks_and_watchers_are_reported_with_a_remedy(vitals: MemberMetrics, checks: list[str]) -> None:
    findings = judge_metrics(vitals)
    assert [finding.check for finding in findings] == checks
    assert all(finding.remedy for finding in findings if finding.level != "ok")


@pytest.mark.parametrize(("applied", "is_applying"), [(8, True), (9, False)])
def test_a_member_is_applying_until_it_has_reached_its_commit(applied: int, is_applying: bool) -> None:
    text = f"etcd_server_proposals_applied_total {applied}\netcd_server_proposals_committed_total 9\n"
    assert parse_member_metrics("etcd-01", text).is_applying is is_applying


def test_what_was_not_measured_is_not_called_fast_enough() -> None:
    (finding,) = judge_metrics(MemberMetrics(None, 0, 0, 0))
    assert "disks: too few samples" in str(finding.text)


@pytest.mark.parametrize(
    ("read_delays", "slow_names"),
    [
        pytest.param((0.14, 0.28, 0.28), [], id="all are far apart, but within the limit"),
        pytest.param((0.1, 0.3, 0.3), [], id="a round trip of one heartbeat counts twice on a busy cluster"),
        pytest.param((0.001, 0.002, 0.3), ["etcd-03"], id="one follower is far away"),
        pytest.param((0.3, 0.6, 0.6), ["etcd-02", "etcd-03"], id="the leader is far away"),
    ],
)
def test_a_round_trip_is_what_a_follower_waits_longer_than_the_leader(
    read_delays: tuple[float, ...], slow_names: list[str]
) -> None:
    delays_by_name = dict(zip(("etcd-01", "etcd-02", "etcd-03"), read_delays, strict=True))
    findings = round_trip_findings(specs.make_cluster(), "etcd-01", delays_by_name)
    assert [finding.host for finding in findings if finding.level == "warning"] == slow_names
