"""Changes a value in etcd's database without etcd, as a failing disk does."""

from __future__ import annotations

import re
import time
from pathlib import Path

from tests.lab.system import wait_until


def overwrite_in_database(path: Path, old: bytes, new: bytes) -> None:
    """Replace each occurrence of a value with one of the same length. The member may keep running."""

    def overwrite() -> bool:
        with path.open("r+b") as database:
            for match in re.finditer(old, database.read()):
                database.seek(match.start())
                database.write(new)
        time.sleep(0.5)  # etcd may have been copying the value to a new page
        return old not in path.read_bytes()

    wait_until("the value is overwritten", overwrite, 30)
