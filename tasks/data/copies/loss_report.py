"""What a restore loses, in the reports of disaster-restore and bootstrap-cluster."""

from typing import Literal

from tasks.base.output.keys import KeyName
from tasks.base.output.report import RenderOnly, ReportPart
from tasks.data.copies.loss import LoggedWrites, LogObstacle, Loss, PreviousHistory, UnreadReason
from tasks.data.copies.loss_text import LossLine, describe_loss, list_loss_statements
from tasks.machines.etcd.users import AuthLoss

#: A log whose database is lost may have all writes since the last backup.
_MAX_LISTED_CHANGES = 1000


class LostWritesModel(ReportPart):
    """The writes of one history that the restored data lacks."""

    copies: list[str]
    """The data directories that have them, as HOST:PATH, or the name of a snapshot."""
    timeline: int
    first_revision: int | None
    """Null if it is unknown up to which revision the restored data has the same history."""
    last_revision: int
    snapshot: str
    """The snapshot that has them; empty if they are not stored, or not yet."""

    @classmethod
    def from_history(cls, history: PreviousHistory) -> LostWritesModel:
        """Describe copies with writes that are undone."""
        return cls(
            copies=[copy.name for copy in history.copies],
            timeline=history.newest.timeline,
            first_revision=history.first_lost_revision,
            last_revision=history.newest.revision,
            snapshot=history.newest.snapshot,
        )


class NotComparedModel(ReportPart):
    """Copies of one history that have no hash to compare: only revisions show which writes the restored data has."""

    copies: list[str]
    """The data directories, as HOST:PATH, or the name of a snapshot."""
    last_revision: int
    snapshot: str
    """The snapshot that has the directories' data; empty if it is not stored, or not yet."""

    @classmethod
    def from_history(cls, history: PreviousHistory) -> NotComparedModel:
        """Describe copies that could not be compared."""
        names: list[str] = [copy.name for copy in history.copies]
        return cls(copies=names, last_revision=history.newest.revision, snapshot=history.newest.snapshot)


class UnreadCopyModel(ReportPart):
    """A copy that could not be read, and may have had further writes."""

    name: str
    """The name of a host or a store, or HOST:PATH."""
    reason: UnreadReason


class LoggedChangeModel(KeyName):
    """What a request asks for. The key is the first of a range, or the id of a lease."""

    action: Literal["put", "delete", "delete-range", "revoke-lease"]


class LoggedWritesModel(ReportPart):
    """The writes at the end of a member's log, which that member had not applied."""

    name: str
    """The data directory, as HOST:PATH."""
    writes: int
    obstacle: LogObstacle | None
    """Why they are not restored; null if they are."""
    changes: list[LoggedChangeModel]
    """The first 1000. A transaction counts with both of its branches."""

    @classmethod
    def from_writes(cls, writes: LoggedWrites) -> LoggedWritesModel:
        """Describe the end of a log."""
        changes = [
            LoggedChangeModel(action=change.action, **KeyName.from_bytes(change.key).model_dump())
            for change in writes.changes[:_MAX_LISTED_CHANGES]
        ]
        return cls(name=writes.name, writes=len(writes.entries), obstacle=writes.obstacle, changes=changes)


class LossModel(ReportPart):
    """What a restore loses."""

    lost: list[LostWritesModel]
    not_compared: list[NotComparedModel]
    unknown: list[UnreadCopyModel]
    later_writes: bool
    """Whether the members may have accepted more writes after they were compared; these are lost, too."""
    logged: list[LoggedWritesModel]
    leased_keys: int
    """Number of the keys that are dropped with their leases."""
    auth: AuthLoss | None
    """Whether authentication is `turned-off`, changes of users or roles are `reverted`, or that is `unknown`."""
    statements: list[str]
    """The same statements as in the text, with revisions."""
    lines: RenderOnly[tuple[LossLine, ...]] = ()

    @classmethod
    def from_loss(cls, loss: Loss) -> LossModel:
        """Describe a loss."""
        return cls(
            lost=[LostWritesModel.from_history(history) for history in loss.undone],
            not_compared=[NotComparedModel.from_history(history) for history in loss.not_compared],
            unknown=[UnreadCopyModel(name=copy.name, reason=copy.reason) for copy in loss.unknown],
            later_writes=loss.has_later_writes,
            logged=[LoggedWritesModel.from_writes(writes) for writes in loss.distinct_logs],
            leased_keys=loss.dropped_key_count,
            auth=loss.origin.auth_loss,
            statements=list_loss_statements(loss),
            lines=tuple(describe_loss(loss)),
        )
