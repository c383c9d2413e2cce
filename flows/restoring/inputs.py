"""Inputs of a restore: whether one is needed, the data, the members, and the new timeline."""

from __future__ import annotations

import secrets
import time
import uuid
from collections.abc import Collection
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from flows.declarations.backups import DisasterRestore
from flows.restoring.newest import choose_data
from flows.restoring.plan import RestoreDraft, RestoreInputs, make_draft
from flows.restoring.report import RestoreResult, with_members
from flows.restoring.source import Obtained, SnapshotChoice, prepare
from flows.steps.members import advise_now, answering
from flows.steps.preflight import blocked_peers
from flows.steps.snapshots import take_snapshot
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, Refused, refuse
from tasks.etcd.foreign import other_users
from tasks.etcd.identity import known_uuid
from tasks.etcd.install import settle_version
from tasks.etcd.versions import traits
from tasks.etcd.worker_tools import release_for
from tasks.members.situation import Situation
from tasks.pki.client import client_files
from tasks.plan import make_plan
from tasks.reporting.progress import emit
from tasks.restore.contents import REVOKED, contents_notes, space_notes
from tasks.restore.elsewhere import may_return, refuse_elsewhere
from tasks.restore.estimates import LastKnownState, decide_bump
from tasks.restore.hooks import skip_lost_hosts
from tasks.restore.plan import FLOW
from tasks.restore.restoration import Restoration
from tasks.restore.sources import source_refusals
from tasks.timelines import rules
from tasks.timelines.hosts import known_numbers
from tasks.timelines.record import Source as Origin
from tasks.timelines.record import new_number, new_timeline


def finished(found: Situation, wanted: SnapshotChoice, *, plan_only: bool) -> RestoreResult | None:
    """The result if the current timeline was made from the named source, and its members serve; otherwise None.

    Raises:
        Refused: That restore was interrupted; the error names the command that finishes it.
    """
    made = found.record(found.current)
    name = Path(wanted.file).name if wanted.file else wanted.data_dir or wanted.snapshot
    if made is None or not name or name == "latest" or made.source.kind in ("empty", "adopted"):
        return None
    if not (made.source.name == name or (wanted.snapshot and made.source.name.startswith(name))):
        return None
    if rules.start(found.now):
        raise advise_now(found).refusal("this data was being restored when the run was interrupted")
    if found.seen is None:
        return None
    result = RestoreResult(make_plan(FLOW, found.cluster.name, ()), applied=False, timeline=made)
    return result if plan_only else with_members(result, found.cluster.only(found.seen.healthy))


def refuse_needless(found: Situation, wanted: SnapshotChoice, options: DisasterRestore) -> None:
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
    if found.obstacles.keys() - {*options.dead} or found.unmounted:
        raise advise_now(found).refusal()
    silent = [name for name in found.silent if name not in options.dead]
    if silent:
        give_up = " ".join(f"--dead {name}" for name in silent)
        raise Refused(
            f"{', '.join(silent)} unreachable: the newest data may be there",
            remedy=f"bring {', '.join(silent)} back; only if that is impossible, add {give_up}",
        )
    refuse(other_users(found.cluster.only(found.facts), found.facts))
    if any(host.reach == "cut" for host in found.now.hosts):
        raise advise_now(found).refusal()
    if not wanted.named and rules.advise(found.now._replace(store=((1, 1),))) in ("start", "replace", "healthy"):
        listing = found.cluster.command("snapshots list")
        otherwise = f"to replace all data on purpose, add --snapshot latest, or an id from `{listing}`"
        advice = advise_now(found)
        raise replace(advice, headline=f"no restore is needed: {advice.headline}").refusal(otherwise=otherwise)
    if rules.may_serve_elsewhere(found.now) and "old-members-off" not in options.accept:
        raise may_return(", ".join(options.dead) or "the cluster's previous machines")
    if "blocked-peers" not in options.accept:
        refuse(blocked_peers(found.cluster, found.facts))


def draw_up(
    found: Situation, source: SnapshotChoice, options: DisasterRestore, scratch: Path, *, named: bool
) -> RestoreDraft:
    """Plan a restore of existing members.

    Args:
        named: Whether the operator has named the source, and not only approved a plan with it.
    """
    # Without a quorum, the newest data is what is restored, and is stored for that.
    answers = bool(answering(found.cluster, found.facts)) and (found.seen is not None or source.named)
    if answers:
        refuse_without_store(found.cluster, options.accept)
    obtained = choose_data(found, source, options.accept, scratch, plan_only=options.plan_only)
    hooks = skip_lost_hosts(found.cluster, options.dead)
    found = replace(found, cluster=replace(found.cluster, restore=hooks))
    request = RestoreRequest(options.accept, options.leases, options.requested_by, options.reason)
    inputs, found = new_inputs(found, obtained, request, scratch, named=named)
    return make_draft(replace(inputs, answers=answers), found)


