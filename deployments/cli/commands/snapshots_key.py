"""``etcd-flows snapshots key``: print this machine's public signing key, or sign the backups of another key with it."""

from collections.abc import Iterator

import click
from pydantic import Field

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.output import print_message, print_report
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Wording
from tasks.base.output.blocks import Block, CommandLine, Headline, Verbatim
from tasks.base.output.plain import format_plain
from tasks.base.output.report import RenderOnly, Report
from tasks.base.overrides import Override
from tasks.data.snapshots import Keyring, Repository, SignatureReplacement
from tasks.errors import InputError
from tasks.machines.plans.render import render_plan


class SigningKeyReport(Report):
    """Output of ``snapshots key``."""

    cluster: str
    public_key: str
    previous_key: str = ""
    """The key in --sign-again; without that option, this and the following fields are empty."""
    planned: dict[str, list[str]] = Field(default_factory=dict)
    """What to sign, by store: ids of snapshots, `changes`, or `other`."""
    signed: dict[str, list[str]] = Field(default_factory=dict)
    """What was signed, by store; nothing with --plan."""
    failed: dict[str, Wording] = Field(default_factory=dict)
    """The error of each store that may still need the previous key."""
    is_plan: RenderOnly[bool] = False

    @property
    def exit_code(self) -> int:
        """1 if a store may still need the previous key."""
        return 1 if self.failed else 0

    def render(self) -> Iterator[Block]:
        """Yield only the key, for scripts; after signing, what to do next. The plan was shown before."""
        if not self.previous_key:
            yield Verbatim(self.public_key)
        elif self.failed:
            stores = ", ".join(self.failed)
            yield Headline(f"{self.cluster}: backups in {stores} may still need that key; don't remove it yet", "error")
        elif not self.is_plan:
            yield Headline(f"{self.cluster}: no backup in these stores needs that key any more", "ok")
            yield Verbatim(f"for a total loss, keep this machine's key with the age key: {self.public_key}")
            next_step = "remove that key from snapshots.signing.trusted_keys on all machines; then take a backup"
            yield CommandLine(Command("snapshot-backup", "--accept", Override.EARLIER_SETTINGS), next_step)


@click.command("key", cls=CommandWithProgress, examples=("prod-a", "prod-a --sign-again ed25519:11qY... --plan"))
@cluster_argument
@click.option(
    "--sign-again",
    "previous_key",
    metavar="KEY",
    help="Sign all that this trusted key has signed with this machine's key instead, so that KEY can be removed.",
)
@click.option("--plan", "plan_only", is_flag=True, help="With --sign-again: show the plan and change nothing.")
@json_option
def run_snapshots_key(cluster_name: str, *, previous_key: str | None, plan_only: bool, as_json: bool) -> int:
    """Print the public key with which this machine signs, for snapshots.signing.trusted_keys.

    If this machine has no key yet, one is created. Before you remove a key from that list, revoke its owner's access
    to the stores, and use --sign-again to keep its backups usable.
    """
    if plan_only and previous_key is None:
        raise InputError("--plan is used only with --sign-again", remedy="omit --plan to print the key")
    cluster = load_cluster_with_secrets(cluster_name)
    if previous_key is not None:
        return _sign_again(cluster, previous_key, plan_only=plan_only, as_json=as_json)
    public_key = Keyring(cluster).ensure_public_key(warns_if_unlisted=True)
    return print_report(SigningKeyReport(cluster=cluster.name, public_key=public_key), as_json=as_json)


def _sign_again(cluster: Cluster, previous_key: str, *, plan_only: bool, as_json: bool) -> int:
    """Show the plan, apply it, and check that nothing is left; returns the exit code."""
    signed: dict[str, list[str]] = {}
    with Repository.connect(cluster) as repository:
        replacement = SignatureReplacement(repository, previous_key)
        plan = replacement.plan
        if not as_json:
            print_message(format_plain(render_plan(plan, "store")))
        if not plan_only and not plan.empty:
            signed = replacement.apply()
    errors = replacement.errors
    report = SigningKeyReport(
        cluster=cluster.name,
        public_key=Keyring(cluster).public_key,
        previous_key=previous_key,
        planned={name: [*dict.fromkeys(step.name for step in plan.steps if step.host == name)] for name in plan.hosts},
        signed=signed,
        failed={name: error.message for name, error in errors.items()},
        is_plan=plan_only,
    )
    return print_report(report, as_json=as_json, errors=errors.values())
