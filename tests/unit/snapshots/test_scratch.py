"""Large temporary files have one place, which is on a disk."""

import re
from pathlib import Path

import pytest

from tasks.base.local.scratch import local_scratch_directory

ROOT = Path(__file__).parents[3]
#: These keep only sockets, host keys and short logs in Python's temporary directory.
SMALL_FILES = {"tunnel.py", "openssh.py", "ssh_login.py", "known_hosts.py", "output.py"}


def test_scratch_directories_are_in_var_tmp_unless_tmpdir_is_set(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for value, parent in (("", Path("/var/tmp")), (str(tmp_path), tmp_path)):
        monkeypatch.setenv("TMPDIR", value)
        with local_scratch_directory() as scratch:
            assert (scratch.parent, scratch.stat().st_mode & 0o777) == (parent, 0o700)


def test_only_small_files_go_to_pythons_temporary_directory() -> None:
    call_without_directory = re.compile(r"tempfile\.(?!gettempdir)\w+\((?!.*(dir=|\.parent))")
    paths = (path for package in ("flows", "tasks", "deployments") for path in (ROOT / package).rglob("*.py"))
    assert {path.name for path in paths if call_without_directory.search(path.read_text())} == SMALL_FILES
