"""The page with the benchmark results. Each benchmark replaces only its own sections, so it can run alone."""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

from tests.support.bench.measure import PAGE

INTRODUCTION = """\
# Performance

`make bench` writes this page, with a section for each benchmark that has run. Each figure stands next to its
**floor**, the least work that gives the same result, and next to what people do **instead**. They take turns on one
machine, whose containers are the hosts, so ratios say more than seconds. Those of etcd-flows include the start of
Python and all checks, without a Prefect server unless one is named. The load is the machine's average over the last
five minutes, and includes the benchmark itself. Sections with different dates are from different machines, so compare
seconds only within a section.
"""

#: Seconds of each run, by the description of the method.
Runs = Mapping[str, Sequence[float]]


@dataclass(frozen=True)
class Figure:
    """The duration of one job with several methods.

    Args:
        title: Identifies its section; the same for all sizes of data.
        setup: What was measured, as the start of a sentence.
        product_runs: The runs of etcd-flows; all other runs are compared with the first entry.
    """

    title: str
    setup: str
    product_runs: Runs
    lower_bounds: Runs = field(default_factory=dict)
    alternatives: Runs = field(default_factory=dict)

    def render(self) -> list[str]:
        """Return the lines of the section in Markdown, without the title."""
        reference = next(iter(self.product_runs.values()))
        lines = [
            f"{self.setup}; {describe_machine()}.\n",
            "| | what | seconds, median | range | runs | compared with the first row |",
            "|---|---|---|---|---|---|",
        ]
        for role, runs in (
            ("etcd-flows", self.product_runs),
            ("floor", self.lower_bounds),
            ("instead", self.alternatives),
        ):
            lines += [
                f"| {role} | {name} | {median(seconds):.1f} | {min(seconds):.1f} to {max(seconds):.1f} "
                f"| {len(seconds)} | {median(seconds) / median(reference):.2f} × |"
                for name, seconds in runs.items()
                if seconds
            ]
        return lines


def describe_machine() -> str:
    """Return the date, and the cores and the load of this machine."""
    return f"{datetime.now(UTC):%Y-%m-%d}, {os.cpu_count()} cores, load {os.getloadavg()[1]:.1f}"


def publish_figure(figure: Figure, page: Path | None = PAGE) -> None:
    """Publish a figure as a section of its own."""
    publish_section(figure.title, figure.render(), page)


def publish_section(title: str, lines: Sequence[str], page: Path | None = PAGE) -> None:
    """Print a section. If there is a page, also write the section to it, replacing one with the same title."""
    section = "\n".join([f"## {title}\n", *lines, ""])
    print(f"\n\n{section}")
    if page is None:
        return
    previous = re.findall(r"^## .*?(?=^## |\Z)", page.read_text(), re.MULTILINE | re.DOTALL)
    sections = {text.partition("\n")[0]: text.rstrip() + "\n" for text in (*previous, section)}
    page.write_text("\n".join([INTRODUCTION, *sorted(sections.values())]))
