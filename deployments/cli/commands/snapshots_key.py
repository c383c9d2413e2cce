"""``etcd-flows snapshots key``: the public key with which this machine signs a cluster's backups."""

from __future__ import annotations

from collections.abc import Iterator

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import (
    CommandWithProgress,
    cluster_argument,
    json_option,
)
from deployments.cli.output import print_report
from tasks.output.blocks import Block, Verbatim
from tasks.output.report import Report
from tasks.snapshots.format.signing import ensure_signing_key, format_public_key


class SigningKeyReport(Report):
    """Output of ``snapshots key``."""

    cluster: str
    public_key: str

    def render(self) -> Iterator[Block]:
        """Yield only the key, for scripts."""
        yield Verbatim(self.public_key)


@click.command("key", cls=CommandWithProgress)
@cluster_argument
@json_option
def run_snapshots_key(cluster_name: str, *, as_json: bool) -> int:
    """Print the public key with which this machine signs, for snapshots.signing.trusted_keys.

    If this machine has no key yet, one is created.
    """
    cluster = load_cluster_with_secrets(cluster_name)
    public_key = format_public_key(ensure_signing_key(cluster))
    return print_report(SigningKeyReport(cluster=cluster.name, public_key=public_key), as_json=as_json)
