"""The names of copies of a cluster's data. No other module builds one, or takes one apart."""

import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Literal, Self

from tasks.errors import InputError

_SNAPSHOT_ID_PATTERN = re.compile(r"\d{8}T\d{6}Z-[0-9a-f]{8}")


class CopyId(str):
    """The name of a copy, as options take it, and as reports and records have it.

    * ``ID`` is a snapshot, and ``ID@REVISION`` the state that is rebuilt from it.
    * ``HOST:PATH`` is a data directory, or the member that runs on it. A path alone is on this machine.
    * ``file:NAME`` is a file that the operator has named.

    Where the hosts are unknown, a member has only its name, which looks like an id.
    """

    __slots__ = ()

    @classmethod
    def of_directory(cls, host: str, path: str) -> Self:
        """Name a data directory on a host."""
        return cls(f"{host}:{path}")

    @classmethod
    def of_file(cls, name: str) -> Self:
        """Name a file; ``name`` has no directory."""
        return cls(f"file:{name}")

    def at_revision(self, revision: int) -> CopyId:
        """Name the state of the same snapshot at a revision."""
        return CopyId(f"{self.snapshot_id}@{revision}")

    @property
    def kind(self) -> Literal["snapshot", "file", "directory"]:
        """Which of the three forms it has. A host may be named ``file``, too."""
        if self.startswith("file:") and "/" not in self:
            return "file"
        return "directory" if ":" in self or "/" in self else "snapshot"

    @property
    def snapshot_id(self) -> str:
        """The snapshot's id, without a revision."""
        return self.partition("@")[0]

    @property
    def revision_text(self) -> str:
        """The revision of a rebuilt state, which the operator may have mistyped; empty for any other copy."""
        return self.partition("@")[2] if self.kind == "snapshot" else ""

    @property
    def host(self) -> str:
        """The name of a directory's host, or of a member."""
        return self.partition(":")[0]

    @property
    def path(self) -> str:
        """The path of a directory on its host, or the name of a file."""
        return self.partition(":")[2]

    @property
    def in_timeline(self) -> str:
        """The name as a timeline records it, next to the kind."""
        return self.path if self.kind == "file" else self


def new_snapshot_id(now: datetime) -> str:
    """Create a snapshot id from the time and a random part: ``20261124T143000Z-6f3a9c1e``."""
    return f"{now.astimezone(UTC):%Y%m%dT%H%M%SZ}-{secrets.token_hex(4)}"


def parse_snapshot_id_time(snapshot_id: str) -> datetime:
    """Return the UTC time in a snapshot id, which is when the capture started."""
    return datetime.strptime(snapshot_id[:16], "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)


def is_snapshot_id(text: str) -> bool:
    """Whether the text is a snapshot's id."""
    with suppress(ValueError):  # not a date, such as the 30th of February
        return _SNAPSHOT_ID_PATTERN.fullmatch(text) is not None and bool(datetime.fromisoformat(text[:16]))
    return False


def shorten_snapshot_id(snapshot_id: str) -> str:
    """Return the random end of an id, ``4f2a9c1e``, by which people name a snapshot; ``@REVISION`` stays after it.

    Any other name, such as that of a file, is returned as it is.
    """
    if not is_snapshot_id(CopyId(snapshot_id).snapshot_id):
        return snapshot_id
    return snapshot_id.partition("-")[2]


def is_name_of_snapshot(name: str, snapshot_id: str) -> bool:
    """Whether a name is this id, its random end, or its start. It may be the name of other snapshots, too."""
    return bool(name) and (name == shorten_snapshot_id(snapshot_id) or snapshot_id.startswith(name))


def check_name_unambiguous(name: str, ids: Sequence[str]) -> None:
    """Check that at most one id has matched a name.

    Raises:
        InputError: Several have.
    """
    if len(ids) > 1:
        raise InputError(
            f"{name!r} matches {len(ids)} snapshots: {', '.join(ids[:4])}{', ...' if len(ids) > 4 else ''}",
            remedy="give the complete id",
        )


#: In a list of removed snapshots, it stands for the stored changes.
CHANGES_NAME = "changes"
_MAX_NAMED_SNAPSHOTS = 10


def describe_removed(names: Sequence[str]) -> str:
    """Name what retention has removed; of many snapshots, only the first and the last."""
    snapshot_ids = sorted(name for name in names if name != CHANGES_NAME)
    parts = list(snapshot_ids)
    if len(snapshot_ids) > _MAX_NAMED_SNAPSHOTS:
        parts = [f"{len(snapshot_ids)} snapshots from {snapshot_ids[0]} to {snapshot_ids[-1]}"]
    if CHANGES_NAME in names:
        parts.append("old changes")
    return ", ".join(parts) or "nothing"
