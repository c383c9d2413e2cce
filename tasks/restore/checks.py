"""Reasons not to restore certain data into a cluster. Pure; all are checked before any member is stopped."""

from __future__ import annotations

from collections.abc import Collection

from tasks.config.cluster import Cluster
from tasks.config.command_line import format_cli_command
from tasks.errors import Refused
from tasks.etcd.versions import NEWEST_ETCD_VERSIONS, parse_version, version_features
from tasks.restore.contents import corrupt_snapshot_errors
from tasks.restore.source import RestoreSource


def restore_source_errors(
    cluster: Cluster, source: RestoreSource, uuid: str, accept: Collection[str], known: Collection[str] = ()
) -> tuple[Refused, ...]:
    """Reasons not to restore this data into this cluster.

    Args:
        uuid: The cluster's UUID on its hosts; empty if unknown.
        accept: Accepted checks, from :data:`tasks.restore.model.RESTORE_OVERRIDES`.
        known: Peer URLs and ids of the cluster's members: a file contains only these, not its cluster's name.
    """
    found = []
    if not source.has_checksum and "no-checksum" not in accept:
        other = "use one saved by etcdctl; if there is none" if source.name.startswith("file:") else "to restore it"
        message = f"{source.name} has no checksum, so damage can't be detected"
        found.append(Refused(message, remedy=f"{other}: --accept no-checksum"))
    other_uuid = bool(source.uuid and uuid) and source.uuid != uuid
    there = source.contents.members if source.contents and not source.cluster else ()
    foreign = bool(there and known) and set(known).isdisjoint(there)
    if (foreign or (source.cluster and (source.cluster != cluster.name or other_uuid))) and (
        "other-cluster" not in accept
    ):
        whose = f"has other members ({', '.join(there)})" if foreign else f"belongs to the cluster {source.cluster!r}"
        found.append(
            Refused(
                f"{source.name} {whose}{f' ({source.uuid})' if source.uuid else ''}; this is {cluster.name!r} "
                f"({uuid or 'unknown'})",
                remedy="to restore the other cluster's data into this one: --accept other-cluster",
            )
        )
    return (*found, *_version(cluster, source, accept), *corrupt_snapshot_errors(source, accept))


def _version(cluster: Cluster, source: RestoreSource, accept: Collection[str]) -> list[Refused]:
    wanted = cluster.release.version
    found = []
    if not version_features(wanted).bump_revision and "no-bump" not in accept:
        message = f"etcdutl {wanted} can't raise revisions (3.5.10 and later can): clients that cache them, such as "
        message += "Kubernetes, would silently work with wrong data"
        newest = NEWEST_ETCD_VERSIONS["3.5"]
        remedy = f'set `version: "{newest}"` below `etcd` in the cluster file, then run this again; only if no '
        found.append(Refused(message, remedy=f"{remedy}client caches revisions: --accept no-bump"))
    # The version of the data counts, not that of the member that it was read from: it may have been newer, in an
    # upgrade that was abandoned.
    needed = source.contents.storage_version if source.contents else ""
    mine, its = parse_version(wanted)[:2], parse_version(source.version or wanted)[:2]
    if needed and parse_version(f"{needed}.0")[:2] > mine:
        message = f"{source.name} can only be read by etcd {needed} or later, this cluster has {wanted}"
        remedy = f'set `version: "{NEWEST_ETCD_VERSIONS.get(needed, needed)}"` below `etcd` in the cluster file'
        found.append(Refused(message, remedy=remedy))
    elif its < mine and (mine != (its[0], its[1] + 1) or "other-version" not in accept):
        remedy = f"to restore it with etcd {wanted}: --accept other-version"
        if mine != (its[0], its[1] + 1):
            remedy = f"set `version` below `etcd` in the cluster file to a release of etcd {its[0]}.{its[1]}"
            if not source.name.startswith("file:"):
                clone = ("--from-snapshot", source.name, "--from-cluster", cluster.cli_argument, "--clone", "--plan")
                keys = cluster.command("restore-keys", "--from", source.name, "--prefix", "")
                remedy += f"; or restore only keys: {keys}; or write a cluster file new.yaml for another cluster, and "
                remedy += f"run: {format_cli_command('bootstrap-cluster', 'new.yaml', *clone)}"
        message = f"the snapshot is from etcd {source.version}, this cluster has {wanted}"
        found.append(Refused(message, remedy=remedy))
    return found
