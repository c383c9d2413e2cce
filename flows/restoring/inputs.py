"""Inputs of a restore: whether one is needed, the data, the members, and the new timeline."""

from __future__ import annotations

import secrets
import time
import uuid
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from flows.declarations.backups import DisasterRestore
from flows.reports.restore import RestoreResult, add_member_statuses
from flows.restoring.plan import RestoreDraft, RestoreInputs, make_draft
from tasks.cluster.fencing import check_old_members_fenced, unfenced_members_error
from tasks.cluster.inspect import advise_from_live_state
from tasks.cluster.member_status import get_member_statuses
from tasks.cluster.safety_snapshot import check_safety_snapshot_store
from tasks.cluster.state import ClusterState
from tasks.errors import Refused, raise_if_errors
from tasks.etcd.identity import find_cluster_uuid
from tasks.etcd.install import resolve_etcd_version
from tasks.etcd.unmanaged import user_change_errors
from tasks.etcd.versions import version_features
from tasks.etcd.worker_tools import release_for_snapshot
from tasks.pki.client import client_cert_paths
from tasks.plans.model import make_plan
from tasks.preflight.run import blocked_peer_errors
from tasks.restore.checks import restore_source_errors
from tasks.restore.contents import REVOKED_TTL_BY_LEASE_OPTION, restored_quota_notes, snapshot_contents_notes
from tasks.restore.estimates import LastKnownState, compute_revision_bump
from tasks.restore.fetch_source import FetchedSource, SnapshotChoice, prepare_snapshot_file
from tasks.restore.hooks import drop_hooks_on_lost_hosts
from tasks.restore.model import RestoredData
from tasks.restore.plan import FLOW
from tasks.restore.select_source import select_restore_source
from tasks.timelines import rules
from tasks.timelines.host_timelines import known_timeline_numbers
from tasks.timelines.record import TimelineSource as Origin
from tasks.timelines.record import new_timeline, new_timeline_number


def find_completed_restore(found: ClusterState, wanted: SnapshotChoice, *, plan_only: bool) -> RestoreResult | None:
    """The result if the current timeline was made from the named source, and its members serve; otherwise None.

    Raises:
        Refused: That restore was interrupted; the error names the command that finishes it.
    """
    made = found.find_timeline(found.current_timeline_number)
    name = Path(wanted.file).name if wanted.file else wanted.data_dir or wanted.snapshot
    if made is None or not name or name == "latest" or made.source.kind in ("empty", "adopted"):
        return None
    if not (made.source.name == name or (wanted.snapshot and made.source.name.startswith(name))):
        return None
    if rules.next_start_step(found.observed):
        raise advise_from_live_state(found).to_error("this data was being restored when the run was interrupted")
    if found.quorum is None:
        return None
    result = RestoreResult(make_plan(FLOW, found.cluster.name, ()), applied=False, timeline=made)
    return result if plan_only else add_member_statuses(result, found.cluster.with_only_hosts(found.quorum.healthy))


def check_restore_allowed(found: ClusterState, wanted: SnapshotChoice, options: DisasterRestore) -> None:
    """Refuse if less than a restore is enough, or if hosts may have newer data.

    A cluster can be restored to an earlier state at any time, if the operator names that.

    Raises:
        Refused: A host has to be corrected, brought back or given up; or starting or replacing members is enough.
    """
    wrong = [name for name in options.dead if name in found.facts]
    if wrong:
        raise Refused(
            f"{wrong[0]} is declared lost, but it responds", remedy=f"omit --dead {wrong[0]}, or switch it off"
        )
    if found.blocking_errors.keys() - {*options.dead} or found.unmounted:
        raise advise_from_live_state(found).to_error()
    silent = [name for name in found.unreachable_hosts if name not in options.dead]
    if silent:
        give_up = " ".join(f"--dead {name}" for name in silent)
        raise Refused(
            f"{', '.join(silent)} unreachable: the newest data may be there",
            remedy=f"bring {', '.join(silent)} back; only if that is impossible, add {give_up}",
        )
    raise_if_errors(user_change_errors(found.cluster.with_only_hosts(found.facts), found.facts))
    if any(host.reach == "cut" for host in found.observed.hosts):
        raise advise_from_live_state(found).to_error()
    if not wanted.is_explicit and rules.advise_recovery(found.observed._replace(store=((1, 1),))) in (
        "start",
        "replace",
        "healthy",
    ):
        listing = found.cluster.command("snapshots list")
        otherwise = f"to replace all data on purpose, add --snapshot latest, or an id from `{listing}`"
        advice = advise_from_live_state(found)
        raise replace(advice, headline=f"no restore is needed: {advice.headline}").to_error(otherwise=otherwise)
    if rules.has_split_brain_risk(found.observed) and "old-members-off" not in options.accept:
        raise unfenced_members_error(", ".join(options.dead) or "the cluster's previous machines")
    if "blocked-peers" not in options.accept:
        raise_if_errors(blocked_peer_errors(found.cluster, found.facts))


