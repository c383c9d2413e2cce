"""Judging the cluster file by the hosts, the members and the stores; a flow does so when it first inspects them."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import FileStatus, SettingHistory
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit
from tasks.base.overrides import Override
from tasks.base.run import current_run
from tasks.data.cluster.present_settings import list_replaced_settings
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots import Repository, advise_on_outdated_file, judge_cluster_file
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.hosts.history_file import merge_host_histories

#: Seconds for which a store may delay a flow that does not need it.
_STORE_PATIENCE_SECONDS = 5.0


def check_file_once(state: ClusterState) -> ClusterState:
    """Return the state with its cluster's ``file_status``, unless this run has judged the file, or does not.

    Raises:
        Refused: The file is outdated in the sections that the run needs.
    """
    run = current_run()
    if (sections := run.unchecked_sections) is None:
        return state
    cluster = replace(
        state.cluster, file_status=judge_state(state, read_store_histories(state.cluster, run.only_store))
    )
    if sections:
        check_file_is_current(cluster, *sections)
    run.unchecked_sections = None
    return replace(state, cluster=cluster)


def judge_state(state: ClusterState, store_histories: Iterable[SettingHistory]) -> FileStatus:
    """Compare the cluster file with the stores' histories, the hosts' histories, and the member list."""
    cluster, members = state.cluster, state.quorum.members if state.quorum else state.member_list
    histories = (*store_histories, merge_host_histories(cluster, state.facts))
    status = judge_cluster_file(cluster, *histories, members=(member.name for member in members))
    return replace(status, earlier=status.earlier.union(list_replaced_settings(cluster, state.facts)))


def read_store_histories(cluster: Cluster, store: str = "") -> list[SettingHistory]:
    """Return the histories of the stores that respond soon; or only of the one with this name."""
    with suppress(EtcdFlowsError), Repository.connect(cluster, store) as repository:
        return repository.read_setting_histories(_STORE_PATIENCE_SECONDS)
    return []


def check_file_is_current(cluster: Cluster, *sections: str) -> None:
    """Refuse a judged file if these sections are outdated, and warn if others are.

    Raises:
        Refused: They are outdated.
    """
    status = cluster.file_status
    if status.is_outdated_in(*sections):
        remedy = advise_on_outdated_file(cluster, status)
        if current_run().can_accept_file:
            remedy = Message(remedy, "; or, for this run only, add ", Options("--accept", Override.EARLIER_SETTINGS))
        raise Refused(status.describe(), state="nothing was changed", remedy=remedy)
    warn_if_outdated(cluster)


def warn_if_outdated(cluster: Cluster) -> None:
    """Say which settings are outdated, and what to do."""
    if text := cluster.file_status.describe():
        emit("warning", Message(f"{text}; ", advise_on_outdated_file(cluster, cluster.file_status)))
