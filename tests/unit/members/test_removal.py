"""Whether a member may leave, and in which order it does."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import count, repeat
from unittest.mock import Mock

import pytest

from flows import remove_member as flow
from flows.declarations.clusters import RemoveMember as Options
from tasks.cluster.quorum import CompareMemberHashes, Quorum
from tasks.cluster.state import build_cluster_state
from tasks.errors import HealthCheckFailed, Refused
from tasks.etcd.members import MemberListEntry, MemberStatus
from tasks.hosts.facts import DataDirProcess, HostFacts
from tasks.members import membership
from tasks.members.checks import quorum_loss_errors
from tasks.members.membership import LearnerProgress, MoveLeadership, RemoveFromMemberList, WaitForLearner
from tasks.members.plan import plan_member_removal
from tasks.plans.model import Plan
from tests.support.config import etcd_specs as specs
from tests.support.members.member_facts import CLUSTER, HOSTS, NOW, Condition, make_cluster_views, member


def state(members: int, healthy: str) -> Quorum:
    listed = tuple(
        MemberListEntry(f"a{n}", host.name, (host.peer_url,), (host.client_url,), False)
        for n, host in enumerate(HOSTS[:members], 1)
    )
    names = tuple(host.name for n, host in enumerate(HOSTS, 1) if str(n) in healthy)
    return Quorum(
        listed, names, (), (CLUSTER.release.version,), 1, dict(zip((h.name for h in HOSTS), listed, strict=False))
    )


@pytest.mark.parametrize(
    ("members", "healthy", "said"),
    [
        (3, "123", ""),
        (3, "23", ""),
        (3, "12", "a quorum without etcd-01 needs 2"),
        (2, "12", ""),
        (1, "1", "is the only member"),
    ],
)
def test_the_others_need_a_quorum_of_their_own(members: int, healthy: str, said: str) -> None:
    refusals = quorum_loss_errors(CLUSTER, HOSTS[0], state(members, healthy))
    assert [said in str(refusal) for refusal in refusals] == ([True] if said else [])


def test_the_order_and_what_is_left_after_an_interruption() -> None:
    now = state(3, "123")
    plan = plan_member_removal(CLUSTER, HOSTS[0], None, now)
    assert [type(step.action) for step in plan.steps] == [CompareMemberHashes] * 3 + [
        MoveLeadership,
        RemoveFromMemberList,
    ]
    assert plan.steps[-1].host == HOSTS[1].name, "asked through a member that stays"
    assert any(
        "with 2 members, the cluster tolerates 0 failures; with 3, it tolerates 1" in note for note in plan.notes
    )
    said = flow.RemovalResult(plan, applied=True, member="etcd-01", next="delete it").as_text()
    assert "etcd stays installed there. Make sure that the host stays off\nnow delete it" in said
    gone = replace(now, membership_by_host={}, members=now.members[1:])
    assert plan_member_removal(CLUSTER, HOSTS[0], None, gone).empty


# --- the host at the member's address may be another member's ---------------------------------------------------------


@pytest.fixture
def remove(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Plan]:
    """The plan to remove etcd-03, whose address leads to this host."""

    def plan(last: HostFacts, condition: Condition = "stopped") -> Plan:
        facts = {host.name: member(host) for host in HOSTS[:2]} | {HOSTS[2].name: last}
        views = make_cluster_views(("runs", "runs", condition))
        monkeypatch.setattr(flow, "load_flow_cluster", lambda *_: CLUSTER)
        monkeypatch.setattr(flow, "gather_facts", lambda _: (CLUSTER, facts, {}))
        monkeypatch.setattr(
            flow, "inspect_members", lambda spec, facts, _: build_cluster_state(spec, facts, views=views)
        )
        monkeypatch.setattr(flow, "publish_plan", lambda _: None)
        found: Plan = flow.remove_member("prod-a", Options(member=HOSTS[2].name, plan_only=True)).plan
        return found

    return plan


def of(**changes: str) -> HostFacts:
    """The last host, with data of another cluster or member."""
    return member(HOSTS[2], record=replace(NOW.for_member(HOSTS[2].name), **changes).to_bytes().decode())  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("last", "said"),
    [
        (of(cluster="prod-b", uuid="uuid-2"), "belongs to the cluster 'prod-b', not to 'prod-a'"),
        (of(uuid="uuid-2"), "belongs to another cluster that is also called 'prod-a'"),
        (
            replace(
                of(), data_dir=replace(of().data_dir, users=(DataDirProcess(7, "etcd", "/docker/0123456789ab", "/d"),))
            ),
            "etcd-flows did not start",
        ),
    ],
)
def test_the_member_of_another_cluster_is_left_alone(remove: Callable[..., Plan], last: HostFacts, said: str) -> None:
    """The address is mistyped, or was given to another machine after the member's host was lost."""
    assert HOSTS[2].name in {step.host for step in remove(of()).steps}, "its own member is stopped"
    plan = remove(last)
    assert HOSTS[2].name not in {step.host for step in plan.steps}
    assert [type(step.action) for step in plan.steps][-1] is RemoveFromMemberList
    assert said in plan.notes[-1]
    assert remove(last, "removed").empty, "it never was a member"


def test_another_member_of_the_same_cluster_is_not_removed(remove: Callable[..., Plan]) -> None:
    with pytest.raises(Refused, match="this host is the member 'etcd-09'"):
        remove(of(member="etcd-09"))


@pytest.mark.parametrize(("responds", "why"), [(False, "etcd-01 does not respond"), (True, "no progress for 60 s")])
def test_a_learner_is_not_waited_for_without_end(monkeypatch: pytest.MonkeyPatch, responds: bool, why: str) -> None:
    """The member that it is compared with lost power, or it has stopped following while clients write."""
    cluster, clock = specs.cluster(), count(step=5)
    behind = MemberStatus("etcd-03", "", "c3", "b2", "c", "3.6.16", 0, 0, None, 900, 500, 2, True, 100, ())
    seen = LearnerProgress("active", 9, 0, 0, 1000, behind)
    entries = count(500) if not responds else repeat(500)
    monkeypatch.setattr(membership, "time", Mock(monotonic=lambda: float(next(clock))))
    monkeypatch.setattr(membership, "shell_for_running_member", lambda shell: shell)
    monkeypatch.setattr(membership, "_asked", lambda _: replace(behind, raft_index=9000) if responds else None)
    monkeypatch.setattr(
        membership,
        "parse_learner_progress",
        lambda *_: replace(seen, status=replace(behind, raft_applied=next(entries))),
    )
    shell = Mock(host=cluster.hosts[2], run=lambda *_, **__: Mock(stdout=b"", text=""))
    with pytest.raises(HealthCheckFailed, match=why):
        WaitForLearner("/var/lib/etcd", "etcd-01", 60.0).apply(shell, cluster.hosts[2], Mock(cluster=cluster))
