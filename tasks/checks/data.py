"""Whether all members have the same data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tasks.advice.faults import CHOOSE_DATA_STEP, member_restore_step, with_hosts_to_bring_back
from tasks.advice.live import advise_if_locked
from tasks.advice.manual_fixes import remove_member_step
from tasks.advice.model import Advice
from tasks.advice.prerequisites import with_last_failure, with_required_disk_space
from tasks.checks.inspection import HealthInspection
from tasks.cluster.hashes import get_member_hashes
from tasks.cluster.inventory import read_running_members
from tasks.cluster.quorum import can_compare_hashes, diverged_members, has_equal_hashes
from tasks.cluster.state import ClusterState
from tasks.config.commands import format_command
from tasks.errors import EtcdFlowsError
from tasks.etcd.members import MAX_HASHED_BYTES, cluster_with_running_settings, count_voters
from tasks.findings import Finding
from tasks.next_steps import NextStep, run_step
from tasks.run import task
from tasks.timelines.history import group_by_history, search_common_revision
from tasks.timelines.loss import describe_revisions

_COMPARE_KEYS = "on each member, read keys whose correct values you know (with `etcdctl get`)"


class DataCheck(NamedTuple):
    """Findings about the members' data, and the next step for the cluster."""

    findings: list[Finding]
    advice: Advice


@task("compare-data")
def check_data(inspection: HealthInspection, *, deep: bool) -> DataCheck:
    """Compare the members' data. A difference decides the next step, unless the cluster needs another one first.

    etcd itself may not notice it: the first member of kubeadm, if emptied, starts with the ids that it had before, and
    then follows the leader with other data.

    Args:
        deep: Also compare databases that are larger than :data:`~tasks.etcd.members.MAX_HASHED_BYTES`.
    """
    finding = _compare_data(inspection, deep=deep)
    if finding is None:
        return DataCheck([], inspection.advice)
    # A member that does not serve is rebuilt only from members that agree.
    needs_equal_data = inspection.advice.action == "replace" and inspection.views.keys().isdisjoint(
        inspection.advice.members
    )
    if finding.level != "error" or not (inspection.advice.action == "none" or needs_equal_data):
        return DataCheck([finding], inspection.advice)
    advice = _advise_on_different_data(inspection, finding)
    if inspection.state:
        advice = with_required_disk_space(inspection.state, advice, advice.flows, backup_bytes=0)
        advice = advise_if_locked(inspection.state) or with_last_failure(inspection.state, advice)
    return DataCheck([finding], advice)


def _advise_on_different_data(inspection: HealthInspection, finding: Finding) -> Advice:
    cluster, headline = inspection.cluster, f"DATA DIFFERS: {finding.text}."
    state = inspection.state
    if state is None or state.quorum is None:
        return Advice("fix", headline).with_remedy(finding.remedy)
    sides = _find_sides(state)
    details = tuple(side.description for side in sides)
    if not finding.host:
        steps = (NextStep("fix", _COMPARE_KEYS.capitalize(), members=state.serving_members), CHOOSE_DATA_STEP)
        restores = tuple(member_restore_step(state, side.names[0]) for side in sides)
        return with_hosts_to_bring_back(state, Advice("fix", headline, steps, alternatives=restores, details=details))
    # etcd allows only one learner, and that can't be finished while the others disagree.
    learner = next((member for member in state.quorum.members if member.learner), None)
    if learner and learner != state.quorum.membership_by_host.get(finding.host):
        text = f"Remove the learner, since {finding.host} can't be rebuilt while one is listed"
        return Advice("fix", headline, (remove_member_step(cluster, learner.member_id, text),), (finding.host,))
    command = cluster.member_change_command("replace-member", finding.host)
    rebuild = run_step(f"Rebuild {finding.host}; its data stays on its host", command)
    restores = tuple(
        member_restore_step(state, side.names[0]) for side in sides if len(side.names) < state.quorum.majority
    )
    return Advice("replace", headline, (rebuild,), (finding.host,), restores, details)


