"""The names of copies of a cluster's data. No other module builds one, or takes one apart."""

from typing import Literal, Self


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
