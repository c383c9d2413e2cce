"""Arguments and options that several commands in :mod:`deployments.cli.commands` have."""

from pathlib import Path

import click

from deployments.cli.command_builder import make_completer
from flows.declarations.options import TRUST_SIGNER_HELP

snapshot_argument = click.argument("snapshot", shell_complete=make_completer("SNAPSHOT"))
store_option = click.option(
    "--store", default="", metavar="NAME", help="Use only this store; by default all stores in the cluster file."
)
trust_signer_option = click.option(
    "--trust-signer", "signers", multiple=True, metavar="FINGERPRINT", help=TRUST_SIGNER_HELP
)
show_secrets_option = click.option("--show-secrets", is_flag=True, help="Also print the values of Kubernetes Secrets.")
scratch_option = click.option(
    "--scratch",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    help="Directory with free space for twice the database; by default $TMPDIR or /var/tmp.",
)
notify_option = click.option(
    "--notify",
    default="",
    envvar="ETCD_FLOWS_NOTIFY",
    metavar="TYPE/NAME",
    help="Prefect notification block that gets the messages about all clusters, in addition to their receivers. "
    "Default: the one used so far; `none` for no block.",
)
