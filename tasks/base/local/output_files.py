"""Write files where the operator points, without replacing one that etcd-flows has not made.

A file that is too large for memory is written under another name: call :func:`check_name_unused` before the work, and
``rename_durably(..., replace=False)`` after it.
"""

import os
import shutil
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import file_digest
from pathlib import Path

from tasks.base.local.durable import rename_durably
from tasks.base.local.git_ignore import ignore_if_in_git
from tasks.base.local.invoking_user import as_invoking_user
from tasks.base.local.state_dir import write_file_atomically
from tasks.base.messages import Wording
from tasks.errors import InputError, PkiError

#: An existing file is not read if it is this much larger than its replacement: it can't be an earlier version.
_MAX_EXTRA_BYTES = 16 << 20


@dataclass(frozen=True)
class OutputFile:
    """A file to write.

    Args:
        is_earlier_version: Called with the content of a different file at that path; whether the same command has
            written it, so that it may be replaced. None if no file is ever replaced.
    """

    path: Path
    content: bytes = field(repr=False)
    mode: int = 0o600
    is_earlier_version: Callable[[bytes], bool] | None = None


@as_invoking_user()
def check_name_unused(path: Path, remedy: Wording) -> None:
    """Check that nothing has this name, not even a link that leads nowhere.

    Raises:
        InputError: Something has.
    """
    if os.path.lexists(path):
        raise InputError(f"{path} already exists", remedy=remedy)


@as_invoking_user()
def check_output_files(files: Sequence[OutputFile], remedy: Wording) -> dict[OutputFile, bool]:
    """Return the files that have to be written, each with whether it replaces one. Changes nothing.

    Args:
        remedy: What the operator can do about a file that must not be replaced.

    Raises:
        InputError: Some paths are taken by other files, links or directories; or a file can't be read.
    """
    pending, taken_paths = dict[OutputFile, bool](), list[str]()
    for file in files:
        if not os.path.lexists(file.path):
            pending[file] = False
            continue
        content = read_replaceable_file(file.path, len(file.content) + _MAX_EXTRA_BYTES)
        if content == file.content:
            is_private = not file.mode & 0o077
            if is_private and file.path.stat().st_mode & 0o077 and not file.path.is_symlink():
                pending[file] = True
        elif content is None or file.path.is_symlink() or not file.is_earlier_version:
            taken_paths.append(str(file.path))
        elif file.is_earlier_version(content):
            pending[file] = True
        else:
            taken_paths.append(str(file.path))
    if taken_paths:
        problem = "already exists, and is" if len(taken_paths) == 1 else "already exist, and are"
        raise InputError(
            f"{', '.join(taken_paths)} {problem} not what this command writes",
            state="no file was written",
            remedy=remedy,
        )
    return pending


@as_invoking_user()
def write_output_files(files: Sequence[OutputFile], remedy: Wording) -> list[Path]:
    """Write the files that differ, in order, each atomically; returns their paths. Their directories must exist.

    All are checked before the first is written, since a new certificate is useless next to the old key. Git is made to
    ignore those that only their owner may read.

    Raises:
        InputError: See :func:`check_output_files`; or a file can't be written, and the state names those that were.
    """
    written_paths: list[Path] = []
    pending = check_output_files(files, remedy)
    for file in files:
        if not file.mode & 0o077:
            ignore_if_in_git(file.path)
    for file, replaces in pending.items():
        try:
            write_file_atomically(file.path, file.content, file.mode, replace=replaces)
        except PkiError as error:
            names = ", ".join(path.name for path in written_paths)
            raise InputError.from_cause(
                error,
                state=f"only these files were written: {names}" if names else "no file was written",
                remedy=f"make sure that {file.path.parent} is a writable directory with free space, then run again",
            ) from error
        written_paths.append(file.path)
    return written_paths


def deliver_file(source: Path, path: Path, remedy: Wording) -> None:
    """Copy a large file of this process to where the operator points, as a private one, unless it is there already.

    Raises:
        InputError: Another file has that name, or it can't be written.
    """
    partial = path.with_name(f".{path.name}.part")
    with source.open("rb") as original, as_invoking_user():
        try:
            if path.is_file():
                with path.open("rb") as existing:
                    if file_digest(existing, "sha256").digest() == file_digest(original, "sha256").digest():
                        return
            check_name_unused(path, remedy)
            partial.unlink(missing_ok=True)
            with open(partial, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as copy:
                shutil.copyfileobj(original, copy)
            rename_durably(partial, path, replace=False)
        except OSError as error:
            with suppress(OSError):
                partial.unlink()
            raise InputError(f"could not write {path}: {error.strerror}", remedy="give another path") from error


@as_invoking_user()
def read_replaceable_file(path: Path, max_bytes: int = _MAX_EXTRA_BYTES) -> bytes | None:
    """Return the content of a regular file; None if there is none at this path, or if it is larger.

    Raises:
        InputError: It can't be read.
    """
    try:
        status = path.stat()
        return path.read_bytes() if stat.S_ISREG(status.st_mode) and status.st_size <= max_bytes else None
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        remedy = "run this as its owner, or as root; for root to find the CA, first set pki.state_dir"
        raise InputError(f"{path} can't be read: {error.strerror}", remedy=remedy) from error


@as_invoking_user()
def make_output_directory(directory: Path, mode: int = 0o777) -> None:
    """Create a directory and its parents, unless it exists.

    Raises:
        InputError: That is not possible.
    """
    try:
        directory.mkdir(mode, parents=True, exist_ok=True)
    except OSError as error:
        raise InputError(
            f"could not create the directory {directory}: {error.strerror}",
            state="no file was written",
            remedy="use another directory",
        ) from error
