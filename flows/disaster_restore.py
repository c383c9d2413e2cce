"""disaster-restore: restore a whole cluster, verify it, and report how long that took.

Manual equivalent: find the newest data, copy it to every host, stop etcd everywhere, run `etcdutl snapshot restore` for
each member with matching flags, correct the settings, and start the members. This flow never changes existing data
directories: it writes the restored data next to them, and switches each member to it.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from flows.declarations.backups import DisasterRestore
from flows.reports.restore import (
    RestoreResult,
    add_member_statuses,
    publish_restore_failed,
    publish_restore_interrupted,
    publish_restore_metrics,
    publish_restore_report,
    restore_event_payload,
)
from flows.restoring.inputs import check_restore_allowed, find_completed_restore, prepare_restore
from flows.restoring.plan import RestoreDraft, RestoreProgress, again, apply_restore, unknown_loss
from flows.runtime.approval import build_approval_request, check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, apply_change
from tasks.cluster.data_dir_reader import restore_scratch_dir
from tasks.cluster.facts import gather_facts
from tasks.cluster.inspect import inspect_members
from tasks.cluster.locking import cluster_lock
from tasks.cluster.safety_snapshot import take_safety_snapshot
from tasks.cluster.state import from_data_dir_args
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, InputError
from tasks.output.events import publish_event
from tasks.output.progress import emit
from tasks.plans.model import RunContext
from tasks.plans.render import publish_plan
from tasks.restore.estimates import describe_data_loss
from tasks.restore.fetch_source import SnapshotChoice, check_store_configured, upload_pending_changes
from tasks.restore.hooks import check_hook_secrets
from tasks.restore.plan import previous_states
from tasks.snapshots.backup.run import take_snapshot


@cluster_flow(DisasterRestore, on_cancellation=[publish_restore_interrupted], on_crashed=[publish_restore_interrupted])
def disaster_restore(cluster: Cluster, options: DisasterRestore) -> RestoreResult:
    asks = None
    if not options.plan_only:
        asks = build_approval_request(options.confirm, options.approval_seconds, options.requested_by, options.reason)
    spec = cluster
    if not options.plan_only and asks is None:
        check_confirmation(spec, options.confirm)
    if unknown := [name for name in options.dead if name not in {host.name for host in spec.hosts}]:
        raise InputError(
            f"--dead {unknown[0]}: the cluster file has no such member",
            remedy=f"its members are {', '.join(host.name for host in spec.hosts)}",
        )
    if "no-hooks" in options.accept:  # clients that earlier runs have stopped are started nevertheless
        spec = replace(spec, restore=replace(spec.restore, before_stop=()))
    else:
        check_hook_secrets(spec)
    wanted = SnapshotChoice(options.snapshot, options.file, options.store, options.from_data_dir)
    check_store_configured(spec, wanted)
    approved = asks.snapshot if asks else ""  # what was approved, even if there is a newer backup by now
    source = SnapshotChoice(approved, store=options.store) if approved and not options.file else wanted
    emit("phase", "check the hosts")
    spec, facts, errors = gather_facts(spec)
    found = inspect_members(spec, facts, errors, dead=options.dead)
    if not options.again and (done := find_completed_restore(found, wanted, plan_only=options.plan_only)):
        return done
    check_restore_allowed(found, wanted, options)
    upload_pending_changes(spec, wanted)
    with restore_scratch_dir(spec) as scratch:
        shown = prepare_restore(found, source, options, scratch, named=wanted.is_explicit)
        publish_plan(shown.plan)
        if options.plan_only:
            words = (*options.to_cli_args("plan_only", "confirm"), "--confirm", spec.name)
            return RestoreResult(shown.plan, applied=False, apply=spec.command("disaster-restore", *words))
        here = spec.with_only_hosts(facts)
        change = Change(
            here,
            shown,
            partial(again, shown.inputs),
            partial(_restore, options=options),
            lock=cluster_lock(here, shown.plan.flow),
            exact=True,
            asking=asks,
        )
        return apply_change(change) or RestoreResult(shown.plan, applied=False)


def _restore(draft: RestoreDraft, materials: RunContext, options: DisasterRestore) -> RestoreResult:
    """Store the members' current data, restore, verify, and report."""
    inputs, spec, course = draft.inputs, materials.cluster, RestoreProgress()
    restoration = inputs.restoration
    safety = take_safety_snapshot(draft.found, options.accept, "before a restore") if inputs.answers else ""
    materials.outcome.safety_snapshot = safety
    publish_event("restore.started", spec.name, restore_event_payload(restoration))
    try:
        apply_restore(draft, materials, course)
    except EtcdFlowsError as error:
        publish_restore_failed(spec.name, restoration, error)
        publish_restore_metrics(spec, course, good=False)
        raise
    publish_event(
        "restore.completed", spec.name, {**restore_event_payload(restoration), "seconds": course.until_writable}
    )
    lost = "; ".join(
        [*unknown_loss(restoration, inputs.last), describe_data_loss(restoration.source, inputs.last, "was")]
    )
    found, undo = draft.found, ("--snapshot", safety) if safety else ()
    _, before = previous_states(found, restoration)
    intact = [
        host.name
        for host in found.observed.hosts
        if dict(host.data).get(found.current_timeline_number) and host.name in before
    ]
    if intact and not undo:
        undo = from_data_dir_args(intact[0], before[intact[0]].data_dir)
    accepted = ("--accept", "no-bump") if "no-bump" in options.accept else ()  # as long as etcd has this version
    command = spec.command("disaster-restore", *undo, *accepted, "--plan") if undo else ""
    result = RestoreResult(draft.plan, True, restoration.timeline, course, safety=safety, lost=lost, undo=command)
    result = add_member_statuses(result, spec)
    publish_restore_report(result)
    publish_restore_metrics(spec, course, good=True)
    if spec.snapshots.stores:  # the newest backup may be of the data that was replaced
        emit("phase", "back up the data that is in use now")
        try:
            take_snapshot(spec, restoration.timeline, "manual", "after a restore", materials.lock)
        except EtcdFlowsError as error:
            back_up = spec.command("snapshot-backup")
            emit("warning", f"no backup was taken after the restore: {error.message}; run: {back_up}")
    return result
