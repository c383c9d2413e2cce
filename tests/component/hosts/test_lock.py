"""The lock with real processes, on "hosts" that are directories of this machine, or an sshd on loopback."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tasks.base.config.cluster import Host
from tasks.errors import CommandFailed, LockHeld, LockLost
from tasks.machines.hosts import lock
from tasks.machines.hosts.lock import ClusterLock, acquire_cluster_lock, new_lock_owner, read_lock_owners
from tasks.machines.ssh.shell import Shell, close_all_connections
from tests.lab.system import wait_until
from tests.support.ssh.sshd import Sshd, local_host, local_hosts, make_host

pytestmark = pytest.mark.component

#: Takes the lock and reports that; then runs each line of its input as a command on the first host.
RUN = """
import sys
from pathlib import Path
from tasks.errors import EtcdFlowsError
from tasks.machines.hosts import lock
from tasks.machines.ssh.shell import Shell
from tests.support.ssh.sshd import local_hosts
lock.LOCK_LEASE_SECONDS = float(sys.argv[2])
lock.LOCK_HEARTBEAT_SECONDS = lock.LOCK_LEASE_SECONDS / 8
hosts = local_hosts(Path(sys.argv[1]))
owner = lock.new_lock_owner("run-of-ada", "a-flow", "prod-a", "https://prefect/runs/7")
held, _ = lock.acquire_cluster_lock(hosts, owner)
print("held", flush=True)
for line in sys.stdin:
    try:
        Shell(hosts[0], held.guard(hosts[0])).run(line)
        print("done", flush=True)
    except EtcdFlowsError as error:
        print(type(error).__name__, flush=True)
