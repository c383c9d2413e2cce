"""The command line, checking after each step that a power cut would lose nothing on the step's host.

``sync_check_run LAB_DIRECTORY REPORT VERB ...``: the file REPORT gets a line for each step, with ``HOST/STEP`` and the
paths that were not synced. The hosts need real power cuts.
"""

import re
import sys
from functools import partial
from pathlib import Path

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tests.lab.machine import LabContext, Machine

#: Paths that may be lost, or come back.
_DISPENSABLE_PATHS = re.compile(
    "|".join(
        (
            r"^/(tmp|var/tmp|var/log|var/lib/systemd|var/lib/private)(/|$)",  # of the operating system
            r"^/var/lib/etcd-flows(/lock(\.run)?)?$",  # the lock ends with the power
            r"/\.\d+\.part(/|$)",  # the copy of a snapshot, which the next run verifies or removes
        )
    )
)


def _is_written_by_etcd(host: Machine, path: str) -> bool:
    """Return whether a path is in data that etcd has started on. Until then, it is for the flow to sync it."""
    match = re.match("/(.*)/(member|data)/(snap|wal)", path)
    return match is not None and not (host.root / match[1] / "prepared.json").exists()


def _list_paths_to_sync(host: Machine) -> list[str]:
    paths = [path for path in host.list_unsynced_paths() if not _DISPENSABLE_PATHS.search(path)]
    return [path for path in paths if not _is_written_by_etcd(host, path)]


def _check_step(lab_directory: Path, report: Path, event: ProgressEvent) -> None:
    if event.kind != "done" or not event.step or not event.host:
        return
    # Only the directory is needed to look at the disks of a host.
    context = LabContext(lab_directory.name, lab_directory, "", Path(), lambda: None)
    host = Machine(context, int(event.host.removeprefix("etcd-")))
    paths = _list_paths_to_sync(host)
    if paths:  # a unit that is starting may be between a change and its sync
        paths = sorted({*paths} & {*_list_paths_to_sync(host)})
    with report.open("a") as file:
        file.write(" ".join([f"{event.host}/{event.step}", *paths]) + "\n")


def main() -> None:
    """Run the command line with everything but the first two arguments."""
    lab_directory, report = Path(sys.argv.pop(1)), Path(sys.argv.pop(1))

    from deployments.cli import main as cli
    from deployments.cli.library_output import silence_libraries

    with subscribe_to_progress(partial(_check_step, lab_directory, report)):
        silence_libraries()
        cli.main(prog_name="etcd-flows")


if __name__ == "__main__":
    main()
