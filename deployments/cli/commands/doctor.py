"""``etcd-flows doctor``: check whether this machine can run the flows (read-only).

This module checks the machine and its cluster files. For each cluster, it runs the checks that are declared for
``doctor`` in :mod:`tasks.health.checks`: all in parallel, and with a timeout.
"""

import math
import os
import shlex
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from contextvars import copy_context
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from pathlib import Path

import click
from packaging.version import Version

from deployments.cli.cluster_files import cluster_file_directories, discover_cluster_files, duplicate_cluster_errors
from deployments.cli.command_builder import (
    CommandWithProgress,
    json_option,
)
from deployments.cli.commands.doctor_prefect import PREFECT_API_CHECK, prefect_api_findings
from deployments.cli.output import print_report, save_traceback
from deployments.server.api import find_prefect_api
from deployments.service.findings import hidden_path_findings
from tasks.base.config.cluster import Cluster, Host, find_secret_references
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.load import FOREIGN_FILE_HINT, ClusterFileError, ConfigProblem, find_cluster_file, load_cluster
from tasks.base.config.secrets import SecretRef, resolve_secret
from tasks.base.findings import Finding, FindingLevel, worst_finding_level
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.base.output.blocks import Block, Headline, Notes
from tasks.base.output.findings import findings_table, format_remedies
from tasks.base.output.report import Report
from tasks.base.output.units import plural
from tasks.errors import EtcdFlowsError, InputError
from tasks.health.checks.clocks import local_clock_findings
from tasks.health.model import AnyCheck
from tasks.health.observe import Observation
from tasks.health.registry import find_member_name, judge_subject, load_checks, select_checks


class DoctorReport(Report):
    """Output of ``doctor``."""

    cluster: str | None
    """The cluster as it was given on the command line; null if all cluster files were checked."""
    verdict: FindingLevel
    """The most severe level of all findings."""
    findings: list[Finding]

    @property
    def exit_code(self) -> int:
        """See :func:`doctor_exit_code`."""
        return doctor_exit_code(self.cluster, self.findings)

    def render(self) -> Iterator[Block]:
        """Yield all findings, the verdict, and what to do."""
        yield findings_table(self.findings, place="of")
        levels = [finding.level for finding in self.findings]
        errors, warnings = levels.count("error"), levels.count("warning")
        if errors or warnings:
            counts = f"{plural(errors, 'error')}, {plural(warnings, 'warning')}"
            yield Headline(f"this machine: {counts}; what to do:", "error" if errors else "warning")
        else:
            yield Headline("this machine: ready to run flows", "ok")
        yield Notes(format_remedies("this machine", self.findings))


@click.command("doctor", cls=CommandWithProgress, examples=("", "prod-a.yaml"))
@click.argument("cluster_name", metavar="[CLUSTER]", required=False)
@json_option
def run_doctor(cluster_name: str | None, *, as_json: bool) -> int:
    """Check that this machine can run flows.

    Checks cluster files and the secrets they refer to, logs in to all hosts, and checks CA and age keys, stores,
    releases and Prefect's API: for CLUSTER, or for all cluster files. It changes nothing, except that it writes two
    test objects to each store and deletes them. Exit code 1 if there are errors.
    """
    findings = collect_doctor_findings(cluster_name, os.environ, Path.cwd())
    report = DoctorReport(cluster=cluster_name, verdict=worst_finding_level(findings), findings=findings)
    return print_report(report, as_json=as_json)


def doctor_exit_code(cluster_name: str | None, findings: list[Finding]) -> int:
    """Return 2 if the named cluster's file is invalid, 1 if there are other errors, otherwise 0."""
    failed_checks = {finding.check for finding in findings if finding.level == "error"}
    if cluster_name is not None and CLUSTER_FILE_CHECK in failed_checks:
        return 2
    return 1 if failed_checks else 0


def collect_doctor_findings(
    cluster_name: str | None, environ: Mapping[str, str], working_directory: Path
) -> list[Finding]:
    """Run all checks for the named cluster file, or for all if the name is None."""
    clusters, file_findings = load_clusters_with_findings(cluster_name, environ)
    findings = [*prefect_version_findings(metadata.version("prefect")), *local_clock_findings(), *file_findings]
    for name, cluster in clusters.items():
        findings += secret_findings(name, cluster, environ)
    blocks = {ref for cluster in clusters.values() for _, ref in find_secret_references(cluster) if ref.kind == "block"}
    sorted_blocks = sorted(blocks, key=str)
    checks = [
        *(check for name, cluster in clusters.items() for check in _list_cluster_checks(name, cluster)),
        DoctorCheck(
            PREFECT_API_CHECK,
            None,
            lambda: prefect_api_findings(find_prefect_api(environ, working_directory), sorted_blocks),
            "warning",
        ),
    ]
    return findings + run_doctor_checks(checks)


