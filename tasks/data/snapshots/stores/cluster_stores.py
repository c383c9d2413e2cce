"""Open the stores of a cluster, and use them in parallel. If one fails, the others are still used."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import as_completed, wait
from contextlib import contextmanager
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.config.current_cluster import get_current_cluster
from tasks.base.local.state_dir import cluster_state_dir
from tasks.base.messages import NO_COMMAND, Command
from tasks.data.snapshots.stores.base import SnapshotStore, unresponsive_store_error
from tasks.data.snapshots.stores.kinds import create_store_client
from tasks.errors import InputError, StoreError
from tasks.machines.parallel import start_in_daemon_thread


@contextmanager
def open_cluster_stores(cluster: Cluster, only: str = "") -> Iterator[dict[str, SnapshotStore]]:
    """Open the store named ``only``, or all stores if that is empty; close them when the block ends.

    Raises:
        InputError: The cluster file has no such store, or none at all.
    """
    settings, state_dir = {store.name: store for store in cluster.snapshots.stores}, cluster_state_dir(cluster)
    names = [only] if only else list(settings)
    check_store_names(settings, names)
    stores = {name: create_store_client(settings[name], cluster.name, state_dir) for name in names}
    try:
        yield stores
    finally:
        for store in stores.values():
            store.close()


def check_store_names(stores: Collection[str], names: Iterable[str]) -> None:
    """Raise ``InputError`` if there is no store at all, or none with one of these names."""
    if not stores:
        raise InputError(
            "no store for snapshots is configured in the cluster file",
            remedy="add snapshots.stores",
        )
    for name in names:
        if name not in stores:
            raise InputError(f"the cluster file has no store {name[:60]!r}", remedy=f"use one of {', '.join(stores)}")


def run_on_stores[T](
    stores: Mapping[str, SnapshotStore], work: Callable[[SnapshotStore], T], patience: float | None = None
) -> tuple[dict[str, T], dict[str, StoreError]]:
    """Do work in all stores in parallel; return the results and the errors, by store.

    Args:
        patience: Seconds to wait for the others once it has succeeded in one store; they then count as failed. None:
            wait until each has responded or timed out.
    """
    futures = {name: start_in_daemon_thread(partial(work, store), f"store-{name}") for name, store in stores.items()}
    for future in as_completed(futures.values()):
        if future.exception() is None:
            break
    unfinished = wait(futures.values(), patience).not_done
    results, errors = dict[str, T](), dict[str, StoreError]()
    for name, future in futures.items():
        if future in unfinished:
            errors[name] = unresponsive_store_error(name)
            continue
        try:
            results[name] = future.result()
        except StoreError as error:
            errors[name] = error
    return results, errors


def build_store_copy_command(store: str) -> Command:
    """Return the command that fills a store from another one; empty if the cluster has no other store."""
    cluster = get_current_cluster()
    other_stores = [settings.name for settings in cluster.snapshots.stores if settings.name != store] if cluster else []
    return Command("snapshots copy", "--from", other_stores[0], "--to", store) if other_stores else NO_COMMAND
