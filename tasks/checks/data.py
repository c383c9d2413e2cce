"""Whether all members have the same data."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from tasks.advice.faults import CHOOSE_DATA_STEP, member_restore_step, with_corrupt_alarm, with_hosts_to_bring_back
from tasks.advice.live import advise_if_locked
from tasks.advice.manual_fixes import remove_member_step
from tasks.advice.model import Advice
from tasks.advice.prerequisites import with_last_failure, with_required_disk_space
from tasks.checks.inspection import HealthInspection
from tasks.cluster.hashes import (
    HashesByMember,
    build_deep_check_command,
    find_diverged_members,
    get_compaction_hashes,
    get_full_hashes,
    has_equal_hashes,
)
from tasks.cluster.inventory import read_running_members
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, PkiError
from tasks.etcd.members import HashKV, cluster_with_running_settings, count_voters, may_hash_all_data
from tasks.findings import Finding
from tasks.local.durable import remove_durably
from tasks.local.state_dir import cluster_state_dir, write_file_atomically
from tasks.messages import Command, Message
from tasks.next_steps import NextStep, run_step
from tasks.run import task
from tasks.timelines.history import search_common_revision
from tasks.timelines.loss import describe_revisions

#: What is said instead of "healthy" as long as that is unknown.
DATA_NOT_COMPARED = "serving, but the members' data was not compared"
#: File in the state directory. While it exists, each check is a full one, so that none reports a false recovery.
_DIFFERENCE_NOTE = "members-differ"
_COMPARE_KEYS = "on each member, read keys whose correct values you know (with `etcdctl get`)"


class DataCheck(NamedTuple):
    """Findings about the members' data, and the next step for the cluster."""

    findings: list[Finding]
    advice: Advice

    @property
    def do_members_agree(self) -> bool:
        """Whether any member that serves can stand for the cluster."""
        return all(finding.level in ("ok", "skipped") for finding in self.findings)


class _MemberComparison(NamedTuple):
    """The findings, and the hashes if they differ."""

    findings: list[Finding]
    different_hashes: HashesByMember | None = None


@task("compare-data")
def check_data(inspection: HealthInspection, *, deep: bool) -> DataCheck:
    """Compare the members' data. A difference decides the next step, unless the cluster needs another one first.

    etcd itself may not notice it: the first member of kubeadm, if emptied, starts with the ids that it had before, and
    then follows the leader with other data.

    Args:
        deep: Compare all of it, even if that stalls the clients of a large database.
    """
    advice = inspection.advice
    # A member that does not serve is rebuilt only from members that agree.
    needs_equal_data = advice.action == "replace" and inspection.views.keys().isdisjoint(advice.members)
    findings, hashes = _compare_data(inspection, deep=deep, needs_answer=needs_equal_data)
    if advice.action == "none" and has_uncompared_data(findings):
        return DataCheck(findings, replace(advice, headline=DATA_NOT_COMPARED))
    if hashes is None or not (advice.action == "none" or needs_equal_data):
        return DataCheck(findings, advice)
    sides = _find_sides(inspection.state, hashes) if inspection.state else []
    advice = with_corrupt_alarm(inspection.views, _advise_on_different_data(inspection, findings[0], sides))
    if inspection.state:
        advice = with_required_disk_space(inspection.state, advice, advice.flows, backup_bytes=0)
        advice = advise_if_locked(inspection.state) or with_last_failure(inspection.state, advice)
    return DataCheck(findings, advice)


def has_uncompared_data(findings: Iterable[Finding]) -> bool:
    """Whether a member that serves was not compared with the others at all; the cluster is then not called healthy."""
    return any(finding.check == "data" and finding.level == "warning" for finding in findings)


def _advise_on_different_data(inspection: HealthInspection, finding: Finding, sides: Sequence[_Side]) -> Advice:
    cluster, headline = inspection.cluster, Message("DATA DIFFERS: ", finding.text, ".")
    state = inspection.state
    if state is None or state.quorum is None:
        return Advice("fix", headline).with_remedy(finding.remedy)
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


def _find_sides(state: ClusterState, hashes: HashesByMember) -> list[_Side]:
    """Group the members by their hashes. Where the histories have parted takes many more, so only for small data."""
    members = replace(read_running_members(state.cluster, state, state.views), are_hashes_required=False)
    revisions = {name: members.statuses.get(name, state.statuses[name]).revision for name in hashes}
    names_by_hash = dict[HashKV, list[str]]()
    for name in sorted(hashes, key=lambda name: (-revisions[name], name)):
        names_by_hash.setdefault(hashes[name], []).append(name)

    def find_common_revision(name: str, other_name: str) -> int:
        if not {name, other_name} <= members.statuses.keys():
            return 0
        read_hash, read_other_hash = partial(members.read_hash, name), partial(members.read_hash, other_name)
        return search_common_revision(read_hash, read_other_hash, min(revisions[name], revisions[other_name])) or 0

    sides = []
    for names in names_by_hash.values():
        other_names = [others[0] for others in names_by_hash.values() if others != names]
        common_revision = max(find_common_revision(names[0], other_name) for other_name in other_names)
        sides.append(_Side(tuple(names), revisions[names[0]], common_revision))
    return sides