class _Side(NamedTuple):
    """Members that have the same data.

    Args:
        names: The one with the newest revision comes first.
        common_revision: The last one that another side has too; 0 if that is unknown.
    """

    names: tuple[str, ...]
    revision: int
    common_revision: int

    @property
    def description(self) -> str:
        """What only these members have."""
        names = ", ".join(sorted(self.names))
        if not self.common_revision:
            return f"{names}: at revision {self.revision}; it is unknown since which revision the data differs"
        return f"only on {names}: writes in {describe_revisions(self.common_revision + 1, self.revision)}"


def _find_sides(state: ClusterState) -> list[_Side]:
    """Group the members that serve by their data, and find out where the histories have parted."""
    members = read_running_members(state.cluster, state, state.views)
    readers = members.create_hash_readers()
    copies = [copy for copy in members.copies.values() if copy.host in state.serving_members]
    groups = group_by_history(copies, readers)
    if len(groups) < 2:  # too large for further hashes, or compacted meanwhile
        return [_Side((name,), state.statuses[name].revision, 0) for name in state.serving_members]
    sides = []
    for group in groups:
        newest, others = group[0], [other[0] for other in groups if other is not group]
        common_revisions = (
            search_common_revision(readers[newest.name], readers[other.name], min(newest.revision, other.revision)) or 0
            for other in others
        )
        sides.append(_Side(tuple(copy.host for copy in group), newest.revision, max(common_revisions)))
    return sides


def _compare_data(inspection: HealthInspection, *, deep: bool) -> Finding | None:
    """Compare the hashes of the members' keys at one revision. There is no finding if fewer than two serve.

    Members that serve as another cluster are left out: they may lack that revision, and have advice of their own.
    """
    names = inspection.state.serving_members if inspection.state else tuple(inspection.views)
    statuses = {name: inspection.views[name].status for name in names}
    largest_db_bytes = max((status.db_bytes for status in statuses.values()), default=0)
    if len(statuses) < 2 or (largest_db_bytes > MAX_HASHED_BYTES and not deep):
        return None
    cluster = inspection.cluster
    if inspection.state:
        cluster = cluster_with_running_settings(cluster, inspection.facts)
    try:
        hashes = get_member_hashes([cluster.member(name) for name in statuses], statuses)
    except EtcdFlowsError as error:
        return Finding("warning", "data", f"not compared: {error.message}", error.host, error.remedy or "")
    if not can_compare_hashes(hashes):
        return Finding("warning", "data", "not compared: revisions are compacted too often", None, "run this again")
    if has_equal_hashes(hashes):
        revision = max(member_hash.revision for member_hash in hashes.values() if member_hash)
        return Finding("ok", "data", f"all members have the same data at revision {revision}")
    diverged_names = diverged_members(hashes, count_voters(inspection.views[names[0]].members))
    if diverged_names:
        return _diverged_members_finding(inspection, diverged_names)
    text = "the members have different data, without a majority"
    return Finding("error", "data", text, None, _format_no_majority_remedy(inspection))


def _diverged_members_finding(inspection: HealthInspection, names: Sequence[str]) -> Finding:
    cluster = inspection.cluster
    if cluster.hosts:
        remedy = cluster.member_change_command("replace-member", names[0])
    else:
        endpoint_option = f"--endpoints={cluster.member(names[0]).client_url}"
        command = format_command("etcdctl", "--", "snapshot", "save", "odd.db", endpoint_option, cluster=cluster)
        remedy = f"store its data: {command}. Then remove it (`etcdctl member remove`), and add it again without data"
    return Finding("error", "data", f"the data on {', '.join(names)} differs from the majority", names[0], remedy)


def _format_no_majority_remedy(inspection: HealthInspection) -> str:
    if inspection.state:  # the advice offers the data of each member
        return _COMPARE_KEYS
    return (
        f"{_COMPARE_KEYS}. Store the data of each (`etcdctl snapshot save`). Then remove those with wrong data, one by "
        "one, and add them again without data"
    )
