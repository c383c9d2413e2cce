"""Collecting and publishing the metrics at the end of a flow. An error is only a warning, and never fails the run."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Wording
from tasks.base.output.progress import emit
from tasks.data.cluster.facts import gather_certificate_facts
from tasks.data.snapshots import Catalog, Repository
from tasks.errors import EtcdFlowsError
from tasks.machines.pki.renewal import member_cert_expiries
from tasks.operations.monitoring.flow_metrics import (
    MetricUpdate,
    configured_limit_metrics,
    last_drill_metrics,
    member_host_metrics,
    publish_metric_updates,
    store_metrics,
    unreadable_store_metrics,
)


def publish_metrics(
    cluster: Cluster,
    *updates: MetricUpdate,
    repository: Repository | None = None,
    known_catalogs: Sequence[Catalog] = (),
    read_stores: bool = True,
) -> Wording:
    """Publish metrics for Prometheus, if the cluster file says where.

    Args:
        repository: All stores, if the caller has opened them already; they are read again.
        known_catalogs: Current catalogs of some of them, which are then not read again.
        read_stores: Whether to read the stores. Metrics about backups are based on what the stores list
            (design.md#backup-age).

    Returns:
        Why metrics could not be written; empty if they were.
    """
    if cluster.monitoring is None or not cluster.monitoring.exports_flow_metrics:
        return ""
    try:
        all_updates = [*updates, configured_limit_metrics(cluster, datetime.now(UTC))]
        if read_stores and cluster.snapshots.stores:
            all_updates += _read_store_metrics(cluster, repository, known_catalogs)
        publish_metric_updates(cluster, all_updates, lambda text: emit("warning", text))
    except Exception as error:  # noqa: BLE001 - metrics must never fail a backup
        reason = error.message if isinstance(error, EtcdFlowsError) else f"{type(error).__name__}: {error}"
        emit("warning", Message("the result of this run is not reported to Prometheus: ", reason))
        return reason
    return ""


def publish_host_metrics(cluster: Cluster, names: Collection[str]) -> None:
    """Publish current metrics about certificates and free space of hosts, so that alerts about them end immediately."""
    if cluster.monitoring is None or not cluster.monitoring.exports_flow_metrics:
        return
    changed_cluster = cluster.with_only_hosts(names)
    try:
        facts, now = gather_certificate_facts(changed_cluster), datetime.now(UTC)
    except EtcdFlowsError as error:
        emit(
            "warning",
            Message(
                "the state of the hosts was not reported to Prometheus (the next check-cluster will do that): ",
                error.message,
            ),
        )
        return
    updates = (
        member_host_metrics(host.name, now, member_cert_expiries(cluster, facts[host.name]), facts[host.name])
        for host in changed_cluster.hosts
    )
    publish_metrics(cluster, *updates, read_stores=False)


def _read_store_metrics(
    cluster: Cluster, repository: Repository | None, known_catalogs: Sequence[Catalog]
) -> Iterator[MetricUpdate]:
    """Metrics about all stores, and about the last recorded drill."""
    try:
        with nullcontext(repository) if repository else Repository.connect(cluster) as opened:
            repository = replace(opened, cluster=cluster).read(known=known_catalogs)
        now = datetime.now(UTC)
    except EtcdFlowsError as error:
        emit("warning", Message("no metrics about the stores: ", error.message))
        yield from (unreadable_store_metrics(store.name) for store in cluster.snapshots.stores)
        return
    yield from (store_metrics(catalog, now) for catalog in repository.catalogs)
    yield from (unreadable_store_metrics(name) for name in repository.failed)
    drill_metrics = last_drill_metrics(repository.catalogs)
    if drill_metrics is not None:
        yield drill_metrics
