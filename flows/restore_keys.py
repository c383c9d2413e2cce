"""restore-keys: restore selected keys of a snapshot into the running cluster, without stopping anything.

Without ``apply``, the keys are only compared, and a plan is saved. With ``apply``, a saved plan is applied key by key.
Keys that have changed since the comparison are left unchanged. With ``undelete`` and a confirmation, one run does both.

Manual equivalent: restore the snapshot into a temporary etcd, `etcdctl get` the keys from it and from the cluster,
compare them, take a snapshot, write each key with `etcdctl txn`, and take a backup.

Prefect entrypoint: ``flows.restore_keys.restore_keys``
In a checkout, also: ``flows/restore_keys.py:restore_keys``
"""

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace

from flows.declarations.backups import RestoreKeys
from flows.reports.keys import KeysComparedReport, KeysWrittenReport
from flows.runtime.apply import apply_plan
from flows.runtime.approval import check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.local.state_dir import cluster_state_dir, hold_local_command_lock
from tasks.base.messages import Message, Options, list_options
from tasks.base.output.progress import emit_blocks
from tasks.data.cluster.inspect import inspect_cluster, inspect_members
from tasks.data.cluster.keyspace import current_keyspace
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.safety_snapshot import plan_final_backup, plan_safety_snapshot
from tasks.data.cluster.state import ClusterState
from tasks.errors import InputError
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.plans.model import Phase, Plan, Stage, make_plan
from tasks.operations.undo.apply import KeyWriteProgress
from tasks.operations.undo.omissions import find_related_keys
from tasks.operations.undo.phases import (
    KeyRestore,
    check_conflicts,
    check_key_restore_allowed,
    compare_keys,
    find_changes,
    format_policy_options,
    lock_majority,
    plan_key_writes,
)
from tasks.operations.undo.plan import KeyRestorePolicy, key_plans_dir, load_key_plan
from tasks.operations.undo.resource_names import resolve_resources
from tasks.operations.undo.revisions import preserve_revision
from tasks.operations.undo.selection import build_key_selection, select_all_keys, select_deleted_namespace
from tasks.operations.undo.source import KeySource, open_keyspaces
from tasks.operations.undo.undelete import DeletedNamespace, open_state_before_deletion
from tasks.operations.undo.undo import resolve_undo_resources

FLOW = RestoreKeys.flow.name


@cluster_flow(RestoreKeys)
def restore_keys(cluster: Cluster, options: RestoreKeys) -> KeysComparedReport | KeysWrittenReport:
    if options.apply:
        return apply_saved_plan(cluster, options.apply, options)
    if options.undelete:
        return undelete_namespace(cluster, options)
    return compare_and_save_plan(cluster, options)


def compare_and_save_plan(cluster: Cluster, options: RestoreKeys) -> KeysComparedReport:
    """The first run: compare the selected keys with the running cluster, and save a plan. No key is changed."""
    if (options.undo or options.leased_up_to) and not any(options.selectors):
        selection = select_all_keys(options.kubernetes_prefix)
    else:
        selection = build_key_selection(*options.selectors, options.kubernetes_prefix)
    if bool(options.snapshot) == bool(options.undo):
        raise InputError(
            Message(
                "exactly one of ",
                list_options("--from", "--undo"),
                " and ",
                Options("--undelete"),
                " is required",
            ),
            remedy=Message("add ", Options("--from", "latest")),
        )
    with_leased = options.with_leased or bool(options.leased_up_to)
    policy = KeyRestorePolicy(options.on_conflict, options.delete_extra, with_leased, options.accept)
    source = KeySource(options.snapshot, "", options.store, options.scratch, with_leases=bool(options.leased_up_to))
    undo = None
    if options.undo:
        if options.resources:
            selection = selection.with_resources(resolve_undo_resources(cluster, selection, options.undo))
        undo = find_changes(cluster, selection, options.undo)
        selection = replace(selection, among=undo.keys)
        source = replace(source, name=undo.before, cluster_id=undo.cluster_id)

    with ExitStack() as stack:
        keyspaces = open_keyspaces(stack, cluster, source)
        related = find_related_keys(cluster, keyspaces, selection, undo.last) if undo else None
        if options.resources and not undo:
            states = (keyspaces.snapshot, current_keyspace(keyspaces.live))
            selection = selection.with_resources(resolve_resources(options.resources, states, selection.registry))
        if options.leased_up_to:
            selection = selection.with_only_leased(keyspaces.snapshot.leases, options.leased_up_to)
        comparison = compare_keys(cluster, keyspaces, selection, policy, undo, options.show, related)
    check_conflicts(comparison, policy)
    comparison = preserve_revision(cluster, comparison)  # the cluster may compact it before the plan is applied
    if options.confirm:
        note = Message(Options("--confirm"), " has no effect here: this command only creates the plan")
        comparison = comparison.with_warnings([*comparison.plan.warnings, note])
    return KeysComparedReport.from_comparison(cluster, comparison, options)


