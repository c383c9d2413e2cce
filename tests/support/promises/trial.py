"""Tries faults one at a time: check-cluster names the true cause, or the promises that it makes are kept.

Collecting on them takes a minute, so faults that the check is silent about share a collection.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from tests.lab.system import LabError
from tests.support.promises.collection import BrokenPromise, Collector
from tests.support.promises.faults import LIST_FILES, OLDER_FILES_DIR, Fault
from tests.support.robustness.site import Site


def give_past(site: Site) -> None:
    """Restore the cluster, and renew its certificates. On a young one, etcd rebuilds a lost database from its log."""
    site.reset(is_large=False)
    for host in site.hosts:
        small_files = f"({LIST_FILES}) | grep -v -e ^/opt -e /member"
        host.exec(f"mkdir {OLDER_FILES_DIR}; {small_files} | xargs cp -d --parents -t {OLDER_FILES_DIR}", check=False)
    site.product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")
    if not site.is_existing:
        site.product.run_ok("renew-certificates", "--all")
    site.product.run_ok("snapshot-backup")
    site.keep_as_start()
    site.reset(is_large=False)


class Trial:
    """The faults of one table, on a site that has a past."""

    def __init__(self, site: Site) -> None:
        self._site, self._collector = site, Collector(site)

    def list_failures(self, faults: Iterable[Fault]) -> list[str]:
        """Try each fault, and return one line for each with which the check has misled its reader."""
        failures, silent_faults = [], []
        for fault in list(faults):
            causes = self._break_and_check([fault])
            print(f"{fault.name} -> {causes[0] if causes else 'healthy'}", flush=True)
            if not causes:
                silent_faults.append(fault)
            elif not any(cue in cause for cue in fault.cues for cause in causes):
                failures.append(f"{fault.name}: wrong cause: {' | '.join(causes)}")
        for group in _group_by_different_parts(silent_faults):
            failures += self._collect(group)
        return failures

    def _break_and_check(self, faults: Sequence[Fault]) -> list[str]:
        """Return the causes that the check names; none if it calls the cluster healthy."""
        self._site.reset(is_large=False)
        for fault in faults:
            fault.apply(self._site)
        return list(_list_causes(self._site.product.run("check-cluster").json))

    def _collect(self, faults: Sequence[Fault]) -> list[str]:
        """If faults fail together, or can't be combined, the halves are tried."""
        problem = ""
        try:
            if causes := self._break_and_check(faults):
                problem = f"the check was silent at first, and now says: {causes[0]}"
            else:
                self._collector.collect()
        except BrokenPromise as error:
            problem = f"called healthy, but {error}"
        except LabError as error:  # one has removed what another one changes
            problem = str(error)
        print(f"collected on {len(faults)}: {problem or 'all promises were kept'}", flush=True)
        if not problem:
            return []
        if len(faults) == 1:
            return [f"{faults[0].name}: {problem}"]
        return [*self._collect(faults[: len(faults) // 2]), *self._collect(faults[len(faults) // 2 :])]


def _list_causes(report: dict[str, Any]) -> Iterator[str]:
    if "promises" not in report:  # the check itself has failed
        yield from (error["message"] for error in report["errors"])
        return
    yield from (promise["evidence"] for promise in report["promises"] if promise["state"] in ("broken", "unknown"))
    if report["diagnosis"] != "healthy":
        yield from report["details"]
        yield from (finding["text"] for finding in report["findings"] if finding["level"] == "error")


def _group_by_different_parts(faults: Iterable[Fault]) -> list[list[Fault]]:
    """No group has two faults of one part, or of a directory and a file in it."""
    groups = list[list[Fault]]()
    for fault in faults:
        group = next((group for group in groups if not any(_overlap(fault.part, other.part) for other in group)), None)
        if group is None:
            groups.append([fault])
        else:
            group.append(fault)
    return groups


def _overlap(part: str, other_part: str) -> bool:
    return f"{part}/".startswith(f"{other_part}/") or f"{other_part}/".startswith(f"{part}/")
