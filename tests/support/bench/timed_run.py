"""The command line, logging the time of each progress event: ``timed_run FILE VERB CLUSTER...``

FILE gets one JSON object per line: seconds since the process started, CPU seconds and peak memory so far, kind and text
of the event. Additional ``clock`` events mark the imports and the end of the process.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import NoReturn

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress

_TICKS = os.sysconf("SC_CLK_TCK")


def process_age() -> float:
    """Return the seconds since this process was started, accurate to a hundredth."""
    start_ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19]) / _TICKS
    return time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks


def peak_memory_mib() -> float:
    """Return this program's peak memory. getrusage(2) would include that of the process before exec(2)."""
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def main() -> None:
    """Run the command line with everything but the first argument."""
    out = Path(sys.argv.pop(1)).open("w", buffering=1)  # noqa: SIM115 - until the process ends

    def note(kind: str, text: str) -> None:
        usage = {"at": process_age(), "cpu": time.process_time(), "memory_mib": peak_memory_mib()}
        print(json.dumps(usage | {"kind": kind, "text": text}), file=out)

    def watched(name: str) -> object:
        note("clock", "import")
        flow = import_flow(name)
        note("clock", "imported")
        return flow

    def note_end(code: object = 0, /) -> NoReturn:
        note("clock", "result")
        raise SystemExit(code)

    def listen(event: ProgressEvent) -> None:
        note(event.kind, str(event.text))

    from deployments.cli import flow_runner
    from deployments.cli import main as cli

    import_flow = flow_runner.import_flow
    setattr(flow_runner, "import_flow", watched)  # noqa: B010 - mypy refuses an assignment
    sys.exit = note_end  # click's last call; the program then ends without Python's exit handlers
    with subscribe_to_progress(listen):
        cli.run_cli()


if __name__ == "__main__":
    main()