held.release()
"""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    yield local_hosts(tmp_path)
    close_all_connections()


class OtherRun(subprocess.Popen[str]):
    """Another run that holds the lock, in its own process."""

    def __init__(self, directory: Path, lease: float = lock.LOCK_LEASE_SECONDS) -> None:
        super().__init__(
            [sys.executable, "-c", RUN, str(directory), str(lease)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
        )
        assert self.read_reply() == "held"

    def run_command(self, command: str) -> None:
        assert self.stdin
        self.stdin.write(f"{command}\n")
        self.stdin.flush()

    def read_reply(self) -> str:
        assert self.stdout
        return self.stdout.readline().strip()


@pytest.fixture
def start_other_run(tmp_path: Path) -> Iterator[Callable[..., OtherRun]]:
    runs = list[OtherRun]()

    def start(lease: float = lock.LOCK_LEASE_SECONDS) -> OtherRun:
        runs.append(OtherRun(tmp_path, lease))
        return runs[-1]

    yield start
    for run in runs:
        run.kill()
        run.communicate()


def acquire_lock(hosts: list[Host], run: str = "run-1", flow: str = "a-flow") -> ClusterLock:
    return acquire_cluster_lock(hosts, new_lock_owner(run, flow, "prod-a"))[0]


def wait_for(path: Path) -> None:
    until = time.monotonic() + 20
    while not path.exists():
        assert time.monotonic() < until, path
        time.sleep(0.01)


def test_a_released_lock_leaves_no_files(hosts: list[Host]) -> None:
    record = Path(hosts[0].paths.record_dir)
    record.mkdir(parents=True)
    (record / "release.json").touch()
    held_lock, outputs = acquire_cluster_lock(
        hosts, new_lock_owner("run-1", "a-flow", "prod-a"), then={"h2": "echo seen"}
    )
    assert [outputs[host.name].text for host in hosts] == ["", "seen", ""]
    assert all((Path(host.paths.record_dir) / "lock").stat().st_mode & 0o777 == 0o600 for host in hosts)
    held_lock.release()
    assert [path.name for path in record.iterdir()] == ["release.json"]
    assert not any(Path(host.paths.record_dir).exists() for host in hosts[1:])


def test_a_second_run_is_refused_with_the_owner_until_that_is_killed(
    hosts: list[Host], start_other_run: Callable[..., OtherRun]
) -> None:
    run = start_other_run()
    with pytest.raises(LockHeld, match=rf"a-flow of .*@.* \(pid {run.pid}, run run-of-ada\).*https://prefect/runs/7"):
        acquire_lock(hosts)
    assert {owner.run for owner in read_lock_owners(hosts)[0].values() if owner} == {"run-of-ada"}
    run.kill()
    started = time.monotonic()
    held_lock = acquire_lock(hosts)
    assert time.monotonic() - started < 30
    held_lock.release()
    assert read_lock_owners(hosts)[0] == dict.fromkeys(["h1", "h2", "h3"])


def test_the_last_command_of_a_killed_run_is_waited_for(
    hosts: list[Host], tmp_path: Path, start_other_run: Callable[..., OtherRun]
) -> None:
    run = start_other_run()
    run.run_command(f"touch {tmp_path}/began; sleep 2; touch {tmp_path}/ended")
    wait_for(tmp_path / "began")
    run.kill()
    held_lock = acquire_lock(hosts)
    assert (tmp_path / "ended").exists()
    held_lock.release()


def test_a_command_that_does_not_end_keeps_others_out(
    hosts: list[Host], tmp_path: Path, start_other_run: Callable[..., OtherRun], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        lock,
        "_WRITE_RUN_ID_SCRIPT",
        lock._WRITE_RUN_ID_SCRIPT.replace(f"-w {lock.EARLIER_COMMAND_WAIT_SECONDS}", "-w 1"),
    )
    run = start_other_run()
    run.run_command(f"touch {tmp_path}/began; sleep 6; touch {tmp_path}/ended")
    wait_for(tmp_path / "began")
    run.kill()
    with pytest.raises(LockHeld, match="a command of an earlier run") as excinfo:
        acquire_lock(hosts)
    assert excinfo.value.host == "h1"
    wait_for(tmp_path / "ended")
    acquire_lock(hosts).release()


def test_background_processes_of_a_command_do_not_keep_the_lock(hosts: list[Host]) -> None:
    held_lock = acquire_lock(hosts)
    pid = Shell(hosts[0], held_lock.guard(hosts[0])).run("sleep 60 >/dev/null 2>&1 & echo $!").text
    held_lock.release()
    started = time.monotonic()
    acquire_lock(hosts).release()
    assert time.monotonic() - started < 30
    os.kill(int(pid), signal.SIGKILL)


@pytest.mark.parametrize("taken_over", [True, False])
def test_a_run_that_was_suspended_changes_nothing_more(
    hosts: list[Host], tmp_path: Path, start_other_run: Callable[..., OtherRun], taken_over: bool
) -> None:
    """Clients may have written for hours since it stored the members' data."""
    run = start_other_run(lease=6.0)
    run.send_signal(signal.SIGSTOP)
    run.run_command(f"touch {tmp_path}/changed")
    with pytest.raises(LockHeld):
        acquire_lock(hosts)
    wait_until("the lease has expired on all hosts", lambda: not any(read_lock_owners(hosts)[0].values()), 60)
    held_lock = acquire_lock(hosts) if taken_over else None
    run.send_signal(signal.SIGCONT)
    assert run.read_reply() == "LockLost"
    if held_lock:
        assert Shell(hosts[0], held_lock.guard(hosts[0])).run("echo works").text == "works"
        held_lock.release()
    assert not (tmp_path / "changed").exists()


@pytest.mark.extended  # it waits for leases to end, as other tests here do
def test_a_command_that_was_sent_before_its_run_was_suspended_is_refused(hosts: list[Host], tmp_path: Path) -> None:
    """It may arrive hours later."""
    held_lock = acquire_lock(hosts)
    guarded_script = held_lock.guard(hosts[0]).wrap(f"touch {tmp_path}/changed")
    for file in Path(hosts[0].paths.record_dir).glob("lock.run"):
        file.write_text("-" + file.read_text()[1:])
    output = Shell(hosts[0]).run(guarded_script, check=False)
    assert not (tmp_path / "changed").exists()
    with pytest.raises(LockLost):
        held_lock.guard(hosts[0]).check_output(output)
    held_lock.release()


def test_threads_that_are_left_over_change_nothing_after_the_release(hosts: list[Host], tmp_path: Path) -> None:
    held_lock = acquire_lock(hosts)
    guarded_script = held_lock.guard(hosts[0]).wrap(f"touch {tmp_path}/changed")
    held_lock.release()
    with pytest.raises(LockLost):
        Shell(hosts[0], held_lock.guard(hosts[0])).run("true")
    Shell(hosts[0]).run(guarded_script, check=False)
    assert not (tmp_path / "changed").exists()


