"""The words for what a restore loses: for its plan, its approval, its report and its JSON. Pure.

Each line has a label: ``undone`` for writes that another copy still has, ``lost`` for those that none has, ``log`` for
those at the end of a member's log, and ``unknown`` for what could not be read or compared.
"""

from collections.abc import Iterable, Iterator
from typing import get_args

from tasks.base.output.keys import format_key
from tasks.base.output.units import describe_revisions, format_time, plural
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.loss import LoggedWrites, LogObstacle, Loss, PreviousHistory, UnreadCopy, UnreadReason
from tasks.machines.etcd.leases import describe_leased_keys
from tasks.machines.etcd.users import AuthLoss
from tasks.machines.timelines.record import MIN_REVISION_BUMP

#: A label and its text.
LossLine = tuple[str, str]

_MAX_LISTED_CHANGES = 10
_UNREAD_REASONS: dict[UnreadReason, str] = {
    "unreachable": "no response; any data stays on the host",
    "no-data": "the data is gone",
    "outdated": "the data was replaced with other or older data",
    "damaged": "the data is damaged",
    "no-database": "the database was lost or replaced, and only the write-ahead log is left",
    "damaged-log": "the write-ahead log, which has the last writes, is damaged or incomplete",
    "no-log": "the write-ahead log, which has the last writes, is missing",
    "not-read": "the data was not read",
    "log-not-read": "the end of the write-ahead log was not read",
    "store": "the store was not read",
    "unusable": "the store has newer backups or changes, which can't be used here",
}
#: ``{name}`` is the copy that stands against the writes.
_LOG_OBSTACLES: dict[LogObstacle, str] = {
    "overtaken": "the restored data is later, and has all that was committed",
    "unread-copy": "another copy, which might contradict them, could not be read",
    "other-data": "the restored data does not lead up to them",
    "later-data": "{name} has later data",
    "other-entries": "the log of {name} has other entries there",
    "gap": "that log has a gap",
    "no-database": "its database is lost or damaged, and the log does not continue the restored data",
    "replay-failed": "etcd fails when it applies them",
}
_AUTH_LINES: dict[AuthLoss, LossLine] = {
    "turned-off": (
        "lost",
        "authentication: it is OFF in the restored data, so every client can read and write all keys until you create "
        "the users again and run `etcdctl auth enable`",
    ),
    "reverted": (
        "lost",
        "changes of users or roles: old passwords and deleted users are valid again, until you repeat these changes; "
        "not those of `clients` in the cluster file",
    ),
    "unknown": ("unknown", "whether users or roles were changed: etcd's authentication has refused etcd-flows"),
}
_ACTIONS = {"put": "put", "delete": "delete", "delete-range": "delete keys from", "revoke-lease": "revoke the lease"}


def describe_loss(loss: Loss, *, with_revisions: bool = False) -> list[LossLine]:
    """Return the lines about what a restore loses; in the usual cases, only one.

    Args:
        with_revisions: Whether to add the revisions to the numbers of writes, for those who ask for details.
    """
    is_all_data_gone = _is_all_data_gone(loss)
    lines = [("undone", text) for text in _describe_undone_writes(loss, with_revisions)]
    if is_all_data_gone and loss.origin.time is not None:
        writes = f"whatever was written after {format_time(loss.origin.time)}"
        if unread_stores := [copy.name for copy in loss.unknown if copy.reason == "store"]:
            writes += f", unless the store {' or '.join(unread_stores)} has it"
        lines.append(("lost", f"{writes}; the members' data is gone"))
    if loss.origin.auth_loss:
        lines.append(_AUTH_LINES[loss.origin.auth_loss])
    if loss.dropped_key_count:
        leased_keys = describe_leased_keys(loss.origin.dropped_leases)
        lines.append(("lost", f"keys with a lease, which clients have to create again: {leased_keys}"))
    if loss.is_planned and loss.has_later_writes and not loss.has_open_files:
        lines.append(("lost", "whatever clients write from now on; the members' files were deleted or replaced"))
    lines += [("lost", text) for text in _describe_kept_writes(loss)]
    lines += [("log", _describe_logged_writes(writes)) for writes in loss.distinct_logs]
    unknown = loss.unknown
    if is_all_data_gone and loss.origin.time is not None:  # the line above has said all about the members
        unknown = tuple(copy for copy in unknown if copy.reason != "no-data")
    return [*lines, *(("unknown", text) for text in _describe_doubts(loss, unknown))]


def list_loss_statements(loss: Loss) -> list[str]:
    """Return the lines of :func:`describe_loss` with their revisions, each as one text."""
    return [f"{label}: {text}" for label, text in describe_loss(loss, with_revisions=True)]


def _is_all_data_gone(loss: Loss) -> bool:
    """Whether every host is empty, and no snapshot that was read may have other writes."""
    has_other_copies = loss.kept_hosts or loss.undone or loss.not_compared
    return {copy.reason for copy in loss.unknown} - {"store"} == {"no-data"} and not has_other_copies


