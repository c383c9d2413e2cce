"""The one list of checks, and how a selection from it is run."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache, partial
from importlib import import_module
from pkgutil import iter_modules

from tasks.base.config.cluster import Host, MemberEndpoint
from tasks.base.findings import Finding
from tasks.base.run import THREADS
from tasks.errors import EtcdFlowsError
from tasks.health.advice.live import find_lock_owner
from tasks.health.model import AnyCheck, CheckResult, Selection
from tasks.health.observe import Observation, fact
from tasks.machines.parallel import ContextThreadPool

#: Modules of checks, causes before their symptoms: reports name the first problem. Any other module comes last.
_CAUSES_FIRST = (
    *("access", "cluster_file", "hosts", "machines", "clocks", "disks"),
    *("members", "latency", "hooks", "voters", "kubernetes", "certificates"),
    *("restart", "network", "replacement", "data"),
    *("backups", "retention", "restore", "keys", "stored_backups", "restorability", "stores"),
)


@cache
def load_checks(*other_packages: str) -> tuple[AnyCheck, ...]:
    """Return the ``CHECKS`` of each module in :mod:`tasks.health.checks`, and in the packages with these names."""
    modules = [
        (module.name, package)
        for package in ("tasks.health.checks", *other_packages)
        for module in iter_modules(import_module(package).__path__)
    ]
    ranks = {name: rank for rank, name in enumerate(_CAUSES_FIRST)}
    modules.sort(key=lambda module: ranks.get(module[0], len(ranks)))
    return tuple(check for name, package in modules for check in import_module(f"{package}.{name}").CHECKS)


def select_checks(checks: Iterable[AnyCheck], *selections: Selection) -> list[AnyCheck]:
    """Return the checks that are in any of these selections."""
    return [check for check in checks if not set(selections).isdisjoint(check.selections)]


def run_checks(checks: Iterable[AnyCheck], observation: Observation) -> list[CheckResult]:
    """Run the checks in parallel; the results have their order. A check that does not apply now has no result."""
    with ContextThreadPool(THREADS) as pool:
        results = list(pool.map(partial(_run_check, observation=observation), checks))
    return [result for result in results if result]


def find_blockers(results: Iterable[CheckResult], flow: str) -> list[Finding]:
    """Return the errors for which the flow with this name would be refused."""
    return [error for result in results if flow in result.check.predicts_refusal_of for error in result.select("error")]


def judge_subject(check: AnyCheck, facts: Sequence[object]) -> CheckResult:
    """Judge one of the subjects that a check reads. An error of ours becomes a finding."""
    try:
        judgement = check.judge(*facts)
        findings, is_complete = [judgement] if isinstance(judgement, Finding) else list(judgement), True
    except EtcdFlowsError as error:
        findings, is_complete = [Finding.from_error(check.failure_level, error)], False
    name = find_member_name(facts)
    findings = [replace(finding, check=finding.check or check.name, host=finding.host or name) for finding in findings]
    return CheckResult(check, findings, is_complete)


def find_member_name(facts: Sequence[object]) -> str | None:
    """Return the name of the member that these arguments of a check are about, if there is one."""
    return next((member.name for member in facts if isinstance(member, Host | MemberEndpoint)), None)


def _run_check(check: AnyCheck, observation: Observation) -> CheckResult | None:
    parts = [judge_subject(check, facts) for facts in check.reads(observation)]
    if not parts:
        return None
    findings = [finding for part in parts for finding in part.findings]
    is_in_doubt = check.needs_idle_hosts and any(finding.is_problem for finding in findings)
    if is_in_doubt and (lock_owner := _read_lock_owner(observation)):
        findings = [Finding("warning", check.name, f"not checked, since {lock_owner} is changing the hosts")]
    return CheckResult(check, tuple(dict.fromkeys(findings)), all(part.is_complete for part in parts))


@fact
def _read_lock_owner(observation: Observation) -> str:
    return find_lock_owner(observation.evidence.state)