def prepare_restore(
    found: ClusterState, source: SnapshotChoice, options: DisasterRestore, scratch: Path, *, named: bool
) -> RestoreDraft:
    """Plan a restore of existing members.

    Args:
        named: Whether the operator has named the source, and not only approved a plan with it.
    """
    # Without a quorum, the newest data is what is restored, and is stored for that.
    answers = bool(get_member_statuses(found.cluster, found.facts)) and (found.quorum is not None or source.is_explicit)
    if answers:
        check_safety_snapshot_store(found.cluster, options.accept)
    obtained = select_restore_source(found, source, options.accept, scratch, plan_only=options.plan_only)
    hooks = drop_hooks_on_lost_hosts(found.cluster, options.dead)
    found = replace(found, cluster=replace(found.cluster, restore=hooks))
    request = RestoreRequest(options.accept, options.leases, options.requested_by, options.reason)
    inputs, found = build_restore_inputs(found, obtained, request, scratch, named=named)
    return make_draft(replace(inputs, answers=answers), found)


@dataclass(frozen=True)
class RestoreRequest:
    """Options of all flows that restore a snapshot.

    Args:
        leases: Value of ``--leases``.
        clone: Whether the restored cluster is a copy with a new identity.
        creates_cluster: Whether the cluster is created on hosts without data.
    """

    accept: tuple[str, ...] = ()
    leases: str = ""
    requested_by: str = ""
    reason: str = ""
    clone: bool = False
    creates_cluster: bool = False


def build_restore_inputs(
    found: ClusterState,
    obtained: FetchedSource,
    request: RestoreRequest,
    scratch: Path,
    *,
    named: bool,
    flow: str = FLOW,
) -> tuple[RestoreInputs, ClusterState]:
    """Check the data, write the file that all members get, and define the new timeline.

    Returns:
        The inputs, and the situation with the version of etcd that the restored members run.
    """
    source, accept = obtained.source, request.accept
    cluster = resolve_etcd_version(
        found.cluster, found.facts, release_for_snapshot(found.cluster.release, source.version).version
    )
    found, known = replace(found, cluster=cluster), find_cluster_uuid(cluster, found.facts)
    urls = [url for host in cluster.hosts for url in (host.peer_url,)]
    ids = [text for one in obtained.members for text in (one.id, *one.peer_urls)]
    raise_if_errors(
        restore_source_errors(
            cluster, source, known, accept, [*urls, *ids] if ids or not request.creates_cluster else ()
        )
    )
    if not request.clone:
        fenced = (
            not request.creates_cluster or "old-members-off" in accept
        )  # existing hosts know the members that matter
        check_old_members_fenced(cluster, obtained.members, client_cert_paths(cluster.pki).ca, fenced=fenced)
    lost = rules.has_split_brain_risk(found.observed)
    members = cluster.with_only_hosts(found.facts) if lost and not request.creates_cluster else cluster
    names = [host.name for host in members.hosts if host.name not in found.lost_hosts]  # its user may have been deleted
    prepared = prepare_snapshot_file(cluster, obtained, request.leases, scratch, names=names)
    reached = max((one.revision for one in get_member_statuses(cluster, found.facts).values()), default=0)
    newest, last = max(obtained.newest_revision, reached), obtained.last_known_state
    if reached - source.revision > (last.revisions_ahead if last else 0):
        last = LastKnownState(reached - source.revision, "the members")
    bump = 0
    if version_features(cluster.release.version).bump_revision and not request.clone:
        bump = compute_revision_bump(prepared.revision, newest, time.time() - source.taken_at)
    numbers = {*known_timeline_numbers(found.facts.values()), source.timeline}
    timeline = new_timeline(
        members,
        new_timeline_number(datetime.now(UTC), numbers),
        (not request.clone and (known or source.uuid)) or str(uuid.uuid4()),
        secrets.token_hex(8),
        Origin(_kind(source.name), source.name.removeprefix("file:"), source.timeline, source.revision),
        first_revision=prepared.revision + bump if bump else 0,
        clone=request.clone,
        requested_by=request.requested_by,
        reason=request.reason,
    )
    restoration = RestoredData(
        timeline,
        source,
        prepared.sha256,
        prepared.bytes,
        prepared.has_checksum,
        prepared.revision,
        prepared.keys,
        bump,
        REVOKED_TTL_BY_LEASE_OPTION[request.leases],
        prepared.compacted,
        found.lost_hosts,
        request.creates_cluster,
    )
    contents = snapshot_contents_notes(cluster, restoration, source.contents, found.views.values())
    notes = (*obtained.notes, *contents, *restored_quota_notes(cluster, restoration))
    inputs = RestoreInputs(cluster, restoration, prepared, named, answers=False, notes=notes, last=last)
    return replace(inputs, flow=flow), found


def _kind(name: str) -> Literal["snapshot", "file", "directory"]:
    return "file" if name.startswith("file:") else "directory" if ":" in name or "/" in name else "snapshot"
