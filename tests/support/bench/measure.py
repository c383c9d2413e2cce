"""Measuring and formatting wall-clock and CPU seconds.

On a busy machine, only the CPU seconds are comparable.
"""

import json
import os
import resource
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from tests.lab.hosts import LabHost
from tests.lab.system import processes_in

#: The results page, set by `make bench`. Without it, benchmarks only run once with tiny data.
PAGE = Path(os.environ["BENCH_PAGE"]) if os.environ.get("BENCH_PAGE") else None
MEASURING = PAGE is not None
#: Number of runs of each method. The methods alternate, so that other load on the machine affects all equally.
RUNS = int(os.environ.get("BENCH_RUNS", "3" if MEASURING else "1"))
#: Size of the data.
MIB = int(os.environ.get("BENCH_MIB", "1024" if MEASURING else "1"))


@dataclass(frozen=True)
class Timing:
    """The duration of one measurement.

    Args:
        wall: Wall-clock seconds.
        cpu: CPU seconds of the processes that were started here.
        hosts: CPU seconds on all hosts together.
    """

    wall: float
    cpu: float
    hosts: float = 0.0


class Meter:
    """Measures the time of child processes, and the CPU time of some hosts."""

    def __init__(self, hosts: list[LabHost]) -> None:
        self._hosts = hosts

    def measure(self, work: Callable[[], object]) -> Timing:
        """Call ``work``, and return its timing."""
        before, started = self._cpu(), time.monotonic()
        work()
        wall, after = time.monotonic() - started, self._cpu()
        return Timing(wall, *(b - a for a, b in zip(before, after, strict=True)))

    def _cpu(self) -> tuple[float, float]:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        on_hosts = [_cpu_of(process.pid) for host in self._hosts for process in processes_in(host.namespace)]
        return usage.ru_utime + usage.ru_stime, sum(on_hosts)


def _cpu_of(pid: int) -> float:
    """CPU seconds of a process and of its children that have ended (proc(5), fields 14 to 17 of stat)."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return 0.0
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def wall_seconds(values: Iterable[Timing]) -> list[float]:
    """Return the wall-clock seconds of each timing."""
    return [value.wall for value in values]


def format_timings(name: str, values: list[Timing]) -> str:
    """Format the median, the range and the CPU time of timings as one line."""
    walls = wall_seconds(values)
    local, remote = median(value.cpu for value in values), median(value.hosts for value in values)
    spread = f"({min(walls):.2f} to {max(walls):.2f}, {len(walls)} runs)"
    cpu = f"CPU {local + remote:5.2f} s: here {local:.2f}, hosts {remote:.2f}"
    return f"  {name:<50} {median(walls):6.2f} s  {spread:<26} {cpu}"


def format_ratio(name: str, timings: list[Timing], baseline: list[Timing], target: str) -> str:
    """Format the ratio of the medians of two lists of timings as one line."""
    pairs = [a.wall / b.wall for a, b in zip(timings, baseline, strict=True)]
    value = median(a.wall for a in timings) / median(b.wall for b in baseline)
    cpu = median(_total_cpu(a) for a in timings) / median(_total_cpu(b) for b in baseline)
    by_pairs = f"({min(pairs):.2f} to {max(pairs):.2f} by pairs)"
    return f"  {name:<50} {value:6.2f}    {by_pairs:<26} CPU {cpu:5.2f}    target: {target}"


def _total_cpu(value: Timing) -> float:
    return value.cpu + value.hosts


# --- time per phase ---------------------------------------------------------------------------------------------------


def read_peak_memory_mib(log: Path) -> float:
    """Return the peak memory of a run, from its log of :mod:`tests.support.bench.timed_run`."""
    return float(json.loads(log.read_text().splitlines()[-1])["memory_mib"])


def format_step_timings(logs: Iterable[Path]) -> list[str]:
    """Format the median time of each phase in logs of :mod:`tests.support.bench.timed_run`, one per line."""
    timings: dict[str, list[tuple[float, float]]] = {}
    for log in logs:
        for name, wall, cpu in _intervals([json.loads(line) for line in log.read_text().splitlines()]):
            timings.setdefault(name, []).append((wall, cpu))
    return [
        f"    {name:<48} {median(w for w, _ in values):6.2f} s  CPU {median(c for _, c in values):5.2f} s"
        for name, values in timings.items()
    ]


def _intervals(events: list[dict[str, float | str]]) -> Iterable[tuple[str, float, float]]:
    """Return the names and durations of the intervals between the milestones of one run."""
    at, cpu = 0.0, 0.0
    interval_name = "interpreter, command line, cluster file"
    last = max((number for number, event in enumerate(events) if event["kind"] == "done"), default=-1)
    for number, event in enumerate(events):
        next_name = "lock released, members asked, end of the run" if number == last else _interval_started_by(event)
        if next_name:
            yield interval_name, float(event["at"]) - at, float(event["cpu"]) - cpu
            at, cpu, interval_name = float(event["at"]), float(event["cpu"]), next_name


def _interval_started_by(event: dict[str, float | str]) -> str:
    """Return the name of the interval that starts with an event; empty if none does."""
    kind, text = str(event["kind"]), str(event["text"])
    if kind == "phase":
        return text
    if kind == "clock":
        return {
            "import": "import of the flow",
            "imported": "start of the run",
            "result": "end of the process",
            "end": "end",
        }.get(text, "")
    is_plan = " (plan " in text.partition("\n")[0]
    return "release checked, lock taken, plan recomputed" if is_plan else ""
