"""``etcd-flows snapshots``: the commands and their options. Everything that they need is imported when they run."""

from __future__ import annotations

from pathlib import Path

import click

from deployments.cli.command_builder import (
    FullHelpGroup,
    cluster_argument,
    delegate_to,
    json_option,
    make_completer,
    with_flow_options,
)
from flows.declarations.backups import RestoreKeys

_snapshot_argument = click.argument("snapshot", shell_complete=make_completer("SNAPSHOT"))
_store_option = click.option(
    "--store", default="", metavar="NAME", help="Use only this store; by default all stores in the cluster file."
)
show_secrets_option = click.option("--show-secrets", is_flag=True, help="Also print the values of Kubernetes Secrets.")


@click.group(cls=FullHelpGroup)
def snapshots() -> None:
    """List, copy, browse and fetch snapshots.

    SNAPSHOT is `latest`, an id or its first characters, 'before 2026-11-24T14:30' (UTC, or with an offset: +01:00), or
    the state 'at 2026-11-24 14:32:10' or 'at revision 123456'.
    """


@snapshots.command("list", examples=("prod-a --store local",))
@cluster_argument
@_store_option
@click.option("--pinned", is_flag=True, help="List only pinned snapshots.")
@json_option
@delegate_to("cli.commands.snapshots_list:run_snapshots_list")
def list_() -> None:
    """List all snapshots, newest first, and manifests that are ignored because they are damaged or not trusted."""


@snapshots.command(examples=("prod-a latest",))
@cluster_argument
@_snapshot_argument
@_store_option
@json_option
@delegate_to("cli.commands.snapshots_show:run_snapshots_show")
def show() -> None:
    """Show everything that is known about a snapshot."""


@snapshots.command(examples=("prod-a latest",))
@cluster_argument
@_snapshot_argument
@click.argument("destination", type=click.Path(path_type=Path), required=False)
@_store_option
@json_option
@delegate_to("cli.commands.snapshots_fetch:run_snapshots_fetch")
def fetch() -> None:
    """Fetch a snapshot as a plain database file, decrypted, decompressed and checked; by default ./ID.db."""


_scratch_option = click.option(
    "--scratch",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    help="Directory with free space for twice the database; by default the system's temporary directory.",
)


@snapshots.command(examples=("prod-a latest /registry/ --depth 1",))
@cluster_argument
@_snapshot_argument
@click.argument("prefix", default="")
@click.option(
    "--depth", default=2, show_default=True, type=click.IntRange(0), help="Levels of keys to list below the prefix."
)
@_scratch_option
@_store_option
@json_option
@delegate_to("cli.commands.snapshots_browse:run_snapshots_browse")
def browse() -> None:
    """Count keys and bytes in a snapshot by prefix, and list the largest keys; no value is shown."""


@snapshots.command(
    examples=(
        "prod-a latest --resource deployments --namespace shop --name web",
        "prod-a 'at 2026-11-24 14:30' --namespace shop --diff",
    )
)
@cluster_argument
@_snapshot_argument
@click.argument("keys", nargs=-1, metavar="[KEY]...")
@with_flow_options(RestoreKeys, "prefixes", "resources", "namespaces", "names", "kubernetes_prefix")
@click.option("--diff", is_flag=True, help="Show what has changed since, in the running cluster.")
@show_secrets_option
@_scratch_option
@_store_option
@delegate_to("cli.commands.snapshots_browse:run_snapshots_get")
def get() -> None:
    """Print values of a snapshot; Kubernetes objects as `kubectl get -o yaml` does."""


@snapshots.command(
    context_settings={"ignore_unknown_options": True},
    examples=("prod-a latest -- get --prefix /registry/pods --keys-only",),
)
@cluster_argument
@_snapshot_argument
@click.argument("words", nargs=-1, required=True, metavar="-- ARGUMENT...", type=click.UNPROCESSED)
@_scratch_option
@_store_option
@delegate_to("cli.commands.snapshots_browse:run_snapshots_etcdctl")
def etcdctl() -> None:
    """Run etcdctl on the keys of a snapshot, without restoring it."""


