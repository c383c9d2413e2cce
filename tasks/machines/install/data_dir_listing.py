"""Lists the files that etcd reads in a data directory, on a host or on this machine."""

import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import Field

from tasks.base.copy_id import CopyId
from tasks.base.untrusted_input import UInt64, build_validated, translate_parse_errors
from tasks.errors import InputError
from tasks.machines.etcd.members import last_error_line
from tasks.machines.ssh.shell import Shell

#: Files that etcd reads when it starts; incomplete and damaged files, and copies such as ``snap.bak/db``, have other
#: paths. A bare ``db`` is for a directory that has only a database.
_ETCD_FILE_PATTERNS = ("wal/*.wal", "snap/*.snap", "snap/*.snap.db", "snap/db", "db")


@dataclass(frozen=True)
class DataDirFile:
    """One file of a data directory."""

    path: Annotated[str, Field(pattern=r"^([A-Za-z0-9_-][A-Za-z0-9._-]*/)?[A-Za-z0-9_-][A-Za-z0-9._-]*$")]
    bytes: UInt64
    stamp: Annotated[str, Field(pattern=r"^[0-9]{1,12}(\.[0-9]+)?$")]  # Unix time of the last write, as text


@dataclass(frozen=True)
class DataDirListing:
    """The files of a data directory."""

    where: CopyId
    host: str  # name of the host; empty for the worker
    directory: str
    files: tuple[DataDirFile, ...]

    @property
    def bytes(self) -> int:
        """Size of all files."""
        return sum(file.bytes for file in self.files)

    @property
    def last_write_time(self) -> float:
        """Unix time of the last write to any file."""
        return max(float(file.stamp) for file in self.files)

    @property
    def has_wal(self) -> bool:
        """Whether there is a write-ahead log."""
        return any(file.path.endswith(".wal") for file in self.files)

    @property
    def database_path(self) -> str:
        """Path of the database below the directory; empty if there is none."""
        return next((file.path for file in self.files if file.path in ("snap/db", "db")), "")

    @property
    def received_database_path(self) -> str:
        """Path of the newest database from a leader that etcd has not renamed to ``db``; empty if there is none."""
        return max((file.path for file in self.files if file.path.endswith(".snap.db")), default="")


def _build_listing_script(directory: str) -> str:
    """A script that prints size, time and path of each file that etcd reads."""
    paths = " -o ".join(f"-path ./{shlex.quote(pattern)}" for pattern in _ETCD_FILE_PATTERNS)
    return (
        f"cd -- {shlex.quote(directory)}\n[ ! -d member ] || cd member\npwd\n"
        f"find . -maxdepth 2 -type f \\( {paths} \\) -printf '%s\\t%T@\\t%P\\n' | LC_ALL=C sort -k 3\n"
    )


def list_remote_data_dir(shell: Shell, directory: str) -> DataDirListing:
    """List the files of a data directory, or of its ``member``, on a host.

    Raises:
        InputError: The directory can't be read, or contains neither a database nor a log.
    """
    host = shell.host.name
    output = shell.run(_build_listing_script(directory), timeout=60.0, check=False, what="checking the data directory")
    if output.code != 0:
        raise _unreadable_error(directory, last_error_line(output.stderr), host)
    return _parse_listing(CopyId.of_directory(host, directory), host, output.text)


def list_local_data_dir(directory: Path) -> DataDirListing:
    """List the files of a data directory, or a copy of one, on this machine."""
    try:
        member_dir = directory / "member" if (directory / "member").is_dir() else directory
        paths = sorted(path for pattern in _ETCD_FILE_PATTERNS for path in member_dir.glob(pattern) if path.is_file())
        lines = [f"{path.stat().st_size}\t{path.stat().st_mtime}\t{path.relative_to(member_dir)}" for path in paths]
    except OSError as error:
        raise _unreadable_error(directory, error.strerror or error) from error
    return _parse_listing(CopyId(directory), "", "\n".join([str(member_dir), *lines]))


def _unreadable_error(directory: str | Path, reason: object, host: str | None = None) -> InputError:
    return InputError(
        f"{directory} can't be read: {reason}",
        host=host,
        remedy="give the data directory, or its member/snap/db",
    )


def _parse_listing(where: CopyId, host: str, text: str) -> DataDirListing:
    with translate_parse_errors(host or where, f"the list of files in {where}"):
        member_dir, *lines = text.splitlines()
        parts = [line.split("\t", 2) for line in lines if line]
        files = [build_validated(DataDirFile, path=path, bytes=size, stamp=stamp) for size, stamp, path in parts]
    if any(file.path == "snap/db" for file in files):
        files = [file for file in files if file.path != "db"]
    listing = DataDirListing(where, host, member_dir, tuple(files))
    if not listing.database_path and not listing.has_wal:
        raise InputError(
            f"{where} contains no etcd database",
            remedy="give a data directory (with member/snap/db in it), or its member directory",
        )
    return listing
