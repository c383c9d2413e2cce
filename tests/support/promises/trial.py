"""Tries faults one at a time: check-cluster names the true cause, or the promises that it makes are kept.

Collecting on them takes a minute, so faults that the check is silent about share a collection. Those that it will
probably be silent about, since it was about the removal of their part, also share a check.
"""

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
    """Faults on a site that has a past."""

    def __init__(self, site: Site) -> None:
        self._site, self._collector = site, Collector(site)
        self._failures: list[str] = []
        self._silent_faults: list[Fault] = []
        self._followed_diagnoses = set[str]()

    def list_failures(self, faults: Iterable[Fault]) -> list[str]:
        """Try each fault, and return one line for each with which the check has misled its reader."""
        deferred_faults = []
        for fault in list(faults):
            if any(silent_fault.removes(fault) for silent_fault in self._silent_faults):
                deferred_faults.append(fault)
            else:
                self._check([fault])
        for group in _group_compatible_faults(deferred_faults):
            self._check(group)
        for group in _group_compatible_faults(self._silent_faults):
            self._collect(group)
        return self._failures

    def _fail(self, fault: Fault, problem: str) -> None:
        self._failures.append(f"{fault.name}: {problem}")
        print(f"FAILED: {self._failures[-1]}", flush=True)

    def _check(self, faults: Sequence[Fault]) -> None:
        """If the check reports anything about several faults, the halves are tried."""
        report = self._break_and_check(faults)
        causes = list(_list_causes(report))
        if causes and len(faults) > 1:
            self._check(faults[: len(faults) // 2])
            self._check(faults[len(faults) // 2 :])
            return
        for fault in faults:
            print(f"{fault.name} -> {causes[0] if causes else 'healthy'}", flush=True)
        if not causes:
            self._silent_faults += faults
        elif not any(cue in cause for cue in faults[0].cues for cause in causes):
            self._fail(faults[0], f"wrong cause: {' | '.join(causes)}")
        elif {step["kind"] for step in report.get("steps", ())} == {"run"}:
            self._follow_advice(faults[0], report["diagnosis"])

    def _follow_advice(self, fault: Fault, diagnosis: str) -> None:
        """Once for each diagnosis that needs nothing but commands.

        Not after a removal on all hosts: without its directories, etcd ends within 30 s, which is another situation.
        """
        if diagnosis in self._followed_diagnoses or (fault.is_removal and len(fault.hosts) > 1):
            return
        self._followed_diagnoses.add(diagnosis)
        try:
            print(f"followed {diagnosis}: {self._site.product.follow_advice()}", flush=True)
        except AssertionError as error:
            self._fail(fault, f"the advice fails: {error}")

    def _break(self, faults: Sequence[Fault]) -> None:
        self._site.reset(is_large=False)
        # Some need the programs and files that others break.
        for fault in sorted(faults, key=lambda fault: (fault.is_removal, fault.part.startswith("/"))):
            fault.apply(self._site)

    def _break_and_check(self, faults: Sequence[Fault]) -> dict[str, Any]:
        self._break(faults)
        return self._site.product.run("check-cluster").json

    def _collect(self, faults: Sequence[Fault]) -> None:
        """If faults fail together, or can't be combined, the halves are tried."""
        problem = ""
        try:
            if cause := next(_list_causes(self._break_and_check(faults)), ""):
                problem = f"the check was silent at first, and now says: {cause}"
            else:
                self._collector.collect_on_survival()
                self._break(faults)  # the replacement may have repaired them
                self._collector.collect_on_restore()
        except BrokenPromise as error:
            problem = f"called healthy, but {error}"
        except LabError as error:  # one has removed what another one changes
            problem = str(error)
        print(f"collected on {[fault.name for fault in faults]}: {problem or 'all promises were kept'}", flush=True)
        if problem and len(faults) == 1:
            self._fail(faults[0], problem)
        elif problem:
            self._collect(faults[: len(faults) // 2])
            self._collect(faults[len(faults) // 2 :])


def _list_causes(report: dict[str, Any]) -> Iterator[str]:
    if "promises" not in report:  # the check itself has failed
        yield from (error["message"] for error in report["errors"])
        return
    yield from (promise["evidence"] for promise in report["promises"] if promise["state"] in ("broken", "unknown"))
    if report["diagnosis"] != "healthy":
        yield from report["details"]
        yield from (finding["text"] for finding in report["findings"] if finding["level"] == "error")


def _group_compatible_faults(faults: Iterable[Fault]) -> list[list[Fault]]:
    groups = list[list[Fault]]()
    for fault in faults:
        group = next((group for group in groups if not any(map(fault.excludes, group))), None)
        if group is None:
            groups.append([fault])
        else:
            group.append(fault)
    return groups