def _list_cluster_checks(name: str, cluster: Cluster) -> Iterator[DoctorCheck]:
    for check in select_checks(load_checks(), "doctor"):
        for facts in check.reads(Observation.of_cluster_file(cluster)):
            subject, time_factor = find_member_name(facts) or name, check.time_factor
            if isinstance(host := facts[0], Host):  # an address may be in several cluster files, with other logins
                subject = f"{name} {host.name}"
                time_factor = math.ceil(host.ssh.connect_timeout / _DEFAULT_CONNECT_SECONDS)
            judge = partial(_list_findings, check, facts)
            yield DoctorCheck(check.name, subject, judge, check.failure_level, time_factor, cluster)


def _list_findings(check: AnyCheck, facts: Sequence[object]) -> Sequence[Finding]:
    return judge_subject(check, facts).findings


#: Name of the check whose errors are invalid input if the cluster was named.
CLUSTER_FILE_CHECK = "cluster file"
#: Needed only to read snapshots; the check ``encryption`` reads this secret.
_IDENTITY_KEY = "snapshots.identity"


def load_clusters_with_findings(
    cluster_name: str | None, environ: Mapping[str, str]
) -> tuple[dict[str, Cluster], list[Finding]]:
    """The valid clusters by name, and the findings about their files."""
    if cluster_name is not None:
        try:
            file = find_cluster_file(cluster_name, environ)
            files = {file.stem: file}  # a path would leave no space for the findings
        except ClusterFileError as error:
            return {}, _config_problem_findings(cluster_name, error.problems)
        findings: list[Finding] = []
    else:
        files, findings = _find_all_files(environ)
    clusters: dict[str, Cluster] = {}
    for name, file in files.items():
        try:
            loaded = load_cluster(file, environ)
        except ClusterFileError as error:
            findings += _config_problem_findings(name, error.problems)
            continue
        clusters[name] = loaded.cluster
        members = plural(len(loaded.cluster.members), "member")
        findings.append(Finding("ok", CLUSTER_FILE_CHECK, f"{file}: valid, {members}", name))
        findings += _config_problem_findings(name, loaded.warnings)
        findings += world_writable_findings(file, name)
        findings += hidden_path_findings(name, file, environ)
    findings += [
        Finding("error", CLUSTER_FILE_CHECK, duplicate.message, None, duplicate.remedy or "")
        for duplicate in duplicate_cluster_errors(clusters.values())
    ]
    return clusters, findings


def _find_all_files(environ: Mapping[str, str]) -> tuple[dict[str, Path], list[Finding]]:
    files: dict[str, Path] = {}
    findings = []
    for directory in cluster_file_directories(environ):
        if not directory.is_dir() and environ.get("ETCD_FLOWS_CLUSTERS"):
            remedy = "correct ETCD_FLOWS_CLUSTERS, or create the directory"
            findings.append(
                Finding(
                    "error",
                    CLUSTER_FILE_CHECK,
                    f"$ETCD_FLOWS_CLUSTERS is {directory}, which is not a directory",
                    None,
                    remedy,
                )
            )

    def report_foreign(file: Path, problem: str) -> None:
        text = f"{file} is ignored, since {problem}"
        findings.append(Finding("error", CLUSTER_FILE_CHECK, text, None, FOREIGN_FILE_HINT))

    for file in discover_cluster_files(environ, report_foreign):
        if (other := files.setdefault(file.stem, file)) != file:
            text = f"{other} and {file} have the same name"
            findings.append(Finding("error", CLUSTER_FILE_CHECK, text, file.stem, "rename one"))
    if not files:
        directories = ", ".join(map(str, cluster_file_directories(environ)))
        remedy = "fine if you pass paths to commands; otherwise put NAME.yaml there, or set ETCD_FLOWS_CLUSTERS"
        findings.append(Finding("warning", CLUSTER_FILE_CHECK, f"no cluster file in {directories}", None, remedy))
    return files, findings


def _config_problem_findings(name: str, problems: Iterable[ConfigProblem]) -> list[Finding]:
    remedy = Message(Command("schema", cluster=NO_CLUSTER).in_backticks, " describes all keys")
    return [
        Finding(problem.severity, CLUSTER_FILE_CHECK, str(replace(problem, hint=None)), name, problem.hint or remedy)
        for problem in problems
    ]


def world_writable_findings(file: Path, name: str) -> list[Finding]:
    """An error if all users can change the file, since it contains commands and addresses for runs with root access."""
    if file.stat().st_mode & stat.S_IWOTH:
        text = f"every user of this machine can change {file}, and with it the commands that flows run as root"
        remedy = f"check it for changes, then: chmod o-w {shlex.quote(str(file))}"
        return [Finding("error", CLUSTER_FILE_CHECK, text, name, remedy)]
    return []