def _compare_data(inspection: HealthInspection, *, deep: bool, needs_answer: bool) -> _MemberComparison:
    """Compare the hashes of the members' keys at one revision. There is no finding if fewer than two serve.

    Members that serve as another cluster are left out: they may lack that revision, and have advice of their own.

    Args:
        needs_answer: Whether the advice depends on it, so that full hashes are needed if there are no others.
    """
    names = inspection.state.serving_members if inspection.state else tuple(inspection.views)
    if len(names) < 2:
        return _MemberComparison([])
    cluster = inspection.cluster
    if inspection.state:
        cluster = cluster_with_running_settings(cluster, inspection.facts)
    members = [cluster.member(name) for name in names]
    statuses = {name: inspection.views[name].status for name in names}
    db_bytes = max(status.db_bytes for status in statuses.values())
    different_compaction_hashes = None
    try:
        if not may_hash_all_data(db_bytes, is_required=deep or _have_members_differed(cluster)):
            compaction_hashes = get_compaction_hashes(members)
            if len(set(compaction_hashes.values())) > 1:  # a member's data is to be replaced if it still differs
                different_compaction_hashes = compaction_hashes
            elif len(compaction_hashes) == len(names) or not needs_answer:
                return _MemberComparison(_describe_compaction_check(inspection, names, compaction_hashes))
        hashes = get_full_hashes(members, statuses) or different_compaction_hashes
    except EtcdFlowsError as error:
        finding = Finding("warning", "data", Message("not compared: ", error.message), error.host, error.remedy or "")
        return _MemberComparison([finding])
    if hashes is None:
        text = "not compared: a compaction came in between in each attempt"
        return _MemberComparison([Finding("warning", "data", text, None, build_deep_check_command(cluster))])
    if not may_hash_all_data(db_bytes):
        _note_whether_members_differ(cluster, hashes)
    if has_equal_hashes(hashes):
        text = f"all members have the same data at revision {hashes[names[0]].revision}"
        return _MemberComparison([Finding("ok", "data", text)])
    return _MemberComparison([_describe_difference(inspection, hashes)], hashes)


def _have_members_differed(cluster: Cluster) -> bool:
    """Whether the last full comparison on this machine has found a difference, which may be after the compaction."""
    with suppress(OSError, PkiError):
        return (cluster_state_dir(cluster) / _DIFFERENCE_NOTE).exists()
    return False


def _note_whether_members_differ(cluster: Cluster, hashes: HashesByMember) -> None:
    with suppress(OSError, PkiError):  # a check also works without a state directory
        path = cluster_state_dir(cluster) / _DIFFERENCE_NOTE
        if has_equal_hashes(hashes):
            remove_durably(path)
        else:
            write_file_atomically(path, b"", 0o600)


def _describe_compaction_check(
    inspection: HealthInspection, names: Sequence[str], hashes: HashesByMember
) -> list[Finding]:
    """Say what the equal hashes of the last compaction show, and what they don't."""
    deep_check = build_deep_check_command(inspection.cluster)
    if lacking_names := [name for name in names if name not in hashes]:
        text = (
            f"not compared: no hash of a compaction is known for {', '.join(lacking_names)}, as after a restart, and "
            "a full hash of a database of this size would stall clients"
        )
        return [Finding("warning", "data", text, None, deep_check)]
    revision = hashes[names[0]].revision
    return [
        Finding("ok", "data", f"all members had the same data at their last compaction, at revision {revision}"),
        Finding(
            "skipped", "data", f"compared only up to the last compaction, at revision {revision}", None, deep_check
        ),
    ]


def _describe_difference(inspection: HealthInspection, hashes: HashesByMember) -> Finding:
    cluster = inspection.cluster
    names = find_diverged_members(hashes, count_voters(inspection.views[min(hashes)].members))
    if not names:
        text = "the members have different data, without a majority"
        return Finding("error", "data", text, None, _format_no_majority_remedy(inspection))
    if cluster.hosts:
        remedy: str | Message = cluster.member_change_command("replace-member", names[0])
    else:
        endpoint_option = f"--endpoints={cluster.member(names[0]).client_url}"
        command = Command("etcdctl", "--", "snapshot", "save", "odd.db", endpoint_option, cluster=cluster)
        remedy = Message(
            "store its data: ",
            command,
            ". Then remove it (`etcdctl member remove`), clear the alarm if there is one (`etcdctl alarm disarm`), "
            "and add it again without data",
        )
    return Finding("error", "data", f"the data on {', '.join(names)} differs from the majority", names[0], remedy)


def _format_no_majority_remedy(inspection: HealthInspection) -> str:
    if inspection.state:  # the advice offers the data of each member
        return _COMPARE_KEYS
    return (
        f"{_COMPARE_KEYS}. Store the data of each (`etcdctl snapshot save`). Then remove those with wrong data, one by "
        "one, clear the alarm if there is one (`etcdctl alarm disarm`), and add them again without data"
    )
