"""Shell functions of the restore's scripts, run by sh."""

import os
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from tasks.base.config.cluster import Host
from tasks.data.snapshots.database import MemberFiles
from tasks.data.snapshots.database.excerpt import DatabasePatch
from tasks.data.snapshots.database.member_files import PaddedFile
from tasks.machines.hosts.kinds.kill_timer import SAFE_TO_KILL_SCRIPT
from tasks.machines.install.actions import member_wait_script, run_member_wait_script
from tasks.machines.install.data_dirs import base_data_dir_script
from tasks.machines.install.liveness import liveness_script
from tasks.machines.ssh.scripts import SCRIPT_FUNCTIONS, shell_assignments
from tasks.operations.maintenance.defragment import DefragmentAtStart
from tasks.operations.restore.model import RestoredData
from tasks.operations.restore.unpack import _CHECK_FREE_SPACE_SCRIPT, pushed_snapshot_path, unpack_snapshot_script
from tests.lab.system import wait_until
from tests.support.config import etcd_specs as specs
from tests.support.restore.sources import make_restored_data

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("version", "killable"),
    [
        ("3.4.30", False),
        ("3.5.0", False),
        ("3.5.2", False),
        ("3.5.0-rc.1", False),
        ("3.5.3", True),
        ("3.5.21", True),
        ("3.6.16", True),
        ("", False),
    ],
)
def test_only_versions_that_survive_a_kill_may_be_killed(version: str, killable: bool) -> None:
    """A kill can corrupt the data of 3.5.0 to 3.5.2; a program that reports no version is not killed either."""
    version_output = f"etcd Version: {version}\nGit SHA: 0123abc\nGo Version: go1.24" if version else ""
    result = subprocess.run(["sh", "-euc", f'{SAFE_TO_KILL_SCRIPT}\nkillable "$1"', "sh", version_output], check=False)
    assert (result.returncode == 0) is killable


FILES = MemberFiles(DatabasePatch(10, b"new", b"META"), (PaddedFile("member/wal/0.wal", b"log", 5),))


def start_unpacking(host: Host, data: RestoredData) -> subprocess.Popen[bytes]:
    script = SCRIPT_FUNCTIONS + unpack_snapshot_script(host, data, FILES)
    return subprocess.Popen(["sh", "-euc", script], stdin=subprocess.PIPE)


@pytest.mark.parametrize(("late_input", "late_code"), [(b"lognewMETA", 0), (b"lognewME", 74)], ids=["all", "cut off"])
def test_a_snapshot_is_unpacked_again_while_the_first_attempt_is_still_running(
    tmp_path: Path, late_input: bytes, late_code: int
) -> None:
    """The SSH connection was lost, and the step was repeated."""
    host = specs.make_host(paths=specs.make_paths(str(tmp_path)))
    data = make_restored_data(specs.make_cluster(host))
    new, snapshot = Path(data.data_dir(host)), Path(pushed_snapshot_path(host, data))
    snapshot.parent.mkdir(parents=True)
    snapshot.write_bytes(b"meta,data,checksum")
    with start_unpacking(host, data) as first:
        wait_until("it reads its input", lambda: any(snapshot.parent.glob("*/member/wal/0.wal")), 30)
        with start_unpacking(host, data) as second:
            second.communicate(b"lognewMETA")
        first.communicate(late_input)
    assert (first.returncode, second.returncode) == (late_code, 0)
    contents = {path.name: path.read_bytes() for path in new.rglob("*") if path.is_file()}
    assert contents == {"0.wal": b"log\0\0", "db": b"META,data,new"}
    assert list(new.parent.iterdir()) == [new]


def run(script: str, programs: Path) -> subprocess.CompletedProcess[str]:
    """Run a script that finds programs of ours first."""
    path = f"{programs}:{os.environ['PATH']}"
    return subprocess.run(
        ["sh", "-euc", SCRIPT_FUNCTIONS + script], env={"PATH": path}, capture_output=True, text=True, check=False
    )


def put_program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


_LOAD = "import sys\nwhile True: open(sys.argv[1], 'wb').write(bytes(1 << 20))"


@pytest.mark.parametrize(
    ("program", "code"), [([sys.executable, "-c", _LOAD, "data"], 73), (["sleep", "60"], 72)], ids=["loads", "waits"]
)
def test_only_a_member_that_loads_its_data_gets_more_time(tmp_path: Path, program: list[str], code: int) -> None:
    with subprocess.Popen(program, cwd=tmp_path) as member:
        put_program(tmp_path / "systemctl", f"echo ActiveState=activating\necho MainPID={member.pid}\necho NRestarts=0")
        try:
            assert run(member_wait_script(specs.make_host(), 2, "false"), tmp_path).returncode == code
        finally:
            member.kill()


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_a_member_is_up_once_it_listens_itself(tmp_path: Path, address: str) -> None:
    """If another program has its metrics port, etcd fails, and is started again every few seconds."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with (
        socket.create_server((address, 0), family=family) as listener,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as idle_process,
    ):
        host = specs.make_host(listen_address=address, metrics_port=listener.getsockname()[1])
        for pid, code in ((os.getpid(), 0), (idle_process.pid, 72), (0, 72)):
            put_program(tmp_path / "systemctl", f"echo ActiveState=active\necho MainPID={pid}\necho NRestarts=0")
            assert run(liveness_script(host, 1), tmp_path).returncode == code


def test_a_member_that_loads_its_data_is_waited_for() -> None:
    shell = Mock()
    shell.run.side_effect = [Mock(code=73), Mock(code=73), Mock(code=0)]
    assert run_member_wait_script(shell, "", 1).code == 0


@pytest.mark.parametrize("fails", ["stop", "start", "nothing"])
def test_no_later_start_defragments(tmp_path: Path, fails: str) -> None:
    """etcd would fail at each of them if the disk has no space for a second copy."""
    log, host, shell = tmp_path / "log", specs.make_host(), Mock()
    fail = f'case " $* " in *" {fails} "*) exit 1 ;; esac'
    put_program(tmp_path / "systemctl", f'echo "$*" >>{log}\n{fail}\n[ "$1" != show ] || echo MainPID=$(wc -l <{log})')
    DefragmentAtStart("X").apply(shell, host, Mock())
    run(shell.run.call_args.args[0], tmp_path)
    assert "set-environment X=1" in log.read_text()
    assert log.read_text().splitlines()[-1] == "unset-environment X"


def test_space_that_an_interrupted_restore_has_taken_counts_as_free(tmp_path: Path) -> None:
    """Its own copy is continued; files of other restores that were interrupted are removed."""
    host = specs.make_host(paths=specs.make_paths(str(tmp_path)), service="supervisor")
    data, base = make_restored_data(specs.make_cluster(host)), Path(host.paths.data_dir)
    put_program(tmp_path / "df", "echo 1000000")
    pushed_snapshot = Path(pushed_snapshot_path(host, data))
    other = base / ".20200101000000.part/snapshot.db"
    for path in (pushed_snapshot, other, base / "20200101000000"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bytes(1 << 20))
    for needed, is_enough in ((2_000_000, True), (2_500_000, False)):
        values = shell_assignments(needed=str(needed), file=str(pushed_snapshot), new=data.data_dir(host))
        assert (
            run(base_data_dir_script(host, "") + values + _CHECK_FREE_SPACE_SCRIPT, tmp_path).returncode == 0
        ) is is_enough
    assert sorted(base.iterdir()) == [pushed_snapshot.parent, base / "20200101000000"]
