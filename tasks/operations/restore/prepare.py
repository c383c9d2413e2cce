"""Preparing a restore on the worker: fetch the data, check it, write the file for the hosts, define the timeline."""

import secrets
import time
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.config.current_cluster import use_cluster
from tasks.base.local.scratch import translate_write_errors
from tasks.base.output.progress import report_if_slow, report_phase
from tasks.base.overrides import Override
from tasks.base.run import task
from tasks.data.cluster.inspect import refresh_state
from tasks.data.cluster.member_status import get_current_statuses, hosts_with_running_member
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import (
    Loss,
    RestoreSource,
    fetch_source,
    select_restore_source,
)
from tasks.data.kubernetes.api_server import find_api_servers
from tasks.data.snapshots.database import Database, DatabaseEdits
from tasks.errors import EtcdFlowsError
from tasks.health.advice.restore import list_other_sources
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.connection import REQUEST_TIMEOUT_SECONDS
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.binaries import resolve_etcd_version
from tasks.machines.install.identity import find_cluster_uuid
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.releases.etcd_tools import release_for_snapshot
from tasks.machines.releases.etcd_versions import version_features
from tasks.machines.timelines.host_timelines import known_timeline_numbers
from tasks.machines.timelines.record import Timeline, new_timeline, new_timeline_number
from tasks.operations.restore.auth import check_auth_stays_enabled
from tasks.operations.restore.checks import check_source_allowed
from tasks.operations.restore.contents import (
    is_near_quota,
    plan_database_changes,
    restored_quota_notes,
    snapshot_contents_notes,
)
from tasks.operations.restore.declared_users import plan_restored_users
from tasks.operations.restore.encryption import check_api_servers_can_decrypt
from tasks.operations.restore.hooks import select_hooks
from tasks.operations.restore.leases import choose_revoked_ttl
from tasks.operations.restore.model import Restore, RestoredData, RestoreRequest, select_members
from tasks.operations.restore.previous_auth import find_previous_auth, find_serving_auth
from tasks.operations.restore.revision_bump import compute_revision_bump


@task("fetch-snapshot")
@report_phase("find and read the data to restore")
def fetch_restore_source(state: ClusterState, request: RestoreRequest, scratch: Path) -> RestoreSource:
    """Find the data to restore, on the hosts or in the stores, and fetch it into the scratch directory.

    Raises:
        InputError: There is no such data.
        Refused: The operator has to name the source.
        SnapshotError: The data can't be read.
    """
    return select_restore_source(state, request.source_to_fetch, request.accept, scratch, list_other_sources)


@task("fetch-snapshot")
@report_phase("find and read the data to restore")
def fetch_source_of(owner: Cluster, request: RestoreRequest, scratch: Path) -> RestoreSource:
    """Fetch the snapshot for a new cluster from the stores of its owner, which may be the same cluster.

    A damaged one is marked as such, except by a plan, or for a clone.

    Raises:
        InputError: There is no such snapshot.
        SnapshotError: It is damaged.
    """
    with use_cluster(owner):  # errors about the stores name commands for their cluster
        choice = replace(request.choice, is_data_lost=True)
        return fetch_source(owner, choice, request.accept, scratch, marks_damage=not request.clone)


