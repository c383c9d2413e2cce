"""Storing data as a snapshot before it is replaced or deleted."""

from dataclasses import replace

from tasks.base.local.scratch import local_scratch_directory
from tasks.data.cluster.state import ClusterState
from tasks.data.kubernetes.api_server import find_api_servers
from tasks.data.snapshots.capture.importing import import_database, store_file
from tasks.data.snapshots.capture.upload import BackupRequest, open_upload_target
from tasks.data.snapshots.database.file import Database
from tasks.data.snapshots.format.manifest import SnapshotKind
from tasks.data.snapshots.verify.temporary_member import inspect_snapshot_file
from tasks.machines.hosts.static_pods import sort_kubernetes_versions
from tasks.machines.install.download import fetch_worker_tools
from tasks.machines.install.identity import timeline_to_sign


def preserve_database(
    state: ClusterState, database: Database, reason: str, kind: SnapshotKind = "safety", *, superseded_by: int = 0
) -> str:
    """Store the data of a member or a directory, which was copied to this machine; returns the snapshot's id.

    Args:
        superseded_by: Number of the timeline with which a restore replaces this data; 0 if there is none.

    Raises:
        EtcdFlowsError: No store has accepted it, or etcd does not start on a database without its log.
    """
    cluster = state.cluster
    request = BackupRequest(cluster, timeline_to_sign(cluster, state.facts, database.timeline), kind, reason=reason)
    request = replace(request, superseded_by=superseded_by)
    # Other data may be from before an upgrade of Kubernetes.
    with open_upload_target(cluster, _list_kubernetes_versions(state) if superseded_by else ()) as target:
        if database.facts:
            return store_file(request, target, database.path, database.facts, database.read_at).manifest.id
        tools = database.binaries or fetch_worker_tools(cluster)
        with local_scratch_directory() as scratch:
            inspection = inspect_snapshot_file(database.path, tools, scratch, skip_hash_check=True)
        return import_database(request, target, database, inspection).manifest.id


def _list_kubernetes_versions(state: ClusterState) -> tuple[str, ...]:
    """The versions of the API servers on the members' hosts; none unless all are known."""
    versions = [pod.version for pod in find_api_servers(state.cluster, state.facts).values() if pod.version]
    return sort_kubernetes_versions(versions) if len(versions) == len(state.cluster.hosts) else ()
