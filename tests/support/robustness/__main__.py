"""Explore histories, or replay them. Each that fails is shortened, and printed with the command that replays it.

The output of a failed history is kept in ``build/robustness``.
"""

import argparse
import os
import secrets
import sys
import tempfile
import time
import traceback
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from tasks.base.config.release import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tests.lab import releases
from tests.lab.lab import Lab, remove_abandoned_labs
from tests.support.cli.cluster_cli import ROOT, ClusterCli
from tests.support.cli.fork_server import FIRST_RUNS
from tests.support.robustness.histories import (
    Condition,
    EventHistory,
    format_history,
    generate_history,
    parse_history,
    shrink_history,
)
from tests.support.robustness.replay import replay_history
from tests.support.robustness.rules import Violation
from tests.support.robustness.site import Site

_OUTPUTS = ROOT / "build/robustness"


class _SiteKind(NamedTuple):
    """What the histories have in common that can run on one site."""

    host_count: int
    is_existing: bool
    is_like_kubelet: bool
    version: str


def main() -> int:
    """Return 1 if a history has failed."""
    options = _parse_arguments()
    histories = [(seed, history) for seed in options.seed for history in options.history]
    if not histories:
        seeds = [first + offset for first in options.seed for offset in range(options.count)]
        histories = [(seed, generate_history(seed)) for seed in seeds]
    mirror = releases.ensure_mirror()
    remove_abandoned_labs()
    lab = Lab(f"robustness-{os.getpid()}", in_memory=True)
    verdicts = []
    try:
        lab.enter()
        for site_kind in sorted({_get_site_kind(history) for _seed, history in histories}):
            site = _build_site(lab, mirror, site_kind)
            for seed, history in histories:
                if _get_site_kind(history) == site_kind:
                    verdicts.append(_explore(site, history, seed, options))
    finally:
        lab.close()
    longest_run = max((len(list(run)) for has_passed, run in groupby(verdicts) if has_passed), default=0)
    print(f"{sum(verdicts)} of {len(verdicts)} histories have passed, {longest_run} in a row")
    return 0 if all(verdicts) else 1


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.support.robustness", description=__doc__)
    parser.add_argument(
        "--seed", type=int, nargs="+", default=[secrets.randbelow(10**9)], help="where to start; default: random"
    )
    parser.add_argument("--count", type=int, default=150, help="how many seeds from each start")
    parser.add_argument(
        "--history",
        type=parse_history,
        action="append",
        default=[],
        help="replay this one, such as 'large; compactions; backup; empty 1 2'; the seed then only makes the choices",
    )
    parser.add_argument("--no-shrink", action="store_true", help="don't shorten the histories that fail")
    parser.add_argument("--verbose", action="store_true", help="also print and keep those that pass")
    return parser.parse_args()


def _get_site_kind(history: EventHistory) -> _SiteKind:
    version = NEWEST_ETCD_VERSIONS["3.6"] if Condition.ETCD_3_6 in history.conditions else DEFAULT_ETCD_VERSION
    conditions = history.conditions
    return _SiteKind(history.host_count, Condition.EXISTING in conditions, Condition.KUBELET in conditions, version)


def _build_site(lab: Lab, mirror: Path, kind: _SiteKind) -> Site:
    home, cache, scratch = (Path(tempfile.mkdtemp(dir=lab.directory)) for _ in range(3))
    os.environ["PREFECT_HOME"] = os.environ[FIRST_RUNS] = str(scratch)
    product = ClusterCli(lab, home, mirror, cache, {"PREFECT_HOME": str(home / "prefect")})
    return Site(
        product,
        kind.host_count,
        is_existing=kind.is_existing,
        is_like_kubelet=kind.is_like_kubelet,
        version=kind.version,
    )


def _explore(site: Site, history: EventHistory, seed: int, options: argparse.Namespace) -> bool:
    """Run a history, print how it has ended, and return whether it has passed."""
    try:
        violation = _replay_and_print(site, history, seed, verbose=options.verbose)
    except Exception:  # noqa: BLE001 - a run takes hours, and the next history starts from images
        print(f"the lab or this program has failed:\n{traceback.format_exc()}", flush=True)
        return False
    if violation is None:
        return True

    def still_fails(candidate: EventHistory) -> bool:
        other_violation = _replay_and_print(site, candidate, seed, verbose=False)
        return other_violation is not None and other_violation.rule == violation.rule

    if not options.no_shrink:
        print("shortening it", flush=True)
        history = shrink_history(history, still_fails)
    print(f"to replay it: make robustness SEED={seed} HISTORY='{format_history(history)}'\n", flush=True)
    return False


def _replay_and_print(site: Site, history: EventHistory, seed: int, *, verbose: bool) -> Violation | None:
    print(f"seed {seed}: {format_history(history)}: ", end="", flush=True)
    started = time.monotonic()
    try:
        violation = replay_history(site, history, seed)
    except BaseException:
        print("not finished", *site.log, sep="\n", flush=True)
        raise
    print(f"{'FAILED' if violation else 'passed'} in {time.monotonic() - started:.0f} s", flush=True)
    if violation or verbose:
        print("\n".join(site.log), flush=True)
        _OUTPUTS.mkdir(parents=True, exist_ok=True)
        path = _OUTPUTS / f"{seed} {format_history(history)}.log".replace(";", "").replace(" ", "_")
        path.write_text("\n".join([*site.outputs, str(violation or "passed")]))
    if violation:
        print(f"{violation}\nall output: {path}", flush=True)
    return violation


if __name__ == "__main__":
    sys.exit(main())
