"""The faults of the soak, each with what the documentation promises for it."""

import os
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from deployments.cli.commands import demo
from tests.lab.system import wait_until
from tests.support.etcd.loopback import CLI
from tests.support.prefect.worker_site import kill
from tests.support.processes import process_tree
from tests.support.soak.site import BACKUP_MINUTES, RESTORE_HOOK_SECONDS, SoakSite, get_run_pid


@dataclass(frozen=True)
class ExpectedMessage:
    """A message that has to arrive within some minutes of the fault. The end of each fault has to be told, too.

    Args:
        cause: Text that its body has.
    """

    subject: str
    cause: str
    minutes: float


@dataclass(frozen=True)
class SoakFault:
    """A fault.

    Args:
        cause: Keeps up the fault during its block; its second argument is the cluster that is judged.
        minutes: How long it lasts.
        recording: What becomes of the changes meanwhile. While it `continues`, each time can be restored; if it
            `pauses`, each revision; if it `stops`, a compaction may come first.
        message: None if the fault only has to heal.
        is_taken_over: Whether another recorder has to take over while it lasts.
        cluster: The cluster that it needs; empty for any.
        is_repaired: Whether the service has to replace a member.
        stops_heartbeat: Whether no check may call the heartbeat at its end.
    """

    name: str
    cause: Callable[[SoakSite, str], AbstractContextManager[None]]
    minutes: float
    recording: Literal["continues", "pauses", "stops"]
    message: ExpectedMessage | None = None
    is_taken_over: bool = False
    cluster: str = ""
    is_repaired: bool = False
    stops_heartbeat: bool = False