def _describe_undone_writes(loss: Loss, with_revisions: bool) -> Iterator[str]:
    will_have_later_writes = loss.is_planned and loss.has_later_writes and loss.has_open_files
    for history in loss.undone:
        text = _describe_writes(history, loss, with_revisions)
        if will_have_later_writes and loss.undone == (history,) and history.is_on_all_members:
            yield f"{text}, and any that follow; {_describe_place(history.newest, loss)}"
            return
        yield f"{text}; {_describe_place(history.newest, loss)}"
    if will_have_later_writes:
        place = "kept in a safety snapshot" if loss.to_store else "kept only on the hosts"
        yield f"whatever clients write until the members are stopped; {place}"


def _describe_writes(history: PreviousHistory, loss: Loss, with_revisions: bool) -> str:
    """Each write, which may be a transaction with many keys, has its own revision; a restore skips many."""
    first_revision, last_revision = history.first_lost_revision, history.newest.revision
    revision_count = None if first_revision is None else last_revision - first_revision + 1
    if revision_count is None or revision_count >= MIN_REVISION_BUMP:
        text = "an unknown number of writes"
    else:
        text = plural(revision_count, "write")
    if not history.is_on_all_members:
        text += f" of {_describe_owners(history)}"
    if with_revisions and first_revision:
        text += f", {describe_revisions(first_revision, last_revision)}"
    elif with_revisions:
        text += f", up to revision {last_revision}"
    if first_revision and any(other.newest.history == history.newest.history for other in loss.not_compared):
        text += " (earlier ones could not be compared)"
    return text


def _describe_owners(history: PreviousHistory) -> str:
    if history.newest.is_outvoted:
        return "a member that was outvoted"
    if history.hosts:
        return ", ".join(history.hosts)
    return "an earlier state" if history.newest.snapshot else history.newest.name


def _describe_place(copy: DataCopy, loss: Loss) -> str:
    if copy.snapshot:
        return f"kept in snapshot {copy.snapshot}"
    return "kept in a safety snapshot" if copy.name in (loss.to_store or ()) else f"kept only in {copy.name}"


def _describe_kept_writes(loss: Loss) -> Iterator[str]:
    has_left_out_writes = any(writes.may_be_lost for writes in loss.distinct_logs)
    if not loss.kept_hosts or loss.undone or (loss.is_planned and loss.has_later_writes):
        return
    is_auth_unknown = loss.origin.auth_loss == "unknown"
    if loss.unknown or loss.not_compared or loss.has_later_writes or has_left_out_writes or is_auth_unknown:
        other = "other " if loss.dropped_key_count else ""
        yield f"none of the {other}writes that {', '.join(loss.kept_hosts)} had applied"
    else:
        yield "nothing else" if loss.dropped_key_count or loss.origin.auth_loss else "nothing"


def _describe_logged_writes(writes: LoggedWrites) -> str:
    is_single = len(writes.entries) == 1
    text = f"{plural(len(writes.entries), 'write')} at the end of the log in {writes.name}"
    text += " is" if is_single else " are"
    if writes.obstacle:
        text += " not applied, since " + _LOG_OBSTACLES[writes.obstacle].format(name=writes.obstacle_name)
    else:
        text += " restored, too"
    changes = [f"{_ACTIONS[change.action]} {format_key(change.key)}" for change in writes.changes[:_MAX_LISTED_CHANGES]]
    if unlisted_count := len(writes.changes) - len(changes):
        changes.append(f"and {unlisted_count} more")
    return f"{text}: {', '.join(changes) or 'changes of leases, users or roles'}"


def _describe_doubts(loss: Loss, unknown: Iterable[UnreadCopy]) -> Iterator[str]:
    undone_histories = {history.newest.history for history in loss.undone}
    for history in loss.not_compared:
        if history.newest.history not in undone_histories:
            yield _describe_uncompared_copies(history, loss)
    if loss.has_later_writes and not loss.is_planned:
        yield "whether clients wrote more until the members were stopped: that would be in no snapshot"
    names_by_explanation = dict[str, list[str]]()
    for copy in sorted(unknown, key=lambda copy: get_args(UnreadReason).index(copy.reason)):
        names_by_explanation.setdefault(_explain_unknown_copy(copy, loss), []).append(copy.name)
    for explanation, names in names_by_explanation.items():
        yield f"whether {', '.join(names)} had further writes: {explanation}"


def _describe_uncompared_copies(history: PreviousHistory, loss: Loss) -> str:
    text = f"whether {_describe_owners(history)} had other writes: that data is not newer, but could not be compared"
    if not history.newest.host:  # a snapshot, which stays as it is; it was not opened
        return text
    return f"{text}; {_describe_place(history.newest, loss)}"


def _explain_unknown_copy(copy: UnreadCopy, loss: Loss) -> str:
    if copy.missing_backup:
        # This is not certain: members that crash may not know yet that the backup's last write was committed, and data
        # that was restored by hand may have no hash to compare.
        explanation = "the data may lack writes of a backup, as after a reset"
        return f"{explanation}; nothing shows what was written after snapshot {copy.missing_backup}"
    if copy.reason == "not-read" and copy.name in (loss.to_store or ()):
        return f"{_UNREAD_REASONS[copy.reason]}; it will be read and stored after the restore"
    if copy.reason == "log-not-read" and copy.name in (loss.to_store or ()):
        return f"{_UNREAD_REASONS[copy.reason]}; it will be read after the restore"
    return _UNREAD_REASONS[copy.reason]
