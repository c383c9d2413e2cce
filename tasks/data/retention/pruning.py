"""Apply retention to the stores of a cluster: review them, and remove old snapshots.

The rules and the plan are in :mod:`tasks.data.copies.retention` and :mod:`tasks.data.retention.snapshot_removal`.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Options
from tasks.base.output.artifacts import publish_blocks
from tasks.base.output.progress import emit
from tasks.base.output.units import format_age
from tasks.base.run import task
from tasks.base.untrusted_input import translate_parse_errors
from tasks.data.cluster.facts import read_recorded_timelines
from tasks.data.copies.mass_removal import describe_mass_expiry, describe_mass_removal, keep_all_but_named
from tasks.data.copies.retention import list_retention_candidates
from tasks.data.copies.retention_rules import decide_retention
from tasks.data.retention.findings import future_dated_findings, stopped_retention_finding
from tasks.data.retention.snapshot_removal import (
    MAX_CAPTURE_DURATION,
    RetentionReview,
    find_expired_segments,
    find_valid_copies_of_damaged,
    has_recent_scheduled_backup,
    list_retention_warnings,
    plan_prune,
    prune_store,
    resolve_snapshot_names,
    review_retention,
)
from tasks.data.snapshots import Catalog, advise_on_outdated_file, judge_cluster_file
from tasks.data.snapshots.capture.withheld_uploads import list_withheld_stores
from tasks.data.snapshots.catalog import note_missing_keys, read_catalog
from tasks.data.snapshots.format.signing import load_trusted_public_keys
from tasks.data.snapshots.repository import Repository
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.phase import is_transient_store_error
from tasks.errors import EtcdFlowsError, InputError, Refused, StoreError, raise_if_errors
from tasks.machines.hosts.history_file import read_host_histories
from tasks.machines.parallel import ParallelResults, collect_results, in_thread, run_on_hosts
from tasks.machines.plans.model import Plan
from tasks.machines.plans.render import publish_plan
from tasks.machines.ssh.pool import is_host_responding
from tasks.machines.ssh.shell import open_shell
from tasks.machines.timelines.record import Timeline

#: How far this machine's clock may be ahead of all hosts, and still count for retention.
_MAX_CLOCK_LEAD = timedelta(days=1)

_read_catalog = task("read-catalog", retry_if=is_transient_store_error)(read_catalog)
_review_retention = task("review-store", retry_if=is_transient_store_error)(review_retention)


@dataclass(frozen=True)
class PruneReview:
    """What retention removes from the stores.

    Args:
        store_reviews: The reviews of the stores that could be read.
        errors: The errors of the other stores, by name; once it is applied, also of those that could not be changed.
        is_left_to_schedule: Whether applying it changes nothing, since the next scheduled backup removes snapshots.
        removed, swept: Once it is applied: the ids of snapshots, or ``changes``; the interrupted uploads. By store.
    """

    repository: Repository = field(repr=False)
    plan: Plan
    store_reviews: tuple[RetentionReview, ...]
    errors: Mapping[str, EtcdFlowsError]
    reviewed_at: datetime
    is_left_to_schedule: bool = False
    removed: Mapping[str, Sequence[str]] = field(default_factory=dict)
    swept: Mapping[str, Sequence[str]] = field(default_factory=dict)

    @staticmethod
    @task("review-retention")
    def of_stores(
        repository: Repository,
        named_ids: Collection[str] = (),
        *,
        is_manual: bool = False,
        allows_mass_removal: bool = False,
        known_catalogs: Sequence[Catalog] = (),
    ) -> PruneReview:
        """Read all stores in parallel, decide which snapshots to keep, and publish the decisions as artifacts.

        Args:
            named_ids: Snapshots to remove although no rule removes them.
            is_manual: Whether this follows anything else than a scheduled backup. If there are scheduled backups, only
                those remove snapshots.
            allows_mass_removal: Whether the operator has accepted that most of a store is removed.
            known_catalogs: Those that this run has just read. They are enough to find that there is nothing to remove.

        Raises:
            InputError, Refused: A named snapshot does not exist, or must be kept.
        """
        cluster, stores = repository.cluster, repository.stores
        clocks, clock_errors = _read_host_clocks(cluster.hosts)
        now = choose_retention_time(datetime.now(UTC), clocks.values())
        hosts = [host for host in cluster.hosts if host.name not in clock_errors]
        if not cluster.file_status.history.lines:
            histories = read_host_histories(cluster, (host for host in cluster.hosts if host.name in clocks))
            cluster = replace(cluster, file_status=judge_cluster_file(cluster, *histories))
        read_timelines = partial(read_recorded_timelines, cluster, hosts)
        decide = partial(_review_catalogs, cluster, stores, now, named_ids, allows_mass_removal=allows_mass_removal)
        catalogs, errors = _read_catalogs(cluster, stores, known_catalogs, use_cache=not named_ids)
        store_reviews, errors = decide(catalogs, errors, read_timelines() if named_ids else ())
        is_left_to_schedule = is_manual and any(has_recent_scheduled_backup(review) for review in store_reviews)
        if not named_ids and not is_left_to_schedule and plan_prune(cluster.name, store_reviews).steps:
            # Nothing is removed on the word of a cache, or of an earlier listing: what is kept has to be there now.
            try:
                timelines = read_timelines()
            except Refused as refusal:
                store_reviews, errors = (), dict.fromkeys(stores, refusal)
            else:
                store_reviews, errors = decide(*_read_catalogs(cluster, stores, use_cache=False), timelines)
        paused = list_withheld_stores(cluster, (review.catalog for review in store_reviews))
        for name in paused.keys() & {review.store for review in store_reviews}:
            emit("warning", Message(f"{name}: retention is paused: ", paused[name].message))
        read_catalogs = [review.catalog for review in store_reviews]
        if (status := judge_cluster_file(cluster, catalogs=read_catalogs)).outdated:
            remedy = advise_on_outdated_file(cluster, status, read_catalogs)
            emit("warning", Message(f"retention is paused, since {status.describe()}; ", remedy))
        for name, error in errors.items():
            emit("warning", Message(f"{name}: ", error.message))

        if is_left_to_schedule:
            prune_command = Command("prune-snapshots", cluster=cluster)
            emit(
                "detail",
                Message("old snapshots are removed by the next scheduled backup, or by ", prune_command.in_backticks),
            )
        plan = plan_prune(cluster.name, store_reviews)
        _publish_decisions(plan, store_reviews)
        return PruneReview(repository, plan, store_reviews, errors, now, is_left_to_schedule)

    @property
    def warnings(self) -> list[Message]:
        """Where retention has stopped, and which snapshots are still dated in the future, each with what to do."""
        return list_retention_warnings(self.store_reviews)

    def apply(self) -> PruneReview:
        """Apply the plan, then remove interrupted uploads; return the review with the outcome."""
        if self.is_left_to_schedule:
            return self
        results, stores = self.repository.apply(self.plan), self.repository.stores
        errors = {**self.errors, **results.errors}
        swept = {name: sweep_store(store, self.reviewed_at) for name, store in stores.items() if name not in errors}
        return replace(self, errors=errors, removed=results.changed, swept=swept)

    def apply_to_store(self, name: str) -> Iterator[str]:
        """Do that in one store, as a part of another plan; yield the name of each step that has removed something."""
        if self.is_left_to_schedule:
            return
        store = self.repository.stores[name]
        yield from prune_store(store, tuple(step for step in self.plan.steps if step.host == name))
        sweep_store(store, self.reviewed_at)


def _read_catalogs(
    cluster: Cluster, stores: Mapping[str, SnapshotStore], known_catalogs: Sequence[Catalog] = (), *, use_cache: bool
) -> tuple[dict[str, Catalog], dict[str, EtcdFlowsError]]:
    """Return the catalogs, and the errors of the stores that can't be read; both by the store's name."""
    trusted_keys = load_trusted_public_keys(cluster)
    known = {catalog.store: catalog for catalog in known_catalogs if use_cache}
    catalogs, errors = collect_results(
        {
            name: _read_catalog.submit(store, cluster.name, trusted_keys, use_cache=use_cache)
            for name, store in stores.items()
            if name not in known
        }
    )
    ordered = [known.get(name) or catalogs[name] for name in stores if name not in errors]
    return {catalog.store: catalog for catalog in note_missing_keys(ordered, cluster.snapshots)}, errors


def _review_catalogs(
    cluster: Cluster,
    stores: Mapping[str, SnapshotStore],
    now: datetime,
    named_ids: Collection[str],
    catalogs: Mapping[str, Catalog],
    read_errors: Mapping[str, EtcdFlowsError],
    timelines: Collection[Timeline],
    *,
    allows_mass_removal: bool,
) -> tuple[tuple[RetentionReview, ...], dict[str, EtcdFlowsError]]:
    """Return the reviews, and the errors of all stores that have none; see :meth:`PruneReview.of_stores`."""
    ids_to_remove = _select_named_copies(catalogs, named_ids)
    reviews_by_store, review_errors = collect_results(
        {
            name: _review_retention.submit(
                stores[name],
                catalog,
                cluster.snapshots.get_store_retention(name),
                now,
                ids_to_remove[name],
                [other for other in catalogs.values() if other is not catalog],
                changes=cluster.snapshots.continuous,
                allows_mass_removal=allows_mass_removal,
                timelines=timelines,
            )
            for name, catalog in catalogs.items()
        }
    )
    errors = {**read_errors, **review_errors}
    raise_if_errors([error for error in errors.values() if isinstance(error, (Refused, InputError))])
    is_outdated = bool(judge_cluster_file(cluster, catalogs=catalogs.values()).outdated)
    paused = catalogs.keys() if is_outdated else list_withheld_stores(cluster, catalogs.values()).keys()
    for name in paused & reviews_by_store.keys():
        decisions = keep_all_but_named(reviews_by_store[name].decisions, ids_to_remove[name])
        reviews_by_store[name] = RetentionReview(catalogs[name], decisions, {}, now)
    return tuple(reviews_by_store.values()), errors


def _read_host_clocks(hosts: Sequence[Host]) -> ParallelResults[datetime]:
    """The current time on the hosts, as far as :func:`choose_retention_time` needs it.

    One host that confirms this machine's clock is enough, so a host that is off is waited for only if none does.
    """

    def read_clock(host: Host) -> datetime:
        with open_shell(host) as shell, translate_parse_errors(host.name):
            return datetime.fromtimestamp(int(shell.run("date +%s", what="reading the clock").text), UTC)

    responding = [host for host in hosts if is_host_responding(host)]
    clocks, errors = run_on_hosts(responding, in_thread(read_clock))
    if any(datetime.now(UTC) - clock < _MAX_CLOCK_LEAD for clock in clocks.values()):
        return ParallelResults(clocks, errors)
    others = run_on_hosts([host for host in hosts if host not in responding], in_thread(read_clock))
    return ParallelResults(clocks | others.results, errors | others.errors)


def choose_retention_time(local_time: datetime, host_times: Iterable[datetime]) -> datetime:
    """The time from which ages count: that of the hosts if this machine's clock is a day or more ahead of all of them.

    Otherwise, snapshots would expire early, also where they are too few to stop retention. Smaller differences do not
    matter to rules that count in days.
    """
    host_time = max(host_times, default=local_time)
    lead = local_time - host_time
    if lead < _MAX_CLOCK_LEAD:
        return local_time
    emit("warning", f"this machine's clock is {format_age(lead.total_seconds())} ahead of all hosts: correct it")
    return host_time


def _select_named_copies(catalogs: Mapping[str, Catalog], names: Collection[str]) -> dict[str, list[str]]:
    """The named snapshots to remove, by store. The valid copies of a snapshot that is damaged elsewhere are kept."""
    named_ids = resolve_snapshot_names(catalogs.values(), names) if names else []
    valid_copies = find_valid_copies_of_damaged(catalogs.values(), named_ids)
    for store_name, snapshot_id in sorted(valid_copies):
        emit(
            "info",
            Message(
                f"only the invalid copies of {snapshot_id} are removed; to remove the valid one, add ",
                Options("--store", store_name),
            ),
        )
    return {
        store_name: [snapshot_id for snapshot_id in named_ids if (store_name, snapshot_id) not in valid_copies]
        for store_name in catalogs
    }


def _publish_decisions(plan: Plan, store_reviews: Iterable[RetentionReview]) -> None:
    for note in plan.notes:
        emit("info", note)
    publish_plan(plan, "store")
    for review in store_reviews:
        publish_blocks(
            f"retention-{review.store}", plan.cluster, [review.build_table()], f"Retention in {review.store}"
        )


@task("sweep-store", "sweep {store.name}", is_transient_store_error)
def _abort_old_uploads(store: SnapshotStore, now: datetime) -> tuple[str, ...]:
    return store.sweep(now - MAX_CAPTURE_DURATION)


def sweep_store(store: SnapshotStore, now: datetime) -> tuple[str, ...]:
    """Remove the uploads that are older than any capture may take, and return their names. An error is a warning."""
    try:
        return _abort_old_uploads(store, now)
    except EtcdFlowsError as error:
        emit("warning", Message("interrupted uploads could not be removed: ", error.message))
        return ()


def retention_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield a warning for the snapshots that are dated in the future, and for each store in which retention stops.

    Args:
        catalogs: The catalogs of the stores that could be read.
    """
    now = datetime.now(UTC)
    yield from future_dated_findings(catalogs, now, cluster)
    for catalog in catalogs:
        try:
            mass_removal = _predict_mass_removal(cluster, catalog, catalogs, now)
        except StoreError as error:
            text = Message(f"it is unknown whether retention has stopped in {catalog.store}: ", error.message)
            yield Finding.warning(text, error.remedy or "")
            continue
        if mass_removal:
            yield stopped_retention_finding(catalog.store, mass_removal, now, cluster)


def _predict_mass_removal(cluster: Cluster, catalog: Catalog, catalogs: Sequence[Catalog], now: datetime) -> str:
    """The inventory and the store's locks only keep more, so they are asked only if the rules alone remove most."""
    settings, changes = cluster.snapshots.get_store_retention(catalog.store), cluster.snapshots.continuous
    decisions = decide_retention(list_retention_candidates(catalog), settings, now)
    removed_snapshots = describe_mass_removal(decisions, settings.max_age, now)
    removed_changes = describe_mass_expiry(catalog, find_expired_segments(catalog, changes, now))
    if not removed_snapshots and not removed_changes:
        return ""
    other_catalogs = [other for other in catalogs if other is not catalog]
    with Repository.connect(cluster, catalog.store) as repository:
        store = repository.stores[catalog.store]
        review = review_retention(store, catalog, settings, now, (), other_catalogs, changes=changes)
    return review.mass_removal
