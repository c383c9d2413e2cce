"""restore-keys: restore selected keys of a snapshot into the running cluster, without stopping anything.

Without ``apply``, the keys are only compared, and a plan is saved. With ``apply``, a saved plan is applied key by key.
Keys that have changed since the comparison are left unchanged.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from flows.declarations.backups import RestoreKeys
from flows.reports.keys import KeysPlanned, KeysResult, KeysWritten
from flows.runtime.approval import check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from tasks.cluster.facts import gather_facts, read_current_timeline
from tasks.cluster.inspect import inspect_members
from tasks.cluster.locking import capture_lock, cluster_lock
from tasks.cluster.safety_snapshot import check_safety_snapshot_store, take_safety_snapshot
from tasks.config.cluster import Cluster
from tasks.config.values import format_size_setting
from tasks.errors import EtcdFlowsError, InputError, Refused, raise_if_errors
from tasks.etcd.endpoints import get_quota_bytes
from tasks.keys.apply import KeyWriteProgress, MemberClients, connect_to_members, transaction_limits
from tasks.keys.compare import format_key
from tasks.keys.keyspace import open_snapshot_keyspace
from tasks.keys.plan import KeyPlanHeader, KeyRestorePolicy, SavedKeyPlan, key_plans_dir, load_key_plan
from tasks.keys.selection import KeySelection, build_key_selection, select_all_keys
from tasks.keys.tasks import ComparedKeyspaces, compare_keys, write_keys
from tasks.keys.undo import read_changes_to_undo
from tasks.members.defragment import QUOTA_FULL_RATIO, QUOTA_SAFE_RATIO
from tasks.output.artifacts import artifact_key, publish_markdown
from tasks.output.progress import emit
from tasks.output.tables import join_markdown
from tasks.output.units import format_size, plural
from tasks.pki.state_dir import cluster_state_dir
from tasks.snapshots.backup.run import take_snapshot
from tasks.snapshots.catalog.find import find_skipped_newer_snapshots, find_snapshot
from tasks.snapshots.catalog.latest import filter_to_newest_timeline
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.recovery_target import RECOVERY_TARGET_PREFIXES
from tasks.snapshots.catalog.repository import load_existing_signing_key, open_repository
from tasks.snapshots.verify.integrity import hold_local_command_lock

_EVERY = 2.0  # seconds between two lines of progress
_RECORD = 200  # bytes that a key takes in the database in addition to its value
_LITTLE = 1 << 20  # bytes; up to this amount, the quota is not checked


@cluster_flow(RestoreKeys)
def restore_keys(cluster: Cluster, options: RestoreKeys) -> KeysResult:
    spec = cluster
    chosen = (options.keys, options.prefixes, options.resources, options.namespaces, options.names)
    if options.apply and (options.snapshot or options.undo or any(chosen)):
        raise InputError("--apply can't be combined with a state or keys", remedy="use --apply and --confirm only")
    if options.apply:
        result: KeysResult = _apply(spec, load_key_plan(key_plans_dir(spec.pki), options.apply), options)
    else:
        registry = options.kubernetes_prefix
        everything = options.undo and not any(chosen)
        result = _plan(
            spec, select_all_keys(registry) if everything else build_key_selection(*chosen, registry), options
        )
    who = f"Requested by {options.requested_by or 'an unnamed user'}: {options.reason or 'no reason given'}"
    text = join_markdown(f"# restore-keys {spec.name}", who, result.as_markdown())
    publish_markdown(artifact_key("restore-keys", spec.name), text, f"What restore-keys found in {spec.name}")
    return result


def _plan(spec: Cluster, selection: KeySelection, options: RestoreKeys) -> KeysPlanned:
    """Compare the keys, and save a plan."""
    if bool(options.snapshot) == bool(options.undo):
        raise InputError("the state to restore was not specified, or twice", remedy="add --from latest, or --undo")
    rules = KeyRestorePolicy(options.on_conflict, options.delete_extra, options.with_leased, options.accept)
    undo = read_changes_to_undo(spec, selection, options.undo) if options.undo else None
    selection = replace(selection, among=undo.keys) if undo else selection
    wanted, cluster_id = (undo.before, undo.cluster_id) if undo else (options.snapshot, "")
    with _both_sides(spec, wanted, options, cluster_id) as sides:
        emit("phase", f"compare {sides.snapshot.name} with the running cluster")
        words = [] if rules.on_conflict == "skip" else ["--on-conflict", rules.on_conflict]
        words += ["--delete-extra"] * rules.delete_extra + ["--with-leased"] * rules.with_leased
        words += [word for check in rules.accept for word in ("--accept", check)]
        chosen, undone = (*selection.words, *words), str(undo or "")
        header = KeyPlanHeader(
            spec.name, sides.live.cluster_id, sides.snapshot.name, chosen, selection.ranges_to_read, undone
        )
        compared = compare_keys(sides, selection, rules, header, key_plans_dir(spec.pki), undo, options.show)
        plan = replace(compared.plan, warnings=(*(undo.notes if undo else ()), *compared.plan.warnings))
        if added := _added_bytes(plan):
            try:
                _demand_quota(spec, sides.live, added)
            except Refused as full:
                warning = f"{full.message}; before --apply, {full.remedy}"
                plan = replace(plan, warnings=(*plan.warnings, warning))
    conflicts, _ = plan.counts["conflict"]
    if conflicts and rules.on_conflict == "fail":
        examples = ", ".join(format_key(noted.change.key) for noted in compared.noted if noted.what == "conflict")
        raise Refused(
            f"{plural(conflicts, 'selected key')} with a different value than in {header.snapshot}: {examples}",
            remedy="select other keys, keep the current values with --on-conflict skip, or restore the old ones with "
            "--on-conflict overwrite",
        )
    if header.snapshot.startswith(RECOVERY_TARGET_PREFIXES):
        notes = () if undo else _other_history(spec, header)
        notes += _store_history(spec, plan) if plan.write_count else ()
        plan = replace(plan, warnings=(*plan.warnings, *notes))
    command = spec.command("restore-keys", "--apply", plan.short, "--confirm", spec.name)
    return KeysPlanned(spec.name, command, replace(compared, plan=plan))


def _apply(spec: Cluster, plan: SavedKeyPlan, options: RestoreKeys) -> KeysWritten:
    """Apply a saved plan under the cluster's lock, after taking a safety snapshot."""
    check_confirmation(spec, options.confirm)
    if plan.header.cluster != spec.name:
        raise InputError(f"plan {plan.short} is for {plan.header.cluster!r}", remedy="create a plan for this cluster")
    if not plan.write_count:
        return KeysWritten(spec.name, plan, KeyWriteProgress(), "", 0.0)
    added = _added_bytes(plan)
    check_safety_snapshot_store(spec, options.accept)
    spec, facts, unreachable = gather_facts(spec)
    if len(facts) < spec.quorum:  # another run may be working on the others
        raise_if_errors([*unreachable.values()])
    with (
        hold_local_command_lock(cluster_state_dir(spec), "restore-keys"),
        _both_sides(spec, plan.header.snapshot, options, plan.header.cluster_id) as sides,
        cluster_lock(spec.with_only_hosts(facts), "restore-keys", spec.quorum) as locked,
    ):
        living = spec.with_only_hosts(locked.facts)
        found = inspect_members(living, locked.facts)
        if any(host.held for host in found.observed.hosts):
            raise Refused("a restore of this cluster is unfinished", remedy=spec.command("check-cluster"))
        if sides.live.cluster_id != plan.header.cluster_id:
            raise Refused(
                f"the cluster was restored or re-created after plan {plan.short}, so revisions can't be compared",
                remedy="create a new plan: run the command without --apply",
            )
        begun = plan.path.with_suffix(".begun")  # exists if an earlier run has written some of the keys
        if added and not begun.exists():
            _demand_quota(spec, sides.live, added)
        safety = take_safety_snapshot(found, options.accept, "before keys are restored")
        begun.touch()
        emit("phase", f"write {plural(plan.write_count, 'key')}")
        began = told = time.monotonic()

        def next_batch(applied: KeyWriteProgress) -> None:
            nonlocal told
            locked.lock.check_held()
            if added:
                _demand_quota(spec, sides.live, added, writing=True)
            emit("start", "the next batch", step=f"batch after {applied.processed}")
            if time.monotonic() - told > _EVERY:
                told = time.monotonic()
                emit("info", f"{applied.processed} of {plural(plan.write_count, 'key')}")

        applied = write_keys(plan, sides, transaction_limits(spec.etcd), next_batch)
        return KeysWritten(spec.name, plan, applied, safety, time.monotonic() - began)


