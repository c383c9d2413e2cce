"""disaster-restore: stop all members, then start them one by one on the restored data, and verify the cluster.

Manual equivalent: find the newest data, copy it to every host, stop etcd everywhere, run `etcdutl snapshot restore` for
each member with matching flags, correct the settings, and start the members. This flow never changes existing data
directories: it writes the restored data next to them, and switches each member to it.

Prefect entrypoint: ``flows.disaster_restore.disaster_restore``
In a checkout, also: ``flows/disaster_restore.py:disaster_restore``
"""

from dataclasses import replace
from functools import partial

from flows.declarations.backups import DisasterRestore
from flows.reports.restore import (
    RestoreReport,
    build_repeat_command,
    report_completed_restore,
    report_restore,
    report_restore_plan,
)
from flows.runtime.approval import confirm_or_ask_for_approval, name_requesters
from flows.runtime.approval_model import ApprovalRequest
from flows.runtime.cluster_flow import cluster_flow
from flows.runtime.outdated_file import keep_current_settings
from tasks.base.config.cluster import Cluster
from tasks.base.local.scratch import local_scratch_directory
from tasks.data.cluster.authority import recover_ca
from tasks.data.cluster.inspect import inspect_cluster
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.copies import SnapshotChoice
from tasks.machines.plans.executor import warn_and_continue
from tasks.machines.plans.model import Plan, Stage, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.restore import phases
from tasks.operations.restore.checks import (
    check_hosts_can_restore,
    check_request,
    check_restore_allowed,
    check_snapshot_exists,
)
from tasks.operations.restore.early_copy import copy_early
from tasks.operations.restore.events import publish_completion, publish_start_and_failure
from tasks.operations.restore.model import Restore, RestoreRequest
from tasks.operations.restore.notes import restore_notes
from tasks.operations.restore.prepare import fetch_restore_source, prepare_restore, refresh_restore
from tasks.operations.restore.recovery import (
    copy_to_other_hosts,
    finish_with_majority,
    report_api_failure,
    report_storage_failure,
    restart_on_previous_data,
)
from tasks.operations.restore.repetition import check_data_unchanged, check_repeated_id, find_completed_restore
from tasks.operations.restore.summary import summarize_restore
lazy from flows.runtime.apply import apply_plan

FLOW = DisasterRestore.flow.name


def _check_options(cluster: Cluster, options: DisasterRestore) -> None:
    request = _build_request(options, approval=None)
    check_request(cluster, request)
    check_snapshot_exists(cluster, request.choice)


@cluster_flow(DisasterRestore, check_options=_check_options)
def disaster_restore(cluster: Cluster, options: DisasterRestore) -> RestoreReport:
    approval = confirm_or_ask_for_approval(cluster, options)  # None if the run is confirmed
    request = _build_request(options, approval)
    check_request(cluster, request)

    state = keep_current_settings(inspect_cluster(cluster, request.lost_hosts))  # an outdated file reverts nothing
    request = replace(request, lost_hosts=state.lost_hosts)
    may_be_skipped = not options.again and not options.plan_only
    repeat_command = build_repeat_command(cluster, options)
    if may_be_skipped:
        check_repeated_id(state, request.choice, repeat_command)
    check_restore_allowed(state, request)

    may_copy = _is_confirmed(cluster, options, approval)
    with local_scratch_directory() as scratch, copy_early(state, request, FLOW, is_enabled=may_copy) as early_copy:
        with early_copy.follow_reads():  # the hosts get the bytes meanwhile, to a place where no member uses them
            source = fetch_restore_source(state, request, scratch)
        recover_ca(state.cluster, state.facts, request.choice.store)  # on a machine that lacks it
        if may_be_skipped and (timeline := find_completed_restore(state, request.choice, source, repeat_command)):
            check_data_unchanged(state, timeline, source, request.leases, repeat_command)
            return report_completed_restore(state, timeline, repeat_command)

        restore = prepare_restore(state, source, request, scratch)
        plan = plan_restore(restore)
        publish_plan(plan)
        check_needs(restore.cluster, plan, state.facts, plan_only=options.plan_only)
        if options.plan_only:
            return report_restore_plan(restore, plan, options)

        restore = replace(restore, head_starts=early_copy.hand_over(source))
        # Gets the approval, locks the hosts, plans again, refuses any difference, and runs the phases.
        outcome = apply_plan(
            restore.cluster,
            plan,
            cluster_lock(restore.cluster, FLOW),
            lambda facts: plan_restore(refresh_restore(restore, facts)),
            exact=True,
            approval=replace(approval, snapshot=restore.data.source.name) if approval else None,
            while_applying=partial(publish_start_and_failure, restore),
        )
    return report_restore(restore, outcome)


