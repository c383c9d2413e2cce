"""The service under random faults: each heals or is told with its end, the backups stay exact, and nothing leaks.

`make soak` runs it for two hours; `make test-all` for as many faults as fit into 20 minutes.
"""

import os
import random
import re
import time
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from tests.support.s3.fixtures import running_s3
from tests.support.s3.server import S3Server
from tests.support.skips import NOT_RUN
from tests.support.soak import judge
from tests.support.soak.faults import FAULTS, SoakFault
from tests.support.soak.judge import Episode
from tests.support.soak.resources import find_leaks, measure_usage
from tests.support.soak.site import MEMBER_COUNTS, STORE_NAMES, SoakSite, note, run_soak_site

__all__ = ["running_s3"]

MINUTES = int(os.environ.get("SOAK_MINUTES") or 20)
SEED = int(os.environ.get("SOAK_SEED") or random.randrange(1_000_000))
#: Only the faults whose names match this pattern.
SELECTED_FAULTS = [fault for fault in FAULTS if re.search(os.environ.get("SOAK_FAULTS", ""), fault.name)]
#: A store that was down has caught up after this time.
CATCH_UP_SECONDS = 900
MOMENTS_PER_FAULT = 6

# Extended: it waits for the real times.
pytestmark = [pytest.mark.component, pytest.mark.extended, pytest.mark.timeout(60 * (MINUTES + 30))]


def choose_faults(rng: random.Random, deadline: float) -> Iterator[SoakFault]:
    """Yield the repair, then all faults in a random order, again and again, while one can heal before a Unix time."""

    def fits(fault: SoakFault) -> bool:
        return time.time() + 60 * fault.minutes + judge.HEALING_SECONDS / 2 < deadline

    yield from (fault for fault in SELECTED_FAULTS if fault.is_repaired)
    while any(map(fits, SELECTED_FAULTS)):
        yield from filter(fits, rng.sample(SELECTED_FAULTS, len(SELECTED_FAULTS)))


def spare_first_handover(site: SoakSite, fault: SoakFault) -> None:
    """Wait for the first hourly handover if the fault would stop the recorders then. It may hit the later ones."""
    seconds_left = site.next_handover_time() - time.time()
    is_hit = fault.recording != "continues" and seconds_left < 60 * fault.minutes + judge.HEALING_SECONDS
    if MINUTES >= 120 and is_hit and not judge.count_handovers(site):
        note("waiting for the hourly handover")
        time.sleep(max(0.0, seconds_left) + 120)


def compare_moments(site: SoakSite, episodes: list[Episode], rng: random.Random) -> Iterator[str]:
    """Compare random moments of the last episode, which are all of a short one; and an older one from one store."""
    episode = episodes[-1]
    moments = list(filter(episode.surrounds, site.writers[episode.cluster].moments))
    for moment in rng.sample(moments, min(MOMENTS_PER_FAULT, len(moments))):
        yield from judge.compare_moment(site, moment, episodes)
    old_moments = [
        moment
        for writer in site.writers.values()
        for moment in writer.moments
        if episodes[0].began < moment.time < episode.healed - CATCH_UP_SECONDS
    ]
    if old_moments:
        yield from judge.compare_moment(site, rng.choice(old_moments), episodes, rng.choice(STORE_NAMES))


def judge_heartbeat(site: SoakSite, fault: SoakFault, cluster: str, *, is_due: bool) -> Iterable[str]:
    """Only for a fault that stops it, since each judgement takes a check."""
    return judge.judge_heartbeat(site, cluster, is_due=is_due) if fault.stops_heartbeat else ()


def test_each_fault_heals_or_is_told_and_the_backups_stay_exact(etcd_release_dir: Path, running_s3: S3Server) -> None:
    if os.geteuid():
        pytest.skip(f"{NOT_RUN}only root can mount the disks that are filled")
    rng, deadline = random.Random(SEED), time.time() + 60 * MINUTES
    problems, episodes = list[str](), list[Episode]()

    def collect(context: str, findings: Iterable[str]) -> None:
        for finding in findings:
            note(f"  WRONG: {finding}")
            problems.append(f"{context}: {finding}")

    note(f"{MINUTES} minutes; to repeat the order of the faults: make soak SEED={SEED}")
    with run_soak_site(etcd_release_dir, running_s3, rng) as site:
        collect("at the start", judge.wait_for_recorders(site))
        collect("at the start", judge.judge_heartbeat(site, "north", is_due=True))
        usages = [measure_usage(site)]
        for fault in choose_faults(rng, deadline):
            spare_first_handover(site, fault)
            cluster, began = fault.cluster or rng.choice(sorted(MEMBER_COUNTS)), time.time()
            note(f"{fault.name} ({cluster})")
            with fault.cause(site, cluster):
                ends_at = time.time() + 60 * fault.minutes
                if fault.is_taken_over:
                    collect(fault.name, judge.wait_for_recorders(site, exactly_one=False))
                if fault.is_repaired:
                    collect(fault.name, judge.wait_for_repair(site, began))
                time.sleep(max(0.0, ends_at - time.time()))
                collect(fault.name, judge_heartbeat(site, fault, cluster, is_due=False))
            collect(fault.name, judge.wait_for_recorders(site))
            episodes.append(Episode(fault, cluster, began, healed=time.time()))
            # First, since only a check ends what the check during the fault has found.
            collect(fault.name, judge_heartbeat(site, fault, cluster, is_due=True))
            collect(fault.name, judge.judge_messages(site, episodes[-1]))
            collect(fault.name, judge.judge_flaky_receiver(site))
            collect(fault.name, compare_moments(site, episodes, rng))
            collect(fault.name, judge.find_unrecorded_moments(site, episodes[-1]))
            for message in site.list_notifications(began):
                note(f"  told after {message.time - began:.0f} s: {message.subject}: {message.body!r}")
            usages.append(measure_usage(site))
            note(f"  {usages[-1]}")
            collect(fault.name, find_leaks(usages))
            site.s3.clear()  # it keeps all requests

        collect("at the end", judge.judge_failed_runs(site))
        handover_count = judge.count_handovers(site)
        note(f"{len(episodes)} faults, {handover_count} hourly handovers, {len(problems)} problems")
    assert not problems, "\n".join(problems)
    assert episodes
    if MINUTES >= 120:
        assert handover_count, "no recorder has handed over to a scheduled one"
        file_counts = [usage.stored_files["offsite"] for usage in usages]
        assert any(later < earlier for earlier, later in pairwise(file_counts)), "no changes were packed"