def _added_bytes(plan: SavedKeyPlan) -> int:
    """Bytes by which the database grows, since etcd keeps the current values until it compacts them; 0 for very few."""
    added = sum(volume + _RECORD * keys for keys, volume in (plan.counts["add"], plan.counts["overwrite"]))
    return added if added > _LITTLE else 0


def _demand_quota(spec: Cluster, members: MemberClients, added: int, *, writing: bool = False) -> None:
    """Refuse if the restored keys would fill the database: at its quota, etcd refuses the writes of all clients.

    Args:
        added: Bytes that the plan adds.
        writing: Whether some of them may be written already, so that only the current size counts.

    Raises:
        Refused: With the added bytes, the database would be nearly full.
    """
    status = members.call_with_failover(lambda client: client.status())
    quota, needed = get_quota_bytes(spec, status), status.db_in_use_bytes + added
    if (status.db_in_use_bytes if writing else needed) > QUOTA_FULL_RATIO * quota:
        wanted, apply = format_size_setting(needed / QUOTA_SAFE_RATIO), spec.command("bootstrap-cluster")
        remedy = f"set etcd.quota to {wanted} or more in the cluster file, then run: {apply}"
        raise Refused(
            f"the restored keys would fill the database: {format_size(needed)} of {format_size(quota)}. All "
            "clients would soon lose "
            "write access",
            remedy=f"raise --quota-backend-bytes to {wanted} or more on all members"
            if spec.is_externally_managed
            else remedy,
        )