def plan_restore(restore: Restore) -> Plan:
    """The phases of a restore, in order. Those that have nothing to do are left out.

    While clients can't write, only a majority of the hosts gets the data first, and the others after the hooks.

    Raises:
        Refused: A host can't get the restored data; nothing was changed.
    """
    check_hosts_can_restore(restore)
    preparation = Stage(
        phases.verify_storage(restore),
        phases.store_data_to_restore(restore),
        phases.install_and_configure(restore),
        *phases.record_current_timeline(restore),
        phases.copy_and_unpack(restore, meanwhile=phases.trial_start(restore)),
        phases.store_data_without_files(restore),
        title="preparation: no member is stopped yet",
        on_failure=copy_to_other_hosts(restore),
        plan_remaining=lambda context: _plan_switch(replace(restore, failed_copies=context.outcome.failed_copies)),
    )
    stages, notes, summary = [preparation, *_plan_switch(restore)], restore_notes(restore), summarize_restore(restore)
    return make_plan(FLOW, restore.cluster.name, stages, notes, restore.certificates.authority, summary)


def _plan_switch(restore: Restore) -> list[Stage]:
    """All that follows the preparation, which has shown which hosts have the data."""
    return [
        Stage(
            phases.run_hooks_before_stop(restore),
            phases.stop_and_hold_all_members(restore),
            phases.verify_no_newer_data(restore),
            title="outage: the previous data is still current",
            on_failure=restart_on_previous_data(restore),
        ),
        # The commit point: once the first member is switched to the restored data, there is no automatic rollback.
        Stage(
            phases.switch_versions(restore, restore.start_order),
            *(phases.switch_and_start_member(restore, host) for host in restore.first_hosts),  # one by one
            phases.verify_restored_data(restore, restore.first_hosts),
            phases.run_hooks_after_verification(restore),
            phases.copy_to_later_hosts(restore, restore.later_hosts),
            *(phases.switch_and_start_member(restore, host) for host in restore.later_hosts),
            phases.verify_later_hosts(restore),
            phases.run_waiting_hooks(restore),
            title="commit: the restored data is current",
            on_failure=finish_with_majority(restore),
            on_success=partial(publish_completion, restore),
        ),
        Stage(phases.verify_kubernetes(restore), on_failure=report_api_failure()),
        Stage(
            phases.store_data_that_was_restored(restore),
            phases.store_previous_data(restore),
            title="after the restore",
            on_failure=report_storage_failure(),
        ),
        Stage(
            phases.back_up_restored_data(restore),
            on_failure=warn_and_continue("no backup was taken after the restore", restore.cluster, "snapshot-backup"),
        ),
    ]


def _is_confirmed(cluster: Cluster, options: DisasterRestore, approval: ApprovalRequest | None) -> bool:
    """Whether the cluster's name was given for this run: as its confirmation, or in the form that has resumed it."""
    if approval is None:
        return not options.plan_only
    return approval.answer is not None and approval.answer.cluster.strip() == cluster.name


def _build_request(options: DisasterRestore, approval: ApprovalRequest | None) -> RestoreRequest:
    """The options, with what was typed into the form that approved this run, if there is one."""
    answer = approval.answer if approval else None
    return RestoreRequest(
        SnapshotChoice(options.snapshot, options.file, options.store, options.from_data_dir),
        accept=options.accept,
        lost_hosts=options.dead,
        leases=options.leases,
        requested_by=name_requesters(options.requested_by, approval),
        reason=answer.reason if answer else options.reason,
        approved_snapshot=approval.snapshot if approval else "",
        approval_asked_at=approval.asked_at if approval else 0.0,
    )
