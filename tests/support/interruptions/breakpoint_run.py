"""The command line, pausing at points of its plan: ``breakpoint_run DIRECTORY POINT,POINT VERB ...``

A point is ``[PHASE|]KIND/HOST/STEP``. HOST may be ``*``, the first host that gets there. PHASE is the start of a
phase's name, for a step that occurs in several. KIND is

* ``start`` or ``done``: just before or just after the step,
* ``in``: a command of the step is running on the host, and has received half of its input.

A point that is listed twice applies to the first and to the second arrival.

At point number N, ``HOST/STEP`` is written to the file ``N.reached`` in the directory, and that host's thread waits for
``N.go``; other hosts continue. :mod:`tests.support.interruptions.injection` injects a fault in between.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.machines.ssh import scripts


class Breakpoints:
    """Tracks the current step of each thread, and pauses it at the points."""

    def __init__(self, points: list[str], directory: Path) -> None:
        self._waiting = dict(enumerate(points))
        self._directory = directory
        self._lock = threading.Lock()
        self._thread_state = threading.local()
        self._phase = ""

    def listen(self, event: ProgressEvent) -> None:
        """Track the run's steps by its events."""
        if event.kind == "phase":
            self._phase = str(event.text)
        if event.step is not None:
            step = f"{event.host}/{event.step}"
            self._thread_state.step = step if event.kind == "start" else None
            self.pause_at(event.kind, step)

    def wrap_payload(self, payload: Callable[..., Iterator[bytes]]) -> Callable[..., Iterator[bytes]]:
        """Wrap the function that builds a script's input, so that it can pause halfway."""

        def stopping(*args: Any) -> Iterator[bytes]:
            # Called in the step's thread, but iterated in a thread of the connection.
            step, pieces = getattr(self._thread_state, "step", None), payload(*args)
            return pieces if step is None else self._halves(list(pieces), step)

        return stopping

    def _halves(self, pieces: list[bytes], step: str) -> Iterator[bytes]:
        half = max(1, len(pieces) // 2)
        yield from pieces[:half]
        self.pause_at("in", step)
        yield from pieces[half:]

    def pause_at(self, kind: str, step: str) -> None:
        """Pause until the test releases the thread, if this is one of the points."""
        with self._lock:
            number = next((n for n, point in self._waiting.items() if self._matches(point, kind, step)), None)
            if number is None:
                return
            del self._waiting[number]
        draft = self._directory / f"{number}.draft"
        draft.write_text(step)
        draft.rename(self._directory / f"{number}.reached")
        while not (self._directory / f"{number}.go").exists():
            time.sleep(0.01)

    def _matches(self, point: str, kind: str, step: str) -> bool:
        phase, _, place = point.rpartition("|")
        host, _, name = step.partition("/")
        return self._phase.startswith(phase) and place in (f"{kind}/{step}", f"{kind}/*/{name}") and bool(host)


def main() -> None:
    """Run the command line with everything but the first two arguments."""
    directory, points = Path(sys.argv.pop(1)), sys.argv.pop(1).split(",")
    stops = Breakpoints(points, directory)
    scripts.build_script_stdin = stops.wrap_payload(scripts.build_script_stdin)

    from deployments.cli import main as cli
    from deployments.cli.library_output import silence_libraries

    with subscribe_to_progress(stops.listen):
        silence_libraries()
        cli.main(prog_name="etcd-flows")


if __name__ == "__main__":
    main()
