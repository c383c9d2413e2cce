"""What the service uses as time goes by: memory, open files, files, objects, and Prefect's database."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.support.processes import process_tree
from tests.support.soak.site import MEMBER_COUNTS, SoakSite, get_run_pid

#: Limits that only a leak exceeds.
_MAX_MEMORY_GROWTH_MIB = 150
_MAX_OPEN_FILES = 150
_MAX_DATABASE_MIB_PER_HOUR = 60
_MAX_TEMPORARY_FILES = 100
#: A file every 10 s, packed when its hour is over and its run ends; plus the files of the kept snapshots.
_MAX_STORED_FILES_PER_CLUSTER = 1200


class ProcessUsage(NamedTuple):
    """What one process uses."""

    name: str
    memory_mib: int
    open_files: int


@dataclass(frozen=True)
class Usage:
    """One measurement, with the long-lived processes by their ids, and the number of files by store."""

    time: float
    processes: dict[int, ProcessUsage]
    stored_files: dict[str, int]
    temporary_files: int
    database_mib: float

    def __str__(self) -> str:
        processes = (f"{name} {memory} MiB/{files} files" for name, memory, files in self.processes.values())
        files = f"stored files {self.stored_files}, {self.temporary_files} temporary"
        return f"{', '.join(processes)}; {files}; database {self.database_mib:.1f} MiB"


def measure_usage(site: SoakSite) -> Usage:
    """Measure while no fault lasts."""
    pids = {"server": site.prefect.server.pid} | {name: worker.pid for name, worker in site.workers.items()}
    for cluster in MEMBER_COUNTS:
        for run in site.list_recorders(cluster):
            pids[f"recorder of {cluster}"] = process_tree(get_run_pid(run))[-1]
    processes = {}
    for name, pid in pids.items():
        with suppress(OSError):  # a recorder may have ended
            pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
            memory_mib = pages * os.sysconf("SC_PAGE_SIZE") >> 20
            processes[pid] = ProcessUsage(name, memory_mib, len([*Path(f"/proc/{pid}/fd").iterdir()]))
    stored_files = {"local": _count_files(site.store_dir), "offsite": site.count_objects()}
    database_bytes = int(site.prefect.database.query("select pg_database_size('postgres')"))
    return Usage(time.time(), processes, stored_files, _count_files(site.temporary_dir), database_bytes / (1 << 20))


def _count_files(directory: Path) -> int:
    return sum(len(files) for _, _, files in os.walk(directory))


def find_leaks(usages: Sequence[Usage]) -> Iterator[str]:
    """Describe what the last measurement has too much of."""
    first, last = usages[0], usages[-1]
    for pid, process in last.processes.items():
        initial_mib = next(usage.processes[pid].memory_mib for usage in usages if pid in usage.processes)
        if process.memory_mib > initial_mib + _MAX_MEMORY_GROWTH_MIB:
            yield f"{process.name} has grown from {initial_mib} to {process.memory_mib} MiB"
        if process.open_files > _MAX_OPEN_FILES:
            yield f"{process.name} has {process.open_files} open files"
    for store, count in last.stored_files.items():
        if count > _MAX_STORED_FILES_PER_CLUSTER * len(MEMBER_COUNTS):
            yield f"{store} has {count} files"
    if last.temporary_files > _MAX_TEMPORARY_FILES:
        yield f"the workers have {last.temporary_files} temporary files"
    hours = max(1.0, (last.time - first.time) / 3600)
    if last.database_mib - first.database_mib > _MAX_DATABASE_MIB_PER_HOUR * hours:
        yield f"Prefect's database has grown from {first.database_mib:.0f} to {last.database_mib:.0f} MiB"
