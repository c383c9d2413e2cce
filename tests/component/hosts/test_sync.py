"""Which system calls make a change durable, with GNU's sync and with that of uutils."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tasks.machines.hosts.data_dir_files import PREPARED_RECORD_FILE, START_EMPTY_MARKER
from tasks.machines.hosts.kinds.own_setup import start_guard_script
from tasks.machines.ssh.scripts import SCRIPT_FUNCTIONS
from tests.lab.debian import PackagesUnavailable, unpack_packages
from tests.lab.system import run_outside_lab
from tests.support.skips import NOT_RUN

pytestmark = pytest.mark.component


def find_uutils() -> Path:
    try:
        root = run_outside_lab(
            lambda: unpack_packages("uutils", "bookworm", ["rust-coreutils"], without_dependencies=True)
        )
    except PackagesUnavailable as error:
        pytest.skip(f"{NOT_RUN}{error}")
    return root / "usr/bin/coreutils"


@pytest.mark.parametrize(
    ("programs", "call"),
    [
        ({"sync": "GNU"}, "fsync"),
        ({"sync": "uutils", "gnusync": "GNU"}, "fsync"),
        ({"sync": "uutils"}, "syncfs"),
    ],
    ids=["GNU", "Ubuntu", "only uutils"],
)
def test_each_path_is_synced_and_never_the_whole_machine(tmp_path: Path, programs: dict[str, str], call: str) -> None:
    gnu_sync = shutil.which("gnusync") or shutil.which("sync")
    if not shutil.which("strace") or (shutil.which("gnusync") and "gnusync" not in programs):
        pytest.skip(f"{NOT_RUN}this needs strace, and a machine without gnusync")
    data, trace = tmp_path / "the data", tmp_path / "trace"
    data.mkdir()
    for name, origin in programs.items():
        (tmp_path / name).symlink_to(find_uutils() if origin == "uutils" else str(gnu_sync))
    for name in ("new", PREPARED_RECORD_FILE, START_EMPTY_MARKER):
        (data / name).touch()
    script = f'{SCRIPT_FUNCTIONS}IFS=:\nrename_durably "$1/new" "$1/renamed"\nunset IFS\n{start_guard_script()}'
    environ = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "ETCD_DATA_DIR": str(data)}
    strace = ["strace", "-fy", "-o", str(trace), "-e", "trace=sync,syncfs,fsync,fdatasync"]
    subprocess.run([*strace, "sh", "-ec", script, "sh", str(data)], env=environ, check=True, timeout=60)
    calls = re.findall(r"(\w*sync\w*)\((?:\d+<(.*)>)?\)", trace.read_text())
    assert calls == [(call, str(path)) for path in (data / "new", data, data, data)]
