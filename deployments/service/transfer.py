"""Copies and moves files between two accounts. Root reads as one and writes as the other, and so trusts neither."""

import hashlib
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path

from deployments.service.system import Account, get_service_account, run_system_program
from tasks.base.local.durable import rename_durably
from tasks.base.local.state_dir import make_private_dir
from tasks.base.output.units import format_size
from tasks.errors import Refused

_SPARE_BYTES = 256 << 20


@dataclass(frozen=True)
class Place:
    """A directory or a single file, and the account that has it; None for the service's, which may not exist yet."""

    path: Path
    owner: Account | None = None

    @property
    def account(self) -> Account:
        """The account as which it is read and written."""
        return self.owner or get_service_account()

    def list_files(self) -> dict[Path, int]:
        """Return the size in bytes of each file, by its relative path; none if the place does not exist.

        Raises:
            OSError: A directory can't be read.
        """
        with self.account.acting():
            return {file.relative_to(self.path): file.stat().st_size for file in _walk_files(self.path)}

    def open(self, name: Path) -> BufferedReader:
        """Open one of its files for reading."""
        with self.account.acting():
            return (self.path / name).open("rb")

    def hash_file(self, name: Path) -> bytes:
        """Return the SHA-256 of one of its files."""
        with self.open(name) as file:
            return hashlib.file_digest(file, "sha256").digest()


def _walk_files(path: Path) -> Iterator[Path]:
    if path.is_file():
        yield path
    elif path.is_dir():
        for child in path.iterdir():
            if child.is_file() or not child.is_symlink():
                yield from _walk_files(child)


def list_missing_files(source: Place, target: Place) -> dict[Path, int]:
    """Return the files that only the source has, as :meth:`Place.list_files` does."""
    existing = target.list_files()
    return {name: size for name, size in source.list_files().items() if name not in existing}


def check_copy_fits(source: Place, target: Place, remedy: str) -> None:
    """Refuse if the target's disk has too little space for what it lacks."""
    needed = sum(list_missing_files(source, target).values())
    with target.account.acting():
        free = shutil.disk_usage(next(path for path in target.path.parents if path.is_dir())).free
    if needed and needed + _SPARE_BYTES > free:
        raise Refused(
            f"not enough disk space for {source.path} ({format_size(needed)}) in {target.path} "
            f"({format_size(free)} free)",
            remedy=remedy,
        )


def copy_missing_files(source: Place, target: Place) -> None:
    """Copy the files that the target lacks, as private ones. Each appears complete, and none is replaced."""
    for name in list_missing_files(source, target):
        path = target.path / name
        partial = path.with_name(f".{path.name}.copy")
        with source.open(name) as original, target.account.acting():
            status = os.fstat(original.fileno())
            make_private_dir(path.parent)
            with open(partial, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as copy:
                shutil.copyfileobj(original, copy)
            partial.chmod(0o600 | status.st_mode & 0o100)
            os.utime(partial, ns=(status.st_atime_ns, status.st_mtime_ns))
            rename_durably(partial, path, replace=False)


def remove_copied_files(source: Place, target: Place) -> None:
    """Remove the source's files that the target has with the same content, and the directories that are empty then.

    A file that both paths lead to, as through a link, is no copy, and stays.
    """
    for name in source.list_files().keys() & target.list_files().keys():
        with source.open(name) as original, target.open(name) as copy:
            is_same_file = os.path.sameopenfile(original.fileno(), copy.fileno())
        if not is_same_file and source.hash_file(name) == target.hash_file(name):
            with source.account.acting():
                (source.path / name).unlink()
    with source.account.acting():
        for directory, _, _ in os.walk(source.path, topdown=False):
            with suppress(OSError):
                Path(directory).rmdir()


def change_owner(directory: Path, previous: Account, new: Account) -> None:
    """Give all that one account has in a directory to another. No link is followed."""
    run_system_program("chown", "-RPh", f"--from={previous.uid}", f"{new.uid}:{new.gid}", "--", directory)
    run_system_program("sync", "--file-system", directory)
