"""Changes a value in etcd's database without etcd, as a failing disk does."""

import mmap
import time
from pathlib import Path

from tests.lab.system import wait_until


def overwrite_in_database(path: Path, old: bytes, new: bytes) -> None:
    """Replace each occurrence of a value with one of the same length. The member may keep running."""

    def overwrite() -> bool:
        # Each is written as soon as it is found: a few milliseconds later, etcd may use that page for other data.
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as database:
            while (offset := database.find(old)) >= 0:
                database[offset : offset + len(old)] = new
        time.sleep(0.5)  # etcd may have been copying the value to a new page
        return old not in path.read_bytes()

    wait_until("the value is overwritten", overwrite, 30)