@contextmanager
def _both_sides(spec: Cluster, wanted: str, options: RestoreKeys, cluster_id: str = "") -> Iterator[ComparedKeyspaces]:
    """Open the snapshot, in a temporary member on this machine, and connect to the running cluster.

    A revision that the cluster has not compacted yet is read from the cluster itself. A revision that the cluster has
    not reached may be in a snapshot from before a rollback.

    Args:
        cluster_id: etcd's id of the cluster that a revision belongs to: another one may have the same revision. Empty
            if that is unknown.
    """
    unreached: InputError | None = None
    if wanted.startswith(RECOVERY_TARGET_PREFIXES):
        with connect_to_members(spec) as cluster:
            try:
                earlier = cluster.keyspace_at(wanted)
            except InputError as ahead:
                if not spec.snapshots.stores:
                    raise
                earlier, unreached = None, ahead
            if earlier is not None:
                emit("info", f"the cluster still has {earlier.name}")
                yield ComparedKeyspaces(earlier, cluster)
                return
    with open_repository(spec, options.store) as library:
        library.check_any_store_readable()
        for name, error in library.failed.items():
            emit("warning", f"store {name} is unavailable: {error.message}")
        catalogs = filter_to_newest_timeline(library.catalogs) if wanted == "latest" else library.catalogs
        catalogs = _of_cluster(catalogs, wanted, cluster_id)
        try:
            entry = find_snapshot(catalogs, wanted)
        except InputError as missing:
            raise unreached or missing from None
        if wanted == "latest" and library.unavailable_store_error:
            raise library.unavailable_store_error
        for newer, why in find_skipped_newer_snapshots(library.catalogs, entry) if wanted == "latest" else ():
            emit("warning", f"skipped: {newer.id} in {newer.store}: {why}")
        emit("phase", f"open {entry.id} from {entry.store} ({format_size(entry.manifest.db_bytes)})")
        store, scratch = library.stores[entry.store], Path(options.scratch) if options.scratch else None
        with connect_to_members(spec) as cluster, open_snapshot_keyspace(spec, entry, store, scratch) as snapshot:
            emit("info", f"the snapshot is at revision {snapshot.revision}")
            notes = (*snapshot.notes, *snapshot_expiry_notes(spec, entry))
            yield ComparedKeyspaces(replace(snapshot, notes=notes), cluster)


