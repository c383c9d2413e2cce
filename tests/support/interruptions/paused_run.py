"""The command line, pausing at one progress event: ``paused_run EVENT FLAG VERB ...``

EVENT is a point as in :mod:`tests.support.interruptions.killed_run`, or the start of an event's text. At
that event the file ``FLAG.paused`` is created, and the run continues when the file FLAG exists. Other threads continue
until their next event.
"""

import sys
import time
from pathlib import Path

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tests.support.interruptions.killed_run import build_point_matcher


def main() -> None:
    """Run the command line with everything but the first two arguments."""
    point, flag = sys.argv.pop(1), Path(sys.argv.pop(1))
    paused_file = flag.with_name(f"{flag.name}.paused")
    is_at_point = build_point_matcher(point)

    def pause(event: ProgressEvent) -> None:
        has_text = not point.isdigit() and str(event.text).startswith(point)
        if not (is_at_point(event) or has_text) or paused_file.exists():
            return
        paused_file.touch()
        while not flag.exists():
            time.sleep(0.01)

    from deployments.cli import main as cli
    from deployments.cli.library_output import silence_libraries

    silence_libraries()
    with subscribe_to_progress(pause):
        cli.main(prog_name="etcd-flows")


if __name__ == "__main__":
    main()
