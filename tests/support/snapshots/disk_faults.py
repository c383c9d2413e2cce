"""A failing disk below a directory store."""

import errno
import mmap
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import Any

import pytest


@contextmanager
def unreadable_objects(*keys: str) -> Iterator[None]:
    """During the block, opening the file of one of these objects fails with an I/O error."""
    names, real_open = {PurePosixPath(key).name for key in keys}, os.open

    def open_or_fail(path: Any, *args: Any, **kwargs: Any) -> int:
        if path in names:
            raise OSError(errno.EIO, "Input/output error")
        return real_open(path, *args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "open", open_or_fail)
        yield


def zero_branch_pages(database: Path) -> None:
    """Overwrite the inner pages of a database's trees with zeros; etcd still opens the file, and reads its header."""
    content, page_size = bytearray(database.read_bytes()), mmap.PAGESIZE
    pages = range(len(content) // page_size)
    # A page starts with its number and its type, which is 1 for a branch (bbolt: internal/common/page.go).
    branches = [page for page in pages if struct.unpack_from("<QH", content, page * page_size) == (page, 1)]
    assert branches, "the database is too small"
    for page in branches:
        content[page * page_size : (page + 1) * page_size] = bytes(page_size)
    database.write_bytes(content)


def flip_byte(path: Path) -> None:
    """Invert the byte in the middle of a file."""
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 0xFF
    path.write_bytes(content)