@task("prepare-restore")
@report_phase("check the data, and prepare it for the hosts")
def prepare_restore(state: ClusterState, source: RestoreSource, request: RestoreRequest, scratch: Path) -> Restore:
    """Check the data, prepare what all members get, and define the new timeline. No host is changed.

    Raises:
        Refused: The data does not belong to this cluster, is incompatible with its etcd version, would turn its
            authentication off, or is encrypted with a key that its API servers lack.
        SnapshotError: There is not enough disk space on the worker.
    """
    release = release_for_snapshot(state.cluster.release, source.original.version)
    cluster = resolve_etcd_version(state.cluster, state.facts, release.version)
    state = replace(state, cluster=replace(cluster, restore=select_hooks(cluster, request)))
    check_source_allowed(state, source, request)
    previous_auth = None if request.clone else find_previous_auth(state, source)
    users = plan_restored_users(state, source, previous_auth)
    cluster = replace(users.cluster, file_status=cluster.file_status)
    state = replace(state, cluster=cluster)
    if cluster.clients is None:  # otherwise, the restore enables authentication in any data
        check_auth_stays_enabled(previous_auth, source, request.accept, request.choice.option)

    loss = Loss() if request.clone else source.compute_loss(state, creates_cluster=request.creates_cluster)
    # A restore of the newest data is rolled back if there are later writes.
    loss = replace(loss, has_later_writes=bool(state.views) and request.choice.is_explicit and not request.clone)
    members = select_members(state, request)
    names = [host.name for host in members.hosts if host.name not in state.lost_hosts]  # its user may have been deleted
    planned_at = request.approval_asked_at or time.time()
    revoked_ttl = choose_revoked_ttl(request.leases, source, state.facts.values(), planned_at)
    edits = plan_database_changes(source.contents, revoked_ttl, names, login=cluster.client_login)
    edits = replace(edits, users=users.changed)
    if cluster.clients is not None:  # they include ours
        edits = replace(edits, admins=(), password_admin=None)
    file, excerpt = write_restored_files(cluster, source.database, edits, scratch)
    revision = edits.revision if edits.deleted_keys else source.contents.last_record
    if not request.creates_cluster and Override.OLD_ENCRYPTION_KEY not in request.accept:
        check_api_servers_can_decrypt(state, source, file.path, edits.deleted_keys)

    statuses = get_current_statuses(state)
    members_revision = max((status.revision for status in statuses.values()), default=0)
    bump = 0
    if version_features(cluster.release.version).bump_revision and not request.clone:
        newest_revision = max(source.others.newest_stored_revision, members_revision)
        bump = compute_revision_bump(revision, newest_revision, time.time() - source.original.taken_at)

    data = RestoredData(
        timeline=_define_timeline(state, members, source, revision + bump if bump else 0, revoked_ttl, request),
        source=source,
        file=file,
        revision=revision,
        keys=source.contents.keys - len(edits.deleted_keys),
        revision_bump=bump,
        revoked_ttl=revoked_ttl,
        compacted=file is not source.database,
        lost_hosts=state.lost_hosts,
        creates_cluster=request.creates_cluster,
    )
    has_api_servers = bool(find_api_servers(cluster, state.facts))
    starts_kubernetes = has_api_servers and (request.creates_cluster or Override.NO_HOOKS not in request.accept)
    contents_notes = snapshot_contents_notes(cluster, data, previous_auth, starts_kubernetes=starts_kubernetes)
    return Restore(
        state,
        request,
        data,
        excerpt,
        authority=load_ca_without_key(cluster),
        source_notes=(*source.notes, *contents_notes, *users.notes, *restored_quota_notes(cluster, data)),
        initial_loss=loss,
        current_keys=_count_current_keys(state),
        planned_at=time.time(),
        previous_auth=previous_auth,
    )


def write_restored_files(
    cluster: Cluster, database: Database, edits: DatabaseEdits, scratch: Path
) -> tuple[Database, Path]:
    """Return the file for the hosts, and its edited excerpt. It is the source, unless its history would fill the quota.

    Raises:
        SnapshotError: There is not enough disk space.
    """
    with translate_write_errors(scratch), report_if_slow(f"preparing {database.path.name} for the restore"):
        if is_near_quota(cluster, database.digest.bytes):
            # A member's data, which is still to be stored as it is, has a directory of its own.
            target = database.path if database.path.parent == scratch else scratch / "prepared.db"
            database = database.write_without_history(target)
        return database, database.write_edited_excerpt(edits, scratch)


def _count_current_keys(state: ClusterState) -> int | None:
    """Ask one member that serves. The number is only shown, so there is no retry, and no restore fails for it."""
    for host in hosts_with_running_member(state.cluster, state.facts):
        if host.name in state.serving_members:
            with suppress(EtcdFlowsError), connect_member(host) as connection:
                return connection.count_keys(timeout=REQUEST_TIMEOUT_SECONDS)
            break
    return None


def refresh_restore(restore: Restore, facts: Mapping[str, HostFacts]) -> Restore:
    """The same restore for the hosts as they are now: with the facts that were read under the lock.

    Raises:
        Refused: Authentication was enabled since the plan was made, and the restore would turn it off.
    """
    state, request = refresh_state(restore.state, facts), restore.request
    if restore.cluster.clients is None:
        check_auth_stays_enabled(find_serving_auth(state), restore.data.source, request.accept, request.choice.option)
    return replace(restore, state=state, authority=load_ca_without_key(restore.cluster))


def _define_timeline(
    state: ClusterState,
    members: Cluster,
    source: RestoreSource,
    first_revision: int,
    revoked_ttl: int,
    request: RestoreRequest,
) -> Timeline:
    known_numbers = {*known_timeline_numbers(state.facts.values()), source.timeline}
    cluster_uuid = "" if request.clone else find_cluster_uuid(state.cluster, state.facts) or source.uuid
    return new_timeline(
        members,
        new_timeline_number(datetime.now(UTC), known_numbers),
        cluster_uuid or str(uuid.uuid4()),
        secrets.token_hex(8),
        source.in_timeline,
        first_revision=first_revision,
        revoked_ttl=revoked_ttl,
        clone=request.clone,
        requested_by=request.requested_by,
        reason=request.reason,
    )