@snapshots.command(examples=("prod-a --from local --to offsite",))
@cluster_argument
@click.argument("snapshots", nargs=-1, metavar="[SNAPSHOT]...", shell_complete=make_completer("SNAPSHOT"))
@click.option("--from", "source", required=True, metavar="STORE", help="Store to copy from.")
@click.option("--to", "target", required=True, metavar="STORE", help="Store to copy to.")
@click.option("--pin", "pin_reason", default="", metavar="REASON", help="Pin the copies, so that retention keeps them.")
@json_option
@delegate_to("cli.commands.snapshots_copy:run_snapshots_copy")
def copy() -> None:
    """Copy snapshots to another store and verify the copies.

    By default, copies all valid snapshots and stored changes that the other store lacks.
    """


@snapshots.command()
@cluster_argument
@click.argument("snapshots", nargs=-1, metavar="[SNAPSHOT]...", shell_complete=make_completer("SNAPSHOT"))
@click.option("--plan", "plan_only", is_flag=True, help="Show the plan and change nothing.")
@_store_option
@json_option
@delegate_to("cli.commands.snapshots_undelete:run_snapshots_undelete")
def undelete() -> None:
    """Recover snapshots that were deleted or overwritten in a versioned bucket.

    By default those that retention would keep. Nothing is deleted, and no object lock is shortened. Credentials need
    s3:ListBucketVersions, s3:GetObjectVersion and s3:PutObject.
    """


@snapshots.command(examples=("prod-a 20261124T1554 --reason 'before the migration'",))
@cluster_argument
@_snapshot_argument
@click.option("--reason", required=True, help="Why the snapshot has to stay; `snapshots show` prints it.")
@_store_option
@json_option
@delegate_to("cli.commands.snapshots_pin:run_snapshots_pin")
def pin() -> None:
    """Pin a snapshot in all stores that have it, so that retention keeps it."""


@snapshots.command()
@cluster_argument
@_snapshot_argument
@click.option("--reason", default="", help="Why the snapshot may be removed now.")
@_store_option
@json_option
@delegate_to("cli.commands.snapshots_pin:run_snapshots_unpin")
def unpin() -> None:
    """Unpin a snapshot, so that retention may remove it."""


@snapshots.command("import", examples=("prod-a snapshot.db --reason 'by cron on the old site'",))
@cluster_argument
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.option(
    "--reason", default="", metavar="TEXT", help="Why it is imported, and from where; recorded in the manifest."
)
@click.option(
    "--etcd-version",
    default="",
    metavar="VERSION",
    help="Version of etcd that wrote the file; by default that of the cluster.",
)
@_scratch_option
@_store_option
@json_option
@delegate_to("cli.commands.snapshots_import:run_snapshots_import")
def import_() -> None:
    """Import a file written by `etcdctl snapshot save`, or a copy of member/snap/db."""


@snapshots.command(examples=("prod-a found --from s3://etcd-backups --identity age.key --host etcd-11=10.1.0.11",))
@cluster_argument
@click.argument("destination", type=click.Path(path_type=Path))
@click.option(
    "--from",
    "place",
    default="",
    metavar="PLACE",
    help=(
        "Location of the store: /DIRECTORY, s3://BUCKET/PREFIX or azure://ACCOUNT/CONTAINER/PREFIX. CLUSTER is "
        "then the name of the lost cluster."
    ),
)
@click.option("--endpoint", default="", metavar="URL", help="URL of the server; by default that of AWS or Azure.")
@click.option("--region", default="", metavar="NAME", help="Region of the S3 server.")
@click.option("--ca", default="", metavar="FILE", help="CA certificate of the server.")
@click.option(
    "--signer", default="", metavar="KEY", help="Public key that verifies the signatures of snapshots (ed25519:...)."
)
@click.option("--identity", default="", metavar="FILE", help="age key that decrypts the backups.")
@click.option("--snapshot", default="latest", show_default=True, help="Use the bundle of this snapshot.")
@click.option("--host", "hosts", multiple=True, metavar="NAME=ADDRESS", help="New host of the cluster. Repeatable.")
@json_option
@delegate_to("cli.commands.snapshots_bundle:run_snapshots_bundle")
def bundle() -> None:
    """Recover cluster file and CA from a store after the loss of all hosts and the machine that ran etcd-flows.

    They are written to a new directory. With --from, no cluster file is needed. Credentials for S3 are taken from the
    environment (AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY) or a profile.
    """


@snapshots.command()
@cluster_argument
@json_option
@delegate_to("cli.commands.snapshots_key:run_snapshots_key")
def key() -> None:
    """Print the public key that verifies snapshots, to be set as snapshots.signing.public_key on other machines."""
