"""What restores and repairs do about an outdated cluster file, and how flows make a file the current one."""

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

from tasks.base.config.setting_history import ENCRYPTION, UNSET, FileStatus
from tasks.base.config.shared_settings import name_entry
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.cluster.inspect import inspect_members
from tasks.data.cluster.outdated_file import warn_if_outdated
from tasks.data.cluster.present_settings import keep_present_settings
from tasks.data.cluster.state import ClusterState
from tasks.machines.hosts.history_file import get_host_history, merge_host_histories, write_host_history
from tasks.machines.parallel import in_thread, run_on_hosts


def keep_current_settings(state: ClusterState, joining_name: str = "") -> ClusterState:
    """For restores and repairs, which are never refused: the hosts keep what they have of the outdated settings.

    A host that has left the cluster is omitted, unless it is to join it. Only hosts and members can show that: new
    hosts may have the names of earlier ones, and a store's record must not keep a restore away from the newest data.
    """
    cluster = state.cluster
    warn_if_outdated(cluster)
    cluster = keep_present_settings(cluster, state.facts)
    status, on_hosts = cluster.file_status, merge_host_histories(cluster, state.facts)
    candidates = (status.earlier & on_hosts.generations.keys()) - {name_entry("hosts", joining_name)}
    ended = {name for name in candidates if status.file.members or on_hosts.get_current(name) == {UNSET}}
    names = [host.name for host in cluster.hosts if name_entry("hosts", host.name) not in ended]
    if len(names) == len(cluster.hosts):
        return replace(state, cluster=cluster)
    return inspect_members(
        cluster.with_only_hosts(names),
        {name: facts for name, facts in state.facts.items() if name in names},
        {name: error for name, error in state.host_errors.items() if name in names},
        lost_hosts=[name for name in state.lost_hosts if name in names],
    )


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
    earlier, contradicted = (frozenset(filter(file.covers, names)) for names in (status.earlier, status.contradicted))
    history = FileStatus(file, status.history, earlier, contradicted).record(confirmed_sections)
    hosts = list(cluster.with_only_hosts(state.facts).hosts)
    has_caught_up = 0 < status.history.get_known_edit(file) < history.get_known_edit(file)
    if not has_caught_up and not status.history.list_changes(file):
        hosts = [host for host in hosts if get_host_history(host, state.facts[host.name]).list_changes(file)]
    _, errors = run_on_hosts(hosts, in_thread(lambda host: write_host_history(host, state.facts[host.name], history)))
    for name, error in errors.items():
        emit("warning", Message("this cluster file was not recorded as the current one: ", error.message), host=name)
