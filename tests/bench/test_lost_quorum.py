"""Two of three members have lost their data: ``disaster-restore``, and ``etcd --force-new-cluster`` by hand, in turns.

The measure for the first write of a client is the way by hand until three voters run (docs/design.md#no-member-alone).
Each case can run alone, as with ``make bench ONLY='lost_quorum and small and restarted'``.
"""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.lab.lab import Lab
from tests.lab.slow_link import open_slow_link
from tests.support.bench.figures import Figure, publish_figure
from tests.support.bench.lost_quorum import LostQuorumBenchmark, RecoveryTimes
from tests.support.bench.measure import MEASURING, MIB, RUNS, format_step_timings
from tests.support.cli.fixtures import MakeProduct

#: It needs three hosts even with tiny data.
pytestmark = [] if MEASURING else [pytest.mark.extended]

ROUND_TRIP_MS, MBIT_PER_SECOND = 50, 50
#: Between the disaster and the recovery. A member that is younger is watched until then, to see whether it stays up.
REACTION_SECONDS = 4
ETCD_FLOWS, BY_HAND = "`disaster-restore`", "`etcd --force-new-cluster`, then one learner at a time"


class Site(NamedTuple):
    """The size of the database, and whether the operator is behind a slow link."""

    title: str
    mib: int
    is_remote: bool = False


SITES = {
    "small": Site("small database", max(MIB // 10, 1)),
    "large": Site("large database", MIB),
    "remote": Site("slow link", max(MIB * 35 // 100, 1), is_remote=True),
}


class PreparedSite(NamedTuple):
    """A site with its cluster, and the words that run a program on the operator's machine."""

    site: Site
    benchmark: LostQuorumBenchmark
    command_prefix: tuple[str, ...]


@pytest.fixture(scope="module", params=SITES if MEASURING else ["remote"])
def prepared_site(request: pytest.FixtureRequest, lab: Lab, make_product: MakeProduct) -> Iterator[PreparedSite]:
    site = SITES[request.param]
    benchmark = LostQuorumBenchmark.create(lab, make_product(), site.mib)
    with ExitStack() as stack:
        machine = stack.enter_context(open_slow_link(lab, ROUND_TRIP_MS, MBIT_PER_SECOND)) if site.is_remote else None
        yield PreparedSite(site, benchmark, machine.command_prefix if machine else ())


@pytest.mark.parametrize("survivor", ["running", "restarted"])
def test_restore_from_one_member_is_compared_with_the_way_by_hand(
    prepared_site: PreparedSite, tmp_path: Path, survivor: str
) -> None:
    site, benchmark, command_prefix = prepared_site
    logs = [tmp_path / f"run-{number}.log" for number in range(RUNS)]
    manual_times, times = list[RecoveryTimes](), list[RecoveryTimes]()

    def lose_quorum() -> None:
        benchmark.lose_quorum(restarts_survivor=survivor == "restarted")
        if MEASURING:
            os.sync()
            time.sleep(REACTION_SECONDS)

    for log in logs:
        lose_quorum()
        manual_times.append(benchmark.recover_by_hand(command_prefix))
        lose_quorum()
        times.append(benchmark.restore(log, command_prefix))

    link = f", behind {ROUND_TRIP_MS} ms and {MBIT_PER_SECOND} Mbit/s" if site.is_remote else ""
    setup = f"One of three members still has its {benchmark.database_mib} MiB{link}"
    product_runs = {
        f"{ETCD_FLOWS}, until clients write": [run.writable for run in times],
        "the same, until all three members run": [run.all_voters for run in times],
    }
    manual_runs = {
        f"{BY_HAND}, until three voters run": [run.all_voters for run in manual_times],
        "the same, until the one member accepts writes": [run.writable for run in manual_times],
    }
    publish_figure(Figure(f"Lost quorum, {site.title}, {survivor} survivor", setup, product_runs, {}, manual_runs))
    print(*format_step_timings(logs), sep="\n")