def test_a_run_waits_for_a_backup(hosts: list[Host], monkeypatch: pytest.MonkeyPatch) -> None:
    """Backups and restores start at full hours. A refused restore has to be planned and approved once more."""
    messages: list[str] = []
    backup = acquire_lock(hosts, "run-1", "snapshot-backup")
    with pytest.raises(LockHeld, match="snapshot-backup"):
        acquire_lock(hosts, "run-2", "snapshot-backup")
    monkeypatch.setattr(lock, "BACKUP_LOCK_WAIT_SECONDS", 0.5)
    with pytest.raises(LockHeld, match="snapshot-backup"):
        acquire_lock(hosts)
    monkeypatch.setattr(lock, "BACKUP_LOCK_WAIT_SECONDS", 60.0)
    threading.Timer(3.0, backup.release).start()
    held_lock, _ = acquire_cluster_lock(hosts, new_lock_owner("run-3", "a-flow", "prod-a"), on_waiting=messages.append)
    assert messages == ["waiting until snapshot-backup releases the cluster's lock"]
    held_lock.release()


@pytest.mark.parametrize("same_hosts", [True, False])
def test_exactly_one_of_simultaneous_runs_gets_the_lock(hosts: list[Host], same_hosts: bool) -> None:
    """Also if they lock different hosts, because some hosts were unreachable for some runs."""
    host_lists = [hosts, hosts[::-1], hosts[1:], hosts[:2], hosts[::2]]
    for count in (2, 20):
        start = threading.Barrier(count)

        def run(number: int, start: threading.Barrier = start) -> ClusterLock | None:
            start.wait()
            try:
                return acquire_lock(hosts if same_hosts else host_lists[number % 5], f"run-{number}")
            except LockHeld:
                return None

        with ThreadPoolExecutor(count) as pool:
            winners = [held_lock for held_lock in pool.map(run, range(count)) if held_lock]
        assert len(winners) == 1
        winners[0].release()


def test_no_host_stays_locked_if_one_cannot_be_locked(hosts: list[Host]) -> None:
    record = Path(hosts[1].paths.record_dir)
    record.parent.mkdir(parents=True)
    record.write_text("in the way")
    with pytest.raises(CommandFailed, match="the lock could not be taken") as excinfo:
        acquire_lock(hosts)
    assert excinfo.value.host == "h2"
    assert "--dead h2" in str(excinfo.value)
    assert not any(Path(host.paths.record_dir).exists() for host in hosts[::2])


@pytest.fixture
def sshd(tmp_path: Path) -> Iterator[Sshd]:
    server = Sshd(tmp_path / "sshd").start()
    server.write_known_hosts()
    yield server
    close_all_connections()
    server.stop()


@pytest.mark.parametrize("outage", ["restarted", "cut off"])
def test_the_lock_survives_a_short_outage_of_a_host(
    sshd: Sshd, hosts: list[Host], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, outage: str
) -> None:
    """The run continues as soon as the host is back, unless another run has locked it meanwhile."""
    monkeypatch.setattr(lock, "LOCK_LEASE_SECONDS", 4.0)
    monkeypatch.setattr(lock, "LOCK_HEARTBEAT_SECONDS", 0.25)
    remote_host = make_host(sshd.host().ssh, "away", str(tmp_path / "away"))
    direct = local_host(remote_host.paths.prefix, "away")
    held_lock = acquire_lock([remote_host, hosts[0]])
    for last in (False, True):
        if outage == "cut off":
            sshd.kill_sessions(signal.SIGSTOP)
            wait_until("the lease has expired", lambda: not read_lock_owners([direct])[0]["away"], 60)
        sshd.stop()
        assert read_lock_owners([hosts[0]])[0]["h1"]
        if last:
            Path(remote_host.paths.record_dir, "lock.run").write_text(f"{'0' * 32}\n")
        sshd.start()
        if last:
            with pytest.raises(LockLost):
                Shell(remote_host, held_lock.guard(remote_host)).run("true")
        else:
            assert Shell(remote_host, held_lock.guard(remote_host)).run("echo goes on").text == "goes on"
    held_lock.release()
