"""A migrated database for the Prefect servers that tests start: migrating an empty one takes half of a server's start.

It is made once for each installed version of Prefect and kept outside of the repository. A server on an empty database
is started by ``test_prefect_server.py``.
"""

import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from importlib.metadata import version
from pathlib import Path

from tests.lab.releases import cache_dir
from tests.lab.system import hold_file_lock

_FILE = "prefect.db"


def copy_database(home: Path) -> None:
    """Copy the migrated database into a PREFECT_HOME that has none; create missing directories with mode 0700."""
    source = _migrated()
    for directory in (*reversed(home.parents), home):
        directory.mkdir(mode=0o700, exist_ok=True)
    shutil.copyfile(source, home / _FILE)


def copy_newer_database(home: Path) -> None:
    """Like :func:`copy_database`, but marked as migrated by a newer version of Prefect."""
    copy_database(home)
    with closing(sqlite3.connect(home / _FILE)) as database, database:
        database.execute("UPDATE alembic_version SET version_num = 'of-a-newer-one'")


def _migrated() -> Path:
    """Return the migrated database for the installed version; create it (20 s) if it is not cached."""
    target = cache_dir() / f"prefect-{version('prefect')}.db"
    with hold_file_lock(cache_dir() / "prefect.lock"):
        if not target.is_file():
            with tempfile.TemporaryDirectory(prefix=".prefect-", dir=cache_dir()) as home:
                clean = {name: value for name, value in os.environ.items() if not name.startswith("PREFECT_")}
                words = [sys.executable, "-m", "prefect", "server", "database", "upgrade", "-y"]
                subprocess.run(words, env=clean | {"PREFECT_HOME": home}, check=True, capture_output=True, timeout=300)
                (Path(home) / _FILE).rename(target)
    return target
