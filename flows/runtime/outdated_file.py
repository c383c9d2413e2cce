"""What flows that change hosts do about an outdated cluster file, and how they make a file the current one."""

from collections.abc import Callable, Collection, Iterable
from concurrent.futures import wait
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import ENCRYPTION, SettingHistory, compare_with_history
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.cluster.present_settings import keep_present_settings, list_replaced_settings
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots.bundle.current_file import (
    advise_on_outdated_file,
    extract_history,
    judge_cluster_file,
    read_newest_manifests,
)
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.hosts.history_file import get_host_history, write_host_history
from tasks.machines.parallel import in_thread, run_on_hosts, start_in_daemon_thread

#: Seconds for which a store may delay a flow that does not need it.
_STORE_PATIENCE_SECONDS = 5.0


def add_file_status(cluster: Cluster, host_histories: Iterable[SettingHistory], store: str = "") -> Cluster:
    """Return the cluster with its ``file_status``, as these hosts and the stores that respond show it.

    Args:
        store: Read only this store; empty for all.
    """
    histories = list(host_histories)
    with suppress(EtcdFlowsError), open_cluster_stores(cluster, store) as stores:
        reads = [start_in_daemon_thread(partial(read_newest_manifests, cluster, stores[name]), name) for name in stores]
        for read in wait(reads, _STORE_PATIENCE_SECONDS).done:
            with suppress(EtcdFlowsError):
                histories.append(extract_history(read.result()))
    return replace(cluster, file_status=judge_cluster_file(cluster, *histories))


def judge_file(state: ClusterState, store: str = "") -> ClusterState:
    """Like :func:`add_file_status`, for the cluster of a state."""
    hosts = state.cluster.with_only_hosts(state.facts).hosts
    histories = (get_host_history(host, state.facts[host.name]) for host in hosts)
    cluster = add_file_status(state.cluster, histories, store)
    earlier = cluster.file_status.earlier.union(list_replaced_settings(cluster, state.facts))
    return replace(state, cluster=replace(cluster, file_status=replace(cluster.file_status, earlier=earlier)))


def keep_current_settings(state: ClusterState) -> ClusterState:
    """For restores and repairs, which are never refused: the hosts keep what they have of the outdated settings."""
    warn_if_outdated(state.cluster)
    return replace(state, cluster=keep_present_settings(state.cluster, state.facts))


def warn_if_outdated(cluster: Cluster) -> None:
    """Say which settings are outdated, and what to do."""
    if text := cluster.file_status.describe():
        emit("warning", Message(f"{text}; ", advise_on_outdated_file(cluster, cluster.file_status)))


def check_file_is_current(state: ClusterState, *sections: str) -> ClusterState:
    """For a flow that applies these sections: judge the file, refuse if they are outdated, and warn if others are.

    Raises:
        Refused: They are outdated.
    """
    state = judge_file(state)
    status = state.cluster.file_status
    if status.is_outdated_in(*sections):
        remedy = advise_on_outdated_file(state.cluster, status)
        raise Refused(status.describe(), state="nothing was changed", remedy=remedy)
    warn_if_outdated(state.cluster)
    return state


def record_before_changes(
    state: ClusterState, confirmed_sections: Collection[str] = ()
) -> Callable[[object], AbstractContextManager[object]]:
    """For ``while_applying``: record the file first, so that an earlier copy can't undo an interrupted change."""

    def record(_context: object) -> AbstractContextManager[object]:
        if state.current_timeline_number:  # until there is a cluster, each file is only an attempt
            record_file_on_hosts(state, confirmed_sections)
        return nullcontext()

    return record


def record_file_on_hosts(state: ClusterState, confirmed_sections: Collection[str] = ()) -> None:
    """Make a file that is applied the current one, unless it is outdated; the next backup tells the stores.

    The encryption is left to backups, so that no confirmation here brings a retired key back. A failure is a warning.
    """
    cluster, status = state.cluster, state.cluster.file_status
    if cluster.is_externally_managed or (status.outdated and not confirmed_sections):
        return
    file = replace(status.file, unknown_sections=(*status.file.unknown_sections, ENCRYPTION))
    history = compare_with_history(file, status.history).record(confirmed_sections)
    hosts = list(cluster.with_only_hosts(state.facts).hosts)
    if not status.history.list_changes(file):
        hosts = [host for host in hosts if get_host_history(host, state.facts[host.name]).list_changes(file)]
    _, errors = run_on_hosts(hosts, in_thread(partial(write_host_history, history=history)))
    for name, error in errors.items():
        emit("warning", Message("this cluster file was not recorded as the current one: ", error.message), host=name)
