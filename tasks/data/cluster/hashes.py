"""Comparing the data of running members by their hashes (design.md#hashes).

There are two kinds. A member has the hash of its last compaction in memory, so that costs nothing at any size. For a
full hash, it reads all of its data and serves no client meanwhile, so the members are asked one after the other.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from tasks.base.config.cluster import Cluster, Host, MemberEndpoint
from tasks.base.messages import Command, Message
from tasks.base.polling import NO_TIMEOUT, poll_for
from tasks.errors import HealthCheckFailed
from tasks.machines.etcd.members import HashKV, MemberStatus, hashkv_timeout
from tasks.machines.etcd.tasks import get_member_hash, get_member_metrics, get_member_status
from tasks.machines.parallel import run_on_hosts

#: Hashes that can be compared, by the member's name: members have the same data if, and only if, theirs are equal.
HashesByMember = Mapping[str, HashKV]

_MAX_ATTEMPTS = 10  # to get hashes between two compactions
_RETRY_SECONDS = 0.5
_COMPACTION_SECONDS = 60.0  # to wait for one that is running


def get_compaction_hashes(members: Sequence[Host | MemberEndpoint]) -> HashesByMember:
    """Return the hashes that members have in memory of the cluster's last compaction; no member reads its data.

    Left out are those that have started since, that take too long to compact, or that serve no metrics: asked for
    that hash, they would compute a full one (source: hashStorage.HashByRev).
    """
    for attempt in poll_for(_COMPACTION_SECONDS, interval=_RETRY_SECONDS):
        metrics, _ = run_on_hosts(members, get_member_metrics.submit)
        revisions = {member_metrics.hashed_compaction for member_metrics in metrics.values()}
        may_have_just_started = len(revisions) > 1 and attempt == 0
        if not may_have_just_started and not any(member_metrics.is_compacting for member_metrics in metrics.values()):
            break
    revision = max(revisions, default=0)
    if not revision:
        return {}
    names = {name for name, member_metrics in metrics.items() if member_metrics.hashed_compaction == revision}
    hashes = get_hashes_at_revision([member for member in members if member.name in names], revision, db_bytes=0)
    # Such a hash has the revision of the compaction before it, which a member that has joined since may not share.
    previous_compaction = min((member_hash.compact_revision for member_hash in hashes.values()), default=0)
    return {
        name: member_hash for name, member_hash in hashes.items() if member_hash.compact_revision == previous_compaction
    }


def get_hashes_at_revision(members: Sequence[Host | MemberEndpoint], revision: int, db_bytes: int) -> dict[str, HashKV]:
    """Ask one member after the other for its hash at a revision; those that lack the revision are left out.

    Args:
        revision: 0 for the newest one of each.
        db_bytes: Size of the largest database, for the timeout.

    Raises:
        EtcdFlowsError: A member does not respond.
    """
    timeout, hashes = hashkv_timeout(db_bytes), dict[str, HashKV]()
    for member in members:
        responses = run_on_hosts([member], lambda address: get_member_hash.submit(address, revision, timeout))
        if member_hash := responses.require_all("comparing the members")[member.name]:
            hashes[member.name] = member_hash
    return hashes


def get_full_hashes(
    members: Sequence[Host | MemberEndpoint], statuses: Mapping[str, MemberStatus] | None = None
) -> HashesByMember | None:
    """Let each member hash all of its data; None if a compaction came in between in each of several attempts.

    Args:
        statuses: The statuses of the members, by name, if they were just read.

    Raises:
        EtcdFlowsError: A member does not respond.
    """
    for attempt in poll_for(NO_TIMEOUT, interval=_RETRY_SECONDS):  # with a large database, one attempt takes minutes
        if attempt == _MAX_ATTEMPTS:
            break
        if attempt or statuses is None:
            statuses = _get_statuses(members)
        hashes = _hash_newest_common_revision(members, statuses)
        covered_revisions = {(member_hash.compact_revision, member_hash.revision) for member_hash in hashes.values()}
        are_comparable = len(hashes) == len(members) and len(covered_revisions) == 1
        suspects = _select_seemingly_equal_members(members, statuses, hashes) if are_comparable else members
        # Members with fewer revisions may have none in common with the others, so each side is compared on its own.
        if suspects and (names := _find_members_with_fewer_revisions(suspects)):
            lower_hashes = get_full_hashes([member for member in members if member.name in names])
            higher_hashes = get_full_hashes([member for member in members if member.name not in names])
            return {**lower_hashes, **higher_hashes} if lower_hashes and higher_hashes else None
        if are_comparable:
            return hashes
    return None


def _get_statuses(members: Sequence[Host | MemberEndpoint]) -> dict[str, MemberStatus]:
    return run_on_hosts(members, get_member_status.submit).require_all("querying the members")


def _hash_newest_common_revision(
    members: Sequence[Host | MemberEndpoint], statuses: Mapping[str, MemberStatus]
) -> dict[str, HashKV]:
    db_bytes = max(status.db_bytes for status in statuses.values())
    slowest, *others = sorted(members, key=lambda member: statuses[member.name].revision)
    hashes = get_hashes_at_revision([slowest], 0, db_bytes)
    first_hash = hashes[slowest.name]
    # For the revision of a compaction, a member answers from memory; only 0 makes it read what is on its disk now.
    revision = 0 if first_hash.revision == first_hash.compact_revision else first_hash.revision
    return hashes | get_hashes_at_revision(others, revision, db_bytes)


def _select_seemingly_equal_members(
    members: Sequence[Host | MemberEndpoint], statuses: Mapping[str, MemberStatus], hashes: HashesByMember
) -> list[Host | MemberEndpoint]:
    """Return the members that have equal hashes, but different revisions.

    One of them may be slow, or lack the later revisions permanently.
    """
    revisions_by_hash = defaultdict[HashKV, set[int]](set)
    for name, member_hash in hashes.items():
        revisions_by_hash[member_hash].add(statuses[name].revision)
    return [member for member in members if len(revisions_by_hash[hashes[member.name]]) > 1]


def _find_members_with_fewer_revisions(members: Sequence[Host | MemberEndpoint]) -> set[str]:
    """The members that have applied the same log as another one, and still have a lower revision: their data differs.

    A status has the revision from a moment before its indexes, so each fact is taken from a later round of requests.
    """
    newest = max(_get_statuses(members).values(), key=lambda status: status.revision)
    caught_up = {name for name, status in _get_statuses(members).items() if status.raft_applied >= newest.raft_index}
    return {name for name, status in _get_statuses(members).items() if status.revision < newest.revision} & caught_up


def has_equal_hashes(hashes: HashesByMember) -> bool:
    """Whether these members have the same data."""
    return len(set(hashes.values())) == 1


def describe_hashes(hashes: HashesByMember) -> str:
    """List the hashes with their members and revisions, for a message."""
    return ", ".join(f"{name} {hashes[name].hash} at revision {hashes[name].revision}" for name in sorted(hashes))


def find_diverged_members(hashes: HashesByMember, voters: int) -> tuple[str, ...]:
    """Return the members whose data differs from that of a majority of all voters; none if there is no majority."""
    majority_hash, count = Counter(hashes.values()).most_common(1)[0]
    if 2 * count <= voters:
        return ()
    return tuple(sorted(name for name, member_hash in hashes.items() if member_hash != majority_hash))


def build_deep_check_command(cluster: Cluster | None = None) -> Command:
    """Return the command that compares all data at any size; by default, for the cluster of this run."""
    return Command("check-cluster", "--deep", cluster=cluster)


def require_full_hashes(hosts: Sequence[Host]) -> HashesByMember:
    """Like :func:`get_full_hashes`, for a flow that must not continue without them.

    Raises:
        HealthCheckFailed: Keys are compacted too often to compare the members.
    """
    hashes = get_full_hashes(hosts)
    if hashes is None:
        raise HealthCheckFailed(
            "the members' data could not be compared: a compaction came in between in each attempt",
            state="this check changed nothing",
            remedy=Message("stop the client that compacts so often, then run: ", build_deep_check_command()),
        )
    return hashes


def different_data_error(hashes: HashesByMember) -> HealthCheckFailed:
    """Return the error for members whose hashes are not equal."""
    return HealthCheckFailed(
        f"the members have different data; hashes: {describe_hashes(hashes)}",
        state="this check changed nothing",
        remedy=Message(build_deep_check_command().in_backticks, " shows which data to use, and how"),
    )


def check_members_have_same_data(hosts: Sequence[Host]) -> None:
    """Make sure that members have the same data.

    Raises:
        HealthCheckFailed: They have different data, or keys are compacted too often to compare it.
    """
    if len(hosts) < 2:
        return
    hashes = require_full_hashes(hosts)
    if not has_equal_hashes(hashes):
        raise different_data_error(hashes)
