"""Whether raft has the members of the member list. With etcd 3.6, it can keep a removed one (design.md#voters).

If 3.6.17 replays a log in which the cluster had a lower version, it writes a raft snapshot with the wrong members.
After its next start, raft lacks the later changes of members, although the member list has them. The version is lower
right after a bootstrap, and before an upgrade from 3.5. 3.7.4 takes the voters from the member list at each start
(``buildConfStateFromV3store``).

Only the leader reports its raft, in ``/debug/vars``, and without saying who is a learner.
"""

import time
from dataclasses import replace
from typing import NamedTuple

from tasks.base.findings import Finding
from tasks.base.messages import Message, Wording
from tasks.base.output.promises import SURVIVES
from tasks.base.output.units import plural
from tasks.base.run import task
from tasks.errors import EtcdFlowsError
from tasks.health.advice.evidence import Membership
from tasks.health.model import Check
from tasks.health.observe import Observation, everything, fact
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.members import cluster_with_running_settings
from tasks.machines.etcd.raft_status import HttpNotServed, read_raft_member_ids

#: Seconds between two readings; a member applies a change to raft and to its member list in much less.
_REREAD_PAUSE_SECONDS = 1.0


class VoterCheck(NamedTuple):
    """The finding about raft's voters, and those voters if they are wrong."""

    findings: list[Finding]
    wrong_voters: Membership | None = None


@fact
@task("compare-voters")
def assess_voters(observation: Observation) -> VoterCheck:
    """Compare the leader's raft with the member list; the other members do not report theirs."""
    leader_name = _find_leader(observation)
    if leader_name is None:
        return VoterCheck([_not_compared_finding("no leader responds")])
    try:
        first, last = _read_memberships(observation, leader_name)
    except HttpNotServed as error:  # that is the member's setup, and nothing to repair
        return VoterCheck([replace(_not_compared_finding(error.message, leader_name), level="skipped")])
    except EtcdFlowsError as error:
        return VoterCheck([_not_compared_finding(error.message, leader_name, error.remedy or "")])
    finding = voters_finding(first, last)
    return VoterCheck([finding], last if finding.level == "error" else None)


def _find_leader(observation: Observation) -> str | None:
    """Members that serve as another cluster are left out: they have advice of their own."""
    names = observation.state.serving_members if observation.state else observation.views
    return next((name for name in names if observation.views[name].status.is_leader), None)


def _read_memberships(observation: Observation, leader_name: str) -> tuple[Membership, Membership]:
    """Return two readings; the first one twice if it shows no difference."""
    leader = cluster_with_running_settings(observation.cluster, observation.facts).member(leader_name)
    first = Membership(observation.views[leader_name].members, read_raft_member_ids(leader))
    if first.is_consistent:
        return first, first
    time.sleep(_REREAD_PAUSE_SECONDS)
    with connect_member(leader) as connection:
        entries = connection.list_members()
    return first, Membership(entries, read_raft_member_ids(leader))


def voters_finding(first: Membership, last: Membership) -> Finding:
    """Judge two readings. Pure. A difference counts only if both have it: members may have changed in between."""
    if last.is_consistent:
        return Finding.ok(f"raft has the {plural(len(last.entries), 'member')} of the member list")
    if not last.raft_ids:
        return _not_compared_finding("the leader has changed", remedy="run this again")
    if first != last:
        return _not_compared_finding("the members are changing", remedy="run this again")
    return Finding.error(last.difference)


def _not_compared_finding(reason: Wording, member_name: str | None = None, remedy: Wording = "") -> Finding:
    text = Message("raft's voters were not compared with the member list: ", reason)
    return Finding.warning(text, remedy, host=member_name)


def _voter_findings(observation: Observation) -> list[Finding]:
    return assess_voters(observation).findings


CHECKS = (Check("voters", everything, _voter_findings, error_breaks=(SURVIVES,), is_diagnosed=True),)
