"""``etcd-flows validate``: check a cluster file, and list all its problems."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import click

from deployments.cli.cluster_files import check_cluster_file_name
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.output import print_blocks, print_report
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import ClusterFileError, load_cluster
from tasks.base.config.problems import ConfigProblem
from tasks.base.output.blocks import Block, Headline, Text
from tasks.base.output.errors import render_error
from tasks.base.output.report import RenderOnly, Report
from tasks.base.output.units import plural
from tasks.data.snapshots import Keyring
from tasks.errors import EtcdFlowsError, InputError
from tasks.machines.install.config import check_extra_settings, render_config_files
lazy from tasks.machines.pki.tls_files import check_tls_files
lazy from tasks.operations.monitoring.files import read_rule_file


class ValidationReport(Report):
    """Output of ``validate``."""

    problems: list[ConfigProblem]
    cluster: RenderOnly[Cluster | None] = None  # None if the file is invalid
    error: RenderOnly[EtcdFlowsError | None] = None  # why it is invalid, if that is no problem in the file

    @property
    def exit_code(self) -> int:
        """2 if the file is invalid."""
        return 0 if self.cluster else InputError.exit_code

    def render(self) -> Iterator[Block]:
        """Yield the problems, then the verdict."""
        for problem in self.problems:
            yield Text(str(problem), problem.severity)
        if self.cluster:
            yield Headline(f"{self.cluster.name}: valid ({plural(len(self.cluster.members), 'member')})", "ok")
        elif self.error:
            yield from render_error(self.error)
        else:
            error_count = sum(problem.severity == "error" for problem in self.problems)
            yield Headline(f"{plural(error_count, 'problem')}; nothing was touched", "error")


@click.command("validate", cls=CommandWithProgress, examples=("prod-a.yaml",))
@cluster_argument
@json_option
def run_validate(cluster_name: str, *, as_json: bool) -> int:
    """Check a cluster file and list all problems."""
    try:
        loaded = load_cluster(cluster_name)
        _check_as_other_commands_do(loaded.cluster)
        problems = [*loaded.warnings, *_missing_file_problems(loaded.cluster)]
        # Other commands only warn about a missing choice of encryption, since it must not refuse a restore.
        is_valid = not loaded.cluster.snapshots.stores_without_encryption_choice
        problems = [
            replace(problem, severity="error") if problem.key == "snapshots.encryption" else problem
            for problem in problems
        ]
        report = ValidationReport(problems=problems, cluster=loaded.cluster if is_valid else None)
    except ClusterFileError as error:
        report = ValidationReport(problems=list(error.problems))
    except EtcdFlowsError as error:
        report = ValidationReport(problems=[], error=error)
    if as_json:
        return print_report(report, as_json=True)
    print_blocks(report.render(), stderr=report.exit_code != 0)
    return report.exit_code


def _check_as_other_commands_do(cluster: Cluster) -> None:
    """Run those checks of other commands that need no network, on the files and keys that this machine has.

    Raises:
        EtcdFlowsError: One of them fails.
    """
    check_cluster_file_name(Path(cluster.cli_argument))
    Keyring(cluster).require_recipients()
    if cluster.snapshots.signing.private_key:
        _ = Keyring(cluster).public_key
    if cluster.release.version_set:
        check_extra_settings(cluster)
    if cluster.supports("setup"):
        for host in cluster.hosts:  # without `extra`, which depends on a version that only the hosts may know
            render_config_files(replace(cluster, etcd=cluster.etcd.replace(extra={})), host)
    if files := cluster.client_certificate:
        check_tls_files(_if_readable(files.ca), _if_readable(files.cert), _if_readable(files.key))
    for _, ca in _list_store_cas(cluster):
        check_tls_files(_if_readable(ca))
    for path in filter(_if_readable, _list_rule_files(cluster)):
        read_rule_file(path)


def _if_readable(path: Path | None) -> Path | None:
    return path if path and os.access(path, os.R_OK) else None


def _list_rule_files(cluster: Cluster) -> tuple[Path, ...]:
    return cluster.monitoring_host.rules if cluster.monitoring_host else ()


def _list_store_cas(cluster: Cluster) -> Iterator[tuple[str, Path]]:
    for index, store in enumerate(cluster.snapshots.stores):
        for kind, server in store.servers.items():
            if server.ca:
                yield f"snapshots.stores[{index}].{kind}.ca", server.ca


def _missing_file_problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Warnings, since a file is also validated where no flow runs, such as in CI."""
    paths = [
        *((f"client_certificate.{name}", path) for name, path in cluster.client_certificate or ()),
        *_list_store_cas(cluster),
        *(("monitoring.rules", path) for path in _list_rule_files(cluster)),
    ]
    for key, path in paths:
        if isinstance(path, Path) and not _if_readable(path):
            message = f"{path} can't be read, so commands that need it fail on this machine"
            yield ConfigProblem(cluster.cli_argument, None, None, key, message, "copy the file there", "warning")