def _of_cluster(catalogs: tuple[Catalog, ...], wanted: str, cluster_id: str) -> tuple[Catalog, ...]:
    """The catalogs without other clusters' snapshots, if a revision of a known cluster is wanted."""
    if not wanted.startswith(RECOVERY_TARGET_PREFIXES):
        return catalogs
    others = {e.id for each in catalogs for e in each.entries if cluster_id not in ("", e.manifest.etcd_cluster_id)}
    return tuple(catalog.without_snapshots(others) for catalog in catalogs)


def snapshot_expiry_notes(spec: Cluster, entry: CatalogEntry) -> tuple[str, ...]:
    """Notes for a plan whose snapshot or changes may be removed before the plan is applied."""
    if entry.segments:
        until = datetime.fromtimestamp(entry.as_of, UTC) + spec.snapshots.continuous.keep
        return (f"apply this plan before {until:%Y-%m-%d %H:%M} UTC: after that, the changes it needs may be removed",)
    if entry.pinned or entry.kind == "safety":
        return ()
    command = spec.command("snapshots pin", entry.id, "--reason", "for restore-keys")
    return (f"retention may remove the snapshot before this plan is applied; to keep it: {command}",)


def _other_history(spec: Cluster, header: KeyPlanHeader) -> tuple[str, ...]:
    """A note if the cluster's revision also exists in stored data from before a restore without etcd-flows."""
    try:
        with open_repository(spec) as library:
            entry = find_snapshot(library.catalogs, header.snapshot)
        if entry.manifest.etcd_cluster_id == header.cluster_id:
            return ()
        other = f"specify {entry.name}"
    except Refused as twice:
        other = twice.remedy or ""
    except EtcdFlowsError:
        return ()
    return (
        f"{header.snapshot} exists more than once, since the cluster was restored. This plan uses the one that the "
        f"running cluster has; for the other, {other}",
    )


def _store_history(spec: Cluster, plan: SavedKeyPlan) -> tuple[str, ...]:
    """Take a snapshot, unless a store has the plan's revision: the cluster may compact it before the plan is applied.

    Returns:
        Notes for the plan, if this fails or if the snapshot may be removed.
    """
    revision = plan.header.snapshot
    try:
        with open_repository(spec) as library, suppress(InputError, Refused):
            entry = find_snapshot(library.catalogs, revision)
            complete = entry.segments or entry.manifest.revision_min >= plan.revisions[0]
            if entry.manifest.etcd_cluster_id == plan.header.cluster_id and complete:
                return snapshot_expiry_notes(spec, entry)
        load_existing_signing_key(spec)  # raises if there is none: a new key would not be trusted by other machines
        with capture_lock(spec, "restore-keys") as lock:
            take_snapshot(
                spec, read_current_timeline(spec, lock), "safety", f"{revision}, for a plan of restore-keys", lock
            )
    except EtcdFlowsError as error:
        return (
            f"apply this plan before the cluster compacts {revision}: only the cluster has the old values, since "
            f"no snapshot could be taken ({error.message})",
        )
    return ()