@dataclass(frozen=True)
class RestoreRequest:
    """Options of all flows that restore a snapshot.

    Args:
        leases: Value of ``--leases``.
        clone: Whether the restored cluster is a copy with a new identity.
        new: Whether the cluster is created on hosts without data.
    """

    accept: tuple[str, ...] = ()
    leases: str = ""
    requested_by: str = ""
    reason: str = ""
    clone: bool = False
    new: bool = False


def new_inputs(
    found: Situation, obtained: Obtained, request: RestoreRequest, scratch: Path, *, named: bool, flow: str = FLOW
) -> tuple[RestoreInputs, Situation]:
    """Check the data, write the file that all members get, and define the new timeline.

    Returns:
        The inputs, and the situation with the version of etcd that the restored members run.
    """
    source, accept = obtained.source, request.accept
    cluster = settle_version(found.cluster, found.facts, release_for(found.cluster.release, source.version).version)
    found, known = replace(found, cluster=cluster), known_uuid(cluster, found.facts)
    urls = [url for host in cluster.hosts for url in (host.peer_url,)]
    ids = [text for one in obtained.members for text in (one.id, *one.peer_urls)]
    refuse(source_refusals(cluster, source, known, accept, [*urls, *ids] if ids or not request.new else ()))
    if not request.clone:
        fenced = not request.new or "old-members-off" in accept  # existing hosts know the members that matter
        refuse_elsewhere(cluster, obtained.members, client_files(cluster.pki).ca, fenced=fenced)
    lost = rules.may_serve_elsewhere(found.now)
    members = cluster.only(found.facts) if lost and not request.new else cluster
    names = [host.name for host in members.hosts if host.name not in found.dead]  # its user may have been deleted
    prepared = prepare(cluster, obtained, request.leases, scratch, names=names)
    reached = max((one.revision for one in answering(cluster, found.facts).values()), default=0)
    newest, last = max(obtained.newest, reached), obtained.last
    if reached - source.revision > (last.newer if last else 0):
        last = LastKnownState(reached - source.revision, "the members")
    bump = 0
    if traits(cluster.release.version).bump_revision and not request.clone:
        bump = decide_bump(prepared.revision, newest, time.time() - source.taken)
    numbers = {*known_numbers(found.facts.values()), source.timeline}
    timeline = new_timeline(
        members,
        new_number(datetime.now(UTC), numbers),
        (not request.clone and (known or source.uuid)) or str(uuid.uuid4()),
        secrets.token_hex(8),
        Origin(_kind(source.name), source.name.removeprefix("file:"), source.timeline, source.revision),
        first_revision=prepared.revision + bump if bump else 0,
        clone=request.clone,
        requested_by=request.requested_by,
        reason=request.reason,
    )
    restoration = Restoration(
        timeline,
        source,
        prepared.sha256,
        prepared.bytes,
        prepared.hashed,
        prepared.revision,
        prepared.keys,
        bump,
        REVOKED[request.leases],
        prepared.compacted,
        found.dead,
        request.new,
    )
    contents = contents_notes(cluster, restoration, source.contents, found.views.values())
    notes = (*obtained.notes, *contents, *space_notes(cluster, restoration))
    inputs = RestoreInputs(cluster, restoration, prepared, named, answers=False, notes=notes, last=last)
    return replace(inputs, flow=flow), found


def _kind(name: str) -> Literal["snapshot", "file", "directory"]:
    return "file" if name.startswith("file:") else "directory" if ":" in name or "/" in name else "snapshot"


def _not_stored(why: str, remedy: str | None = None) -> Refused:
    usual = "make sure that a member responds (check-cluster) and a store in the cluster file is writable"
    return Refused(
        f"the members' current data could not be stored: {why}",
        remedy=f"{remedy or usual}; only if the current data is not needed: --accept no-safety-snapshot",
    )


def refuse_without_store(cluster: Cluster, accept: Collection[str]) -> None:
    """Refuse if there is no store for the members' current data, unless this was accepted (``no-safety-snapshot``)."""
    if not cluster.snapshots.stores and "no-safety-snapshot" not in accept:
        raise _not_stored("no store for snapshots is configured in the cluster file")


def safety_snapshot(found: Situation, accept: Collection[str], reason: str) -> str:
    """Store the members' current data as a snapshot of the kind ``safety``; the caller holds the cluster's lock.

    Returns:
        The snapshot's id; empty if it could not be taken and this was accepted (``no-safety-snapshot``).

    Raises:
        Refused: It could not be taken, and this was not accepted.
    """
    emit("phase", "store the members' current data")
    try:
        return take_snapshot(found.cluster, found.record(found.current), "safety", reason).manifest.id
    except EtcdFlowsError as error:
        if "no-safety-snapshot" in accept:
            emit("warning", f"the members' current data is not stored (--accept no-safety-snapshot): {error.message}")
            return ""
        raise _not_stored(error.message, error.remedy) from error
