"""The product's command line, killed with SIGKILL at one event: ``killed_run KIND/HOST/STEP VERB CLUSTER...``

Kill points are events of the plan's own steps, so they need no sleeps: ``start/etcd-01/pki`` is just before that step
touches the host, ``done/etcd-01/pki`` just after. HOST may be ``*``. A number N means the N-th such event or start of a
phase.
"""

import itertools
import os
import signal
import sys
from collections.abc import Callable

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress


def build_point_matcher(point: str) -> Callable[[ProgressEvent], bool]:
    """Return a function that has to get each event of a run, and says whether it is at this point."""
    event_numbers = itertools.count(1)

    def is_at_point(event: ProgressEvent) -> bool:
        names = [f"{event.kind}/{event.host}/{event.step}", f"{event.kind}/*/{event.step}"]
        if event.kind in ("phase", "start", "done"):
            names.append(str(next(event_numbers)))
        return point in names

    return is_at_point


def main() -> None:
    """Run the command line with everything but the first argument."""
    is_at_point = build_point_matcher(sys.argv.pop(1))

    def kill(event: ProgressEvent) -> None:
        if is_at_point(event):
            os.kill(os.getpid(), signal.SIGKILL)

    from deployments.cli import main as cli
    from deployments.cli.library_output import silence_libraries

    silence_libraries()
    with subscribe_to_progress(kill):
        cli.main(prog_name="etcd-flows")


if __name__ == "__main__":
    main()
