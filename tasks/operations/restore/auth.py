"""What a restore does to etcd's users, roles and authentication setting. Pure.

They are those of the restored data. :mod:`tasks.operations.restore.previous_auth` finds out what they were before.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from tasks.base.messages import Message, Options, Wording
from tasks.base.overrides import Override
from tasks.errors import Refused
from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tasks.machines.etcd.users import AuthLoss
lazy from tasks.data.copies import RestoreSource

AuthPlace = Literal["member", "directory", "snapshot", "damaged-snapshot", "changes"]

_PLACES: dict[AuthPlace, str] = {
    "member": "on the running members",
    "directory": "in {name}",
    "snapshot": "in snapshot {name}",
    "damaged-snapshot": "in snapshot {name}, which is damaged",
    "changes": "in the stored changes after snapshot {name}",
}


@dataclass(frozen=True)
class PreviousAuth:
    """A status of the authentication before the restore, and where it was seen.

    Args:
        name: That of the member; ``HOST:PATH``; or the id of the snapshot, which for ``changes`` is the one before.
        timeline: Number of the timeline of that data; 0 if it is unknown.
    """

    status: AuthStatus
    place: AuthPlace
    name: str
    timeline: int = 0

    @property
    def where(self) -> str:
        """The place, for a message: "in snapshot ID"."""
        return _PLACES[self.place].format(name=self.name)


def select_newest_auth(on_members: Sequence[PreviousAuth], stored: PreviousAuth | None) -> PreviousAuth | None:
    """Return the newest status: a member may be behind the others, and all may have been reset to before a backup.

    Disabling raises the revision and enabling does not, so of two with the same revision, the enabled one is later.
    """
    candidates = list(on_members)
    if stored:
        members_timeline = max((auth.timeline for auth in on_members), default=0)
        candidates.append(replace(stored, timeline=stored.timeline or members_timeline))
    # A refusal shows no revision, so it can't be ruled out by one; but a known revision says more.
    is_enabled_known = any(auth.status.is_enabled and auth.status.revision for auth in on_members)

    def rank(auth: PreviousAuth) -> tuple[int, float, bool]:
        is_open_ended = auth.status.is_enabled and not auth.status.revision and not is_enabled_known
        return auth.timeline, math.inf if is_open_ended else auth.status.revision, auth.status.is_enabled

    return max(candidates, key=rank, default=None)


def find_auth_loss(
    previous: PreviousAuth | None, source: RestoreSource, *, enables_auth: bool = False
) -> AuthLoss | None:
    """Return what the restored data lacks; None if nothing, or if nothing is known about the previous status.

    Args:
        enables_auth: Whether the restore enables authentication in any data, as it does for declared clients.
    """
    if previous is None:
        return None
    if previous.status.is_enabled and not source.contents.auth_enabled:
        return "reverted" if enables_auth else "turned-off"
    revision, restored_revision = previous.status.revision, source.contents.auth_revision
    if previous.status.is_enabled and not revision:
        return "unknown"
    if revision <= UNUSED_AUTH.revision or revision == restored_revision:
        return None
    # A restore lowers this revision, so only within a timeline does a higher one have all earlier changes.
    return None if revision < restored_revision and previous.timeline == source.timeline else "reverted"


def check_auth_stays_enabled(
    previous: PreviousAuth | None, source: RestoreSource, accept: Collection[str], snapshot_option: str
) -> None:
    """Refuse data that would open a closed cluster, unless the operator has accepted that.

    Args:
        snapshot_option: The option with which the command names a snapshot.

    Raises:
        Refused: It would.
    """
    if previous is None or find_auth_loss(previous, source) != "turned-off" or Override.AUTH_OFF in accept:
        return
    other_data: Wording = "restore data from after it was enabled, if there is any"
    if previous.place == "snapshot":
        other_data = Message("to keep it enabled, restore ", Options(snapshot_option, previous.name))
    elif previous.place == "directory":
        other_data = Message("to keep it enabled, restore ", Options("--from-data-dir", previous.name))
    raise Refused(
        "this restore would turn authentication off, so that every client could read and write all keys: it is "
        f"enabled {previous.where}, but not in {source.name}",
        state="nothing was changed",
        remedy=Message(
            other_data,
            "; or keep untrusted clients away until you have created the users again and run `etcdctl auth enable`, "
            "and add ",
            Options("--accept", Override.AUTH_OFF),
        ),
    )