def undelete_namespace(cluster: Cluster, options: RestoreKeys) -> KeysComparedReport | KeysWrittenReport:
    """Compare the state before a namespace's deletion with the cluster, and apply that plan if it is confirmed."""
    selection = select_deleted_namespace(options.undelete, options.keys, options.prefixes, options.kubernetes_prefix)
    policy = KeyRestorePolicy(options.on_conflict, options.delete_extra, options.with_leased, options.accept)
    source = KeySource(options.snapshot, "", options.store, options.scratch)
    words = (*selection.words, *format_policy_options(policy))
    namespace = DeletedNamespace(options.undelete, options.kubernetes_prefix, words)

    with ExitStack() as stack:
        keyspaces = open_state_before_deletion(stack, cluster, namespace, source)
        related = find_related_keys(cluster, keyspaces, namespace.selection)
        comparison = compare_keys(cluster, keyspaces, selection, policy, None, options.show, related)
    check_conflicts(comparison, policy)
    comparison = preserve_revision(cluster, comparison)
    report = KeysComparedReport.from_comparison(cluster, comparison, options)
    if options.plan_only or not options.confirm or not report.has_writes:
        return report
    emit_blocks("info", report.render_comparison())
    return apply_saved_plan(cluster, comparison.plan.digest, options)


def apply_saved_plan(cluster: Cluster, digest: str, options: RestoreKeys) -> KeysWrittenReport:
    """The second run: apply a saved plan under the cluster's lock."""
    key_plan = load_key_plan(key_plans_dir(cluster.pki), digest)
    header = key_plan.header
    check_confirmation(cluster, options.confirm, is_plan_saved=bool(options.apply))
    if header.cluster != cluster.name:
        raise InputError(f"plan {key_plan.short} is for {header.cluster!r}", remedy="create a plan for this cluster")
    if not key_plan.write_count:
        return KeysWrittenReport.from_progress(cluster, key_plan, KeyWriteProgress(), options)
    state = inspect_cluster(cluster)
    cluster, lock = state.cluster, lock_majority(state, FLOW)

    with hold_local_command_lock(cluster_state_dir(cluster), FLOW), ExitStack() as stack:
        source = KeySource(header.snapshot, header.cluster_id, options.store, options.scratch)
        restore = KeyRestore(cluster, key_plan, open_keyspaces(stack, cluster, source))

        def replan(facts: Mapping[str, HostFacts]) -> Plan:
            locked_state = inspect_members(cluster.with_only_hosts(facts), facts)
            check_key_restore_allowed(locked_state, restore)
            return plan_key_restore(locked_state, restore, options.accept)

        plan = plan_key_restore(state, restore, options.accept)
        check_needs(cluster, plan, state.facts, plan_only=False)
        outcome = apply_plan(cluster, plan, lock, replan)
    return KeysWrittenReport.from_progress(cluster, key_plan, restore.progress, options, outcome)


def plan_key_restore(state: ClusterState, restore: KeyRestore, accept: tuple[str, ...]) -> Plan:
    """The phases that apply a saved plan, in order."""
    phases: list[Phase | Stage] = [
        plan_safety_snapshot(state, accept, "before keys are restored", is_for_restore=True),
        plan_key_writes(restore),
        plan_final_backup(state, "the restore of the keys"),
    ]
    return make_plan(FLOW, state.cluster.name, phases)
