"""A place for the backups of members on loopback that is not their own disk."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def link_to_other_disk(link: Path) -> Iterator[Path]:
    """Make a path lead to an empty directory on another file system, which is deleted after the block."""
    with tempfile.TemporaryDirectory(prefix="efl-store-", dir="/dev/shm") as directory:
        link.symlink_to(directory)
        yield link