def _signal_all(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


@contextmanager
def _freeze(pids: list[int]) -> Iterator[None]:
    _signal_all(pids, signal.SIGSTOP)
    try:
        yield
    finally:
        _signal_all(pids, signal.SIGCONT)


@contextmanager
def _fill_disk(directory: Path) -> Iterator[None]:
    filler = directory / "filler"
    with suppress(OSError), filler.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    try:
        yield
    finally:
        filler.unlink()


def _find_recording_worker(site: SoakSite, cluster: str) -> str:
    recorder_pids = {get_run_pid(run) for run in site.list_recorders(cluster)}
    return next(name for name, worker in site.workers.items() if recorder_pids & {*process_tree(worker.pid)})


def _list_member_pids(site: SoakSite, cluster: str, member: str = "") -> list[int]:
    programs = demo.find_processes_under(site.prefect.directory / "hosts" / cluster / member)
    return [pid for pid, program in programs.items() if program == "etcd"]


@contextmanager
def _kill_worker(site: SoakSite, cluster: str) -> Iterator[None]:
    name = _find_recording_worker(site, cluster)
    kill(site.workers[name])
    yield
    site.start_worker(name)


@contextmanager
def _kill_all_workers(site: SoakSite, _cluster: str) -> Iterator[None]:
    for worker in site.workers.values():
        kill(worker)
    yield
    for name in site.workers:
        site.start_worker(name)


def _freeze_worker(site: SoakSite, cluster: str) -> AbstractContextManager[None]:
    return _freeze(process_tree(site.workers[_find_recording_worker(site, cluster)].pid))


@contextmanager
def _cancel_recorder(site: SoakSite, cluster: str) -> Iterator[None]:
    for run in site.list_recorders(cluster):
        site.prefect.request(f"/flow_runs/{run['id']}/set_state", {"state": {"type": "CANCELLING"}})
        process = Path(f"/proc/{get_run_pid(run)}")
    wait_until("its process has ended", lambda: not process.exists(), 120)
    yield


@contextmanager
def _fill_temporary_disk(site: SoakSite, cluster: str) -> Iterator[None]:
    """The recorder is killed, too, so that its successor can't start."""
    with _fill_disk(site.temporary_dir):
        for run in site.list_recorders(cluster):
            _signal_all(process_tree(get_run_pid(run)), signal.SIGKILL)
        yield


@contextmanager
def _kill_server(site: SoakSite, _cluster: str) -> Iterator[None]:
    site.prefect.server.kill()
    yield
    site.prefect.server.start()
    site.prefect.server.wait_ready()


def _freeze_database(site: SoakSite, _cluster: str) -> AbstractContextManager[None]:
    return _freeze(process_tree(site.prefect.database.pid))


@contextmanager
def _break_s3(site: SoakSite, _cluster: str) -> Iterator[None]:
    site.s3.add(status=403, code="AccessDenied")
    yield
    site.s3.clear()


def _fill_store(site: SoakSite, _cluster: str) -> AbstractContextManager[None]:
    return _fill_disk(site.store_dir)


@contextmanager
def _kill_members(site: SoakSite, cluster: str) -> Iterator[None]:
    """Their service starts them again."""
    _signal_all(_list_member_pids(site, cluster), signal.SIGKILL)
    yield


def _freeze_members(site: SoakSite, cluster: str) -> AbstractContextManager[None]:
    return _freeze(_list_member_pids(site, cluster))


def _freeze_one_member(site: SoakSite, cluster: str) -> AbstractContextManager[None]:
    return _freeze(_list_member_pids(site, cluster, "etcd-03"))


@contextmanager
def _empty_member(site: SoakSite, cluster: str) -> Iterator[None]:
    """Always the same one: the service replaces no second member within a day."""
    pids = _list_member_pids(site, cluster, "etcd-02")
    _signal_all(pids, signal.SIGSTOP)
    for wal in list((site.prefect.directory / "hosts" / cluster / "etcd-02").rglob("member/wal")):
        shutil.rmtree(wal.parent)
    _signal_all(pids, signal.SIGKILL)
    yield


@contextmanager
def _misspell_cluster_file(site: SoakSite, cluster: str) -> Iterator[None]:
    file = site.cluster_file(cluster)
    valid_text = file.read_text()
    file.write_text(f"{valid_text}typo: 1\n")
    yield
    file.write_text(valid_text)


@contextmanager
def _restore(site: SoakSite, cluster: str) -> Iterator[None]:
    """The restored cluster compacts while the restore still has its lock, and has not yet taken its backup."""
    writer = site.writers[cluster]
    previous_id = writer.cluster_id
    with ThreadPoolExecutor(1) as pool:
        words = ("disaster-restore", cluster, "--snapshot", "latest", "--confirm", cluster)
        restore = pool.submit(site.prefect.run, *CLI, *words)
        wait_until("the restored cluster serves", lambda: writer.cluster_id != previous_id or restore.done(), 240)
        time.sleep(RESTORE_HOOK_SECONDS)
        writer.compact_everything()
        restore.result()
    yield


#: Two scheduled backups fall into this time, so that a repeated message shows.
_TWO_BACKUPS = 2 * BACKUP_MINUTES + 0.5

FAULTS = (
    SoakFault("the recorder's worker is killed", _kill_worker, 0, "pauses", is_taken_over=True),
    SoakFault("the recorder's worker is frozen", _freeze_worker, 6, "pauses", is_taken_over=True),
    SoakFault("the recorder is cancelled", _cancel_recorder, 0, "pauses"),
    SoakFault(
        "all workers are down",
        _kill_all_workers,
        7,
        "stops",
        ExpectedMessage("No worker of etcd-flows is running", "start the service", 5),
        stops_heartbeat=True,
    ),
    SoakFault(
        "the workers' temporary disk is full",
        _fill_temporary_disk,
        _TWO_BACKUPS,
        "stops",
        ExpectedMessage("A run of etcd-flows crashed", "temporary directory", BACKUP_MINUTES),
    ),
    SoakFault("Prefect's server is killed", _kill_server, 2, "continues"),
    SoakFault("Prefect's database is frozen", _freeze_database, 1, "continues"),
    SoakFault(
        "S3 refuses all requests",
        _break_s3,
        _TWO_BACKUPS,
        "continues",
        ExpectedMessage("An etcd backup failed", "offsite", BACKUP_MINUTES),
        stops_heartbeat=True,
    ),
    SoakFault(
        "the disk of the local store is full",
        _fill_store,
        _TWO_BACKUPS,
        "continues",
        ExpectedMessage("An etcd backup failed", "local", BACKUP_MINUTES),
        stops_heartbeat=True,
    ),
    SoakFault("the members are killed", _kill_members, 0.5, "pauses"),
    SoakFault(
        "the members are frozen",
        _freeze_members,
        _TWO_BACKUPS,
        "pauses",
        ExpectedMessage("An etcd cluster is unhealthy", "etcd-01", 5),
    ),
    SoakFault(
        "one member is frozen",
        _freeze_one_member,
        4,
        "pauses",
        ExpectedMessage("An etcd cluster is unhealthy", "etcd-03", 5),
        cluster="north",
    ),
    SoakFault(
        "one member is emptied",
        _empty_member,
        0,
        "pauses",
        ExpectedMessage("An etcd cluster is unhealthy", "The service has started this repair", 5),
        cluster="north",
        is_repaired=True,
    ),
    SoakFault(
        "the cluster file has a typo",
        _misspell_cluster_file,
        _TWO_BACKUPS,
        "continues",
        ExpectedMessage("An etcd cluster is unhealthy", "typo", BACKUP_MINUTES),
    ),
    SoakFault("the cluster is restored", _restore, 0.5, "continues"),
)