def secret_findings(name: str, cluster: Cluster, environ: Mapping[str, str]) -> list[Finding]:
    """Whether this machine can resolve the secrets of a cluster file. Their values are not kept.

    :mod:`deployments.cli.commands.doctor_prefect` checks those in Prefect's blocks.
    """
    references = [
        (key, ref) for key, ref in find_secret_references(cluster) if ref.kind != "block" and key != _IDENTITY_KEY
    ]
    findings = []
    for key, ref in references:
        try:
            resolve_secret(ref, environ)
        except InputError as error:
            findings.append(
                Finding(
                    "error",
                    "secrets",
                    Message(f"{key}: ", error.message),
                    name,
                    Message(f"{ref}: ", error.remedy or ""),
                )
            )
        else:
            findings += _group_readable_findings(name, key, ref)
    if references and not findings:
        return [Finding("ok", "secrets", f"{plural(len(references), 'reference')}, all can be resolved", name)]
    return findings


def _group_readable_findings(name: str, key: str, ref: SecretRef) -> list[Finding]:
    if ref.kind == "file" and os.stat(ref.name).st_mode & stat.S_IRGRP:  # noqa: PTH116 - a link is followed
        text = f"{key}: the group of {ref.name} can read it"
        return [
            Finding("warning", "secrets", text, name, f"chmod 600 {shlex.quote(ref.name)}, unless that is intended")
        ]
    return []


#: The newest version of Prefect with which the tests have run; the same as in constraints.txt.
TESTED_PREFECT_VERSION = "3.10.0"


def prefect_version_findings(installed: str) -> list[Finding]:
    """A warning if Prefect is newer than :data:`TESTED_PREFECT_VERSION`: with 3.9.0 approvals stopped working. Pure."""
    if Version(installed) <= Version(TESTED_PREFECT_VERSION):
        return []
    text = f"prefect {installed} is not known to work: the newest tested version is {TESTED_PREFECT_VERSION}"
    remedy = "install the tested versions: pip install -c constraints.txt . (in the checkout)"
    return [Finding("warning", "packages", text, None, remedy)]


#: Timeout in seconds for all of these checks; longer than ``ssh.connect_timeout``, whose error is more specific.
DOCTOR_TIMEOUT_SECONDS = 15.0
_DEFAULT_CONNECT_SECONDS = 10.0
_RUN_AGAIN = "correct that, and run doctor again"


@dataclass(frozen=True)
class DoctorCheck:
    """A check that may take time.

    Args:
        subject: The cluster or host that it is about; None for this machine.
        run: Returns the findings. An exception that it raises becomes a finding, too.
        level: The level of the finding for an error or a timeout.
        time_factor: How many times as long as the others it may take, since it transfers data or waits for a proxy.
        cluster: The cluster that it works on; None for this machine.
    """

    name: str
    subject: str | None
    run: Callable[[], Sequence[Finding]]
    level: FindingLevel = "error"
    time_factor: int = 1
    cluster: Cluster | None = None


def run_doctor_checks(checks: Sequence[DoctorCheck], seconds: float = DOCTOR_TIMEOUT_SECONDS) -> list[Finding]:
    """Run the checks in parallel, for ``seconds`` at most; returns the findings in the order of the checks.

    A check that takes too long can't be stopped; it continues in a daemon thread, which does not delay the exit.
    """
    results: list[Sequence[Finding]] = [[_timeout_finding(check)] for check in checks]

    def run(index: int) -> None:
        check = checks[index]
        with use_cluster(check.cluster) if check.cluster else nullcontext():
            results[index] = run_doctor_check(check)

    threads = [
        threading.Thread(target=copy_context().run, args=(run, index), daemon=True) for index in range(len(checks))
    ]
    started = time.monotonic()
    for thread in threads:
        thread.start()
    for check, thread in zip(checks, threads, strict=True):
        thread.join(max(0.0, started + check.time_factor * seconds - time.monotonic()))
    return [finding for findings in results for finding in findings]


def run_doctor_check(check: DoctorCheck) -> Sequence[Finding]:
    """Run one check, and return at least one finding."""
    try:
        findings = check.run() or [Finding.ok("nothing to check")]
    except EtcdFlowsError as error:
        findings = [Finding.from_error(check.level, error)]
    except Exception as error:  # noqa: BLE001 - its thread would end without a result, which looks like a timeout
        text = f"this check has crashed with {type(error).__name__}; {save_traceback(error)}"
        remedy = "fix the cause; if it is a bug, report it and attach the details"
        findings = [Finding.error(text, remedy)]
    return [
        replace(
            finding,
            check=finding.check or check.name,
            host=check.subject,
            remedy=finding.remedy or (_RUN_AGAIN if finding.level == "error" else ""),
        )
        for finding in findings
    ]


def _timeout_finding(check: DoctorCheck) -> Finding:
    text = f"no response within {check.time_factor * DOCTOR_TIMEOUT_SECONDS:.0f} s"
    remedy = "check the server, and any firewalls and proxies in between"
    return Finding(check.level, check.name, text, check.subject, remedy)
