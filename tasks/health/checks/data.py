"""Whether all members have the same data."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import build_member_command
from tasks.base.findings import Finding
from tasks.base.local.durable import remove_durably
from tasks.base.local.state_dir import cluster_state_dir, write_file_atomically
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.promises import HAS_DATA
from tasks.base.run import task
from tasks.data.cluster.hashes import (
    HashesByMember,
    build_deep_check_command,
    find_diverged_members,
    get_compaction_hashes,
    get_full_hashes,
    has_equal_hashes,
)
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import CopySurvey
from tasks.errors import EtcdFlowsError, PkiError
from tasks.health.advice.data import COMPARE_KEYS
from tasks.health.advice.evidence import DataDifference, DataSide
from tasks.health.checks.members import ends_with_rebuild
from tasks.health.model import Check
from tasks.health.observe import Observation, everything, fact
from tasks.machines.etcd.members import HashKV, cluster_with_running_settings, count_voters, may_hash_all_data

#: File in the state directory. While it exists, each check is a full one, so that none reports a false recovery.
_DIFFERENCE_NOTE = "members-differ"


class DataCheck(NamedTuple):
    """Findings about the members' data, and how it differs, if it does."""

    findings: list[Finding]
    difference: DataDifference | None = None

    @property
    def do_members_agree(self) -> bool:
        """Whether any member that serves can stand for the cluster."""
        return all(finding.level in ("ok", "skipped") for finding in self.findings)


class _MemberComparison(NamedTuple):
    """The findings, and the hashes if they differ."""

    findings: list[Finding]
    different_hashes: HashesByMember | None = None


@fact
@task("compare-data")
def compare_members(observation: Observation) -> DataCheck:
    """Compare the members' data.

    etcd may not notice a difference: the first member of kubeadm, if emptied, starts with the ids that it had before,
    and then follows the leader with other data.
    """
    # A member that does not serve is rebuilt only from members that agree.
    member_to_rebuild = observation.evidence.member_to_rebuild
    needs_answer = bool(member_to_rebuild) and member_to_rebuild not in observation.views
    findings, hashes = _compare_data(observation, needs_answer=needs_answer)
    if hashes is None:
        return DataCheck(findings)
    sides = _find_sides(observation.state, hashes) if observation.state else []
    return DataCheck(findings, DataDifference(findings[0], tuple(sides)))


def _find_sides(state: ClusterState, hashes: HashesByMember) -> list[DataSide]:
    """Group the members by their hashes. Where the histories have parted takes many more, so only for small data."""
    members = replace(CopySurvey.start(state).members, are_hashes_required=False)
    revisions = {name: members.statuses.get(name, state.statuses[name]).revision for name in hashes}
    names_by_hash = dict[HashKV, list[str]]()
    for name in sorted(hashes, key=lambda name: (-revisions[name], name)):
        names_by_hash.setdefault(hashes[name], []).append(name)

    sides = []
    for names in names_by_hash.values():
        other_names = [others[0] for others in names_by_hash.values() if others != names]
        common_revision = max(members.find_common_revision(names[0], other_name) for other_name in other_names)
        sides.append(DataSide(tuple(names), revisions[names[0]], common_revision))
    return sides


def _compare_data(observation: Observation, *, needs_answer: bool) -> _MemberComparison:
    """Compare the hashes of the members' keys at one revision. There is no finding if fewer than two serve.

    Members that serve as another cluster are left out: they may lack that revision, and have advice of their own.

    Args:
        needs_answer: Whether the advice depends on it, so that full hashes are needed if there are no others.
    """
    names = observation.state.serving_members if observation.state else tuple(observation.views)
    if len(names) < 2:
        return _MemberComparison([])
    cluster = observation.cluster
    if observation.state:
        cluster = cluster_with_running_settings(cluster, observation.facts)
    members = [cluster.member(name) for name in names]
    statuses = {name: observation.views[name].status for name in names}
    db_bytes = max(status.db_bytes for status in statuses.values())
    different_compaction_hashes = None
    try:
        if not may_hash_all_data(db_bytes, is_required=observation.is_deep or _have_members_differed(cluster)):
            compaction_hashes = get_compaction_hashes(members)
            if len(set(compaction_hashes.values())) > 1:  # a member's data is to be replaced if it still differs
                different_compaction_hashes = compaction_hashes
            elif len(compaction_hashes) == len(names) or not needs_answer:
                return _MemberComparison(_describe_compaction_check(observation, names, compaction_hashes))
        hashes = get_full_hashes(members, statuses) or different_compaction_hashes
    except EtcdFlowsError as error:
        finding = Finding.from_error("warning", error, "not compared: ", host=error.host)
        return _MemberComparison([finding])
    if hashes is None:
        text = "not compared: a compaction came in between in each attempt"
        return _MemberComparison([Finding.warning(text, build_deep_check_command(cluster))])
    if not may_hash_all_data(db_bytes):
        _note_whether_members_differ(cluster, hashes)
    if has_equal_hashes(hashes):
        text = f"all members have the same data at revision {hashes[names[0]].revision}"
        return _MemberComparison([Finding.ok(text)])
    return _MemberComparison([_describe_difference(observation, hashes)], hashes)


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


