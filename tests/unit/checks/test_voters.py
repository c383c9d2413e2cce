"""Raft's voters compared with the member list, and the advice if they differ."""

from dataclasses import replace

import pytest

from tasks.base.config.cluster import Cluster, MemberEndpoint
from tasks.errors import CommandFailed, HostUnreachable
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence, Membership
from tasks.health.checks.voters import assess_voters, voters_finding
from tasks.health.observe import Observation
from tasks.machines.etcd.raft_status import parse_raft_member_ids
from tests.support.members.member_facts import CLUSTER, Condition, make_cluster_state
from tests.support.members.versions import NEWEST_3_7
from tests.support.ports import free_port

STATE = make_cluster_state("runs", "runs", "runs")
ENTRIES = STATE.views["etcd-01"].members
ENDPOINTS = replace(
    CLUSTER,
    hosts=(),
    endpoints=tuple(MemberEndpoint(host.client_url, None, host.scrape_url, host.name) for host in CLUSTER.hosts),
)


def make_membership(raft_ids: str, member_count: int = 3) -> Membership:
    return Membership(ENTRIES[:member_count], frozenset(raft_ids.split()))


def observe(cluster: Cluster, raft_ids: str, version: str = "3.6.17", third: Condition = "runs") -> Evidence:
    """Return the evidence about two members that serve, and a third one in that condition."""
    state = make_cluster_state("runs", "runs", third)
    views = {name: replace(view, status=replace(view.status, version=version)) for name, view in state.views.items()}
    errors = {name: HostUnreachable("no response") for name in STATE.views.keys() - views.keys()}
    evidence = Evidence.from_client_ports(cluster, views, errors)
    if cluster.hosts:
        evidence = Evidence(replace(state, cluster=cluster, views=views))
    return replace(evidence, wrong_voters=make_membership(raft_ids))


@pytest.mark.parametrize(
    ("first", "last", "level", "text"),
    [
        ("a0 a1 a2", "a0 a1 a2", "ok", "raft has the 3 members of the member list"),
        ("a0 a1 a2 f", "a0 a1 a2 f", "error", "raft still has the removed member f"),
        ("a0 a1", "a0 a1", "error", "raft lacks the member etcd-03"),
        ("a0 a1 f", "a0 a1 f", "error", "raft still has the removed member f, and lacks the member etcd-03"),
        ("a0 a1", "a0 a1 a2", "ok", "raft has the 3 members of the member list"),
        ("a0 a1", "a0 a1 f", "warning", "not compared with the member list: the members are changing"),
        ("", "", "warning", "not compared with the member list: the leader has changed"),
    ],
)
def test_only_a_lasting_difference_is_an_error(first: str, last: str, level: str, text: str) -> None:
    finding = voters_finding(make_membership(first), make_membership(last))
    assert finding.level == level
    assert str(finding.text).endswith(text)


def test_a_member_list_that_has_changed_between_the_readings_is_no_error() -> None:
    assert voters_finding(make_membership("a0 a1 f", 2), make_membership("a0 a1 f", 3)).level == "warning"


@pytest.mark.parametrize(
    ("cluster", "version", "first_step", "command"),
    [
        (CLUSTER, "3.6.17", f'Set `version: "{NEWEST_3_7}"`', "etcd-flows upgrade-cluster"),
        (CLUSTER.with_version("3.7.4"), "3.6.17", "Upgrade etcd", "etcd-flows upgrade-cluster"),
        (CLUSTER, "3.7.4", "Restart the members", "etcd-flows maintain-cluster"),
        (ENDPOINTS, "3.6.17", f"Upgrade to etcd {NEWEST_3_7} with the tool", ""),
        (ENDPOINTS, "3.7.4", "Restart the members", ""),
    ],
)
def test_a_removed_voter_is_advised_a_start_with_etcd_3_7(
    cluster: Cluster, version: str, first_step: str, command: str
) -> None:
    advice = diagnose(observe(cluster, "a0 a1 a2 f", version))
    assert str(advice.steps[0].text).startswith(first_step)
    assert str(advice.command).split()[:2] == command.split()


@pytest.mark.parametrize(
    ("cluster", "raft_ids", "third", "diagnosis"),
    [
        (CLUSTER, "a0 a1 f", "stalled", "voter-missing"),
        (ENDPOINTS, "a0 a1 f", "stalled", "voter-missing"),
        (CLUSTER, "a0 a2 f", "stalled", "member-silent"),
        (CLUSTER, "a0 a1 f", "off", "host-unreachable"),
        (CLUSTER, "a0 a1 f", "read-only", "disk-unwritable"),
    ],
)
def test_a_member_that_raft_lacks_is_rebuilt_unless_there_is_another_problem(
    cluster: Cluster, raft_ids: str, third: Condition, diagnosis: str
) -> None:
    assert diagnose(observe(cluster, raft_ids, third=third)).diagnosis == diagnosis


def test_voters_that_cannot_be_read_are_reported_as_not_compared() -> None:
    url = f"http://127.0.0.1:{free_port()}"
    cluster = replace(ENDPOINTS, endpoints=(MemberEndpoint(url, None, url, "etcd-01"),))
    for views, reason in ((STATE.views, f"could not read {url}/debug/vars"), ({}, "no leader responds")):
        (finding,), wrong_voters = assess_voters(Observation(Evidence.from_client_ports(cluster, views, {})))
        assert (finding.level, wrong_voters) == ("warning", None)
        assert f"not compared with the member list: {reason}" in finding.text


@pytest.mark.parametrize(
    "text", ["<html>", "{}", '{"raft.status": null}', '{"raft.status": {"progress": {"$(x)": 1}}}']
)
def test_an_invalid_status_of_raft_is_refused(text: str) -> None:
    with pytest.raises(CommandFailed, match="the status of its raft is damaged"):
        parse_raft_member_ids("etcd-01", text)