def _describe_compaction_check(observation: Observation, names: Sequence[str], hashes: HashesByMember) -> list[Finding]:
    """Say what the equal hashes of the last compaction show, and what they don't."""
    deep_check = build_deep_check_command(observation.cluster)
    if lacking_names := [name for name in names if name not in hashes]:
        text = (
            f"not compared: no hash of a compaction is known for {', '.join(lacking_names)}, as after a restart, and "
            "a full hash of a database of this size would stall clients"
        )
        return [Finding.warning(text, deep_check)]
    revision = hashes[names[0]].revision
    return [
        Finding.ok(f"all members had the same data at their last compaction, at revision {revision}"),
        Finding.skipped(f"compared only up to the last compaction, at revision {revision}", deep_check),
    ]


def _describe_difference(observation: Observation, hashes: HashesByMember) -> Finding:
    cluster = observation.cluster
    if _are_separate_clusters(observation, hashes):  # none of them is outvoted
        text = f"{', '.join(hashes)} are not one cluster, and each may have writes that the others lack"
        joining = (
            "stop clients from writing, and store the data of each (`etcdctl snapshot save`). Then choose the cluster "
            "to keep, and add the others to it without data (`etcdctl member add`); or give each its own cluster file"
        )
        return Finding.error(text, joining)
    names = find_diverged_members(hashes, count_voters(observation.views[min(hashes)].members))
    if not names:
        text = "the members have different data, without a majority"
        return Finding.error(text, _format_no_majority_remedy(observation))
    if cluster.hosts:
        remedy: Wording = build_member_command(cluster, "replace-member", names[0])
    else:
        endpoint_option = f"--endpoints={cluster.member(names[0]).client_url}"
        command = Command("etcdctl", "--", "snapshot", "save", "odd.db", endpoint_option, cluster=cluster)
        remedy = Message(
            "store its data: ",
            command,
            ". Then remove it (`etcdctl member remove`), clear the alarm if there is one (`etcdctl alarm disarm`), "
            "and add it again without data",
        )
    return Finding.error(f"the data on {', '.join(names)} differs from the majority", remedy, host=names[0])


def _are_separate_clusters(observation: Observation, hashes: HashesByMember) -> bool:
    """Whether cluster ids differ, or one member id has different data, as after starts with etcd's defaults."""
    statuses = {name: observation.views[name].status for name in hashes}
    member_ids = {status.member_id for status in statuses.values()}
    ids_with_hashes = {(status.member_id, hashes[name]) for name, status in statuses.items()}
    return len({status.cluster_id for status in statuses.values()}) > 1 or len(ids_with_hashes) > len(member_ids)


def _format_no_majority_remedy(observation: Observation) -> str:
    if observation.state:  # the advice offers the data of each member
        return COMPARE_KEYS
    return (
        f"{COMPARE_KEYS}. Store the data of each (`etcdctl snapshot save`). Then remove those with wrong data, one by "
        "one, clear the alarm if there is one (`etcdctl alarm disarm`), and add them again without data"
    )


def _data_findings(observation: Observation) -> list[Finding]:
    return compare_members(observation).findings


CHECKS = (
    Check(
        "data",
        everything,
        _data_findings,
        shows=HAS_DATA,
        error_breaks=(HAS_DATA,),
        warning_doubts=(HAS_DATA,),
        is_diagnosed=True,
        repeats_advice=ends_with_rebuild,
    ),
)
