"""After a restore of named data: store the writes of the previous members that are in no snapshot yet.

The safety snapshot is taken while the members still serve, and only of the cluster that most of them serve. What they
accept until they are stopped, and what stopped or separate members have, is only in their previous directories. These
are read once clients can write again, so that the outage is no longer.
"""

from __future__ import annotations

import time

from tasks.cluster.data_dir_reader import DataDirCopy, DataDirReader, restore_scratch_dir
from tasks.cluster.inventory import describe_members, describe_read_data_dir
from tasks.errors import InputError, SnapshotDamaged
from tasks.output.progress import emit
from tasks.plans.model import RunContext
from tasks.restore.model import Restore
from tasks.restore.verification import read_database_revision
from tasks.snapshots.catalog.inventory import StoredCopies, list_stored_copies
from tasks.snapshots.catalog.repository import open_repository
from tasks.ssh.shell import open_shell
from tasks.timelines.host_timelines import get_timeline_in_use
from tasks.timelines.inventory import DataCopy, build_inventory


def list_previous_data_dirs(restore: Restore) -> dict[str, str]:
    """Return the directory that each member with data used before the restore, by the member's name. Pure."""
    return {
        name: state_file.data_dir
        for name, state_file in restore.previous_state_files.items()
        if (directory := restore.state.facts[name].data_dir.in_use)
        and not directory.prepared
        and (directory.log or directory.database)
    }


def store_previous_data(restore: Restore, context: RunContext) -> None:
    """Store each previous directory that no other copy contains, and add the snapshots to the outcome.

    Raises:
        EtcdFlowsError: A host or all stores have failed; the directories stay on the hosts.
    """
    cluster, state, outcome = restore.cluster, restore.state, context.outcome
    with open_repository(cluster) as repository:
        stored = list_stored_copies(repository.catalogs)
    paths = {name: path for name, path in list_previous_data_dirs(restore).items() if name not in outcome.lost_hosts}
    with restore_scratch_dir(cluster) as scratch:
        reader = DataDirReader(cluster, state.facts, scratch, "the data from before a restore")
        read_dirs = dict[str, DataDirCopy]()
        for name in _select_members_to_read(restore, paths, stored, outcome.safety_snapshot):
            try:
                read_dirs[name] = reader.copy_and_inspect(
                    cluster.host(name), paths[name], get_timeline_in_use(state.facts[name])
                )
            except (InputError, SnapshotDamaged) as error:
                emit(
                    "warning",
                    f"its previous data can't be read, and stays in {paths[name]}: {error.message}",
                    host=name,
                )

        separate = _find_separate_members(restore)
        copies = [
            describe_read_data_dir(
                DataCopy(name, "directory", "", state.member(name).runs, 0, 0.0, is_split=name in separate), read_dir
            )
            for name, read_dir in read_dirs.items()
        ]
        # A later backup only seems to contain a directory, if the machines were reset: its hash can't be compared here.
        revisions = {copy.revision for copy in copies}
        snapshots = [
            copy for copy in stored.copies if copy.revision in revisions or copy.name == outcome.safety_snapshot
        ]
        containers = build_inventory([*snapshots, *copies], (), time.time()).containers
        for copy in [copy for copy, container in containers.items() if copy == container and not copy.is_stored]:
            snapshot_id = reader.store_as_snapshot(read_dirs[copy.name], superseded_by=restore.data.timeline_number)
            safety_copy = next((other for other in containers if other.name == outcome.safety_snapshot), None)
            if not outcome.safety_snapshot or (safety_copy and containers[safety_copy] == copy):
                outcome.safety_snapshot = snapshot_id
            else:
                outcome.other_snapshots[copy.name] = snapshot_id


def _find_separate_members(restore: Restore) -> set[str]:
    """The members that served on their own, with the id of the others' cluster."""
    copies = describe_members(restore.state, restore.state.statuses, restore.state.views, 0.0)
    return {name for name, copy in copies.items() if copy.is_split}


def _select_members_to_read(
    restore: Restore, paths: dict[str, str], stored: StoredCopies, safety_snapshot: str
) -> list[str]:
    """Of the members that served together, only the one that got furthest, if that is past the safety snapshot."""
    quorum, safety_entry = restore.state.quorum, stored.entries.get(safety_snapshot)
    if quorum is None or safety_entry is None:
        return list(paths)
    revisions = {}
    for name in (paths.keys() & quorum.healthy) - _find_separate_members(restore):
        with open_shell(restore.cluster.host(name)) as shell:
            revisions[name] = read_database_revision(shell, f"{paths[name]}/member/snap/db")
    ahead = sorted((name for name in revisions if revisions[name] > safety_entry.revision), key=revisions.__getitem__)
    return [*ahead[-1:], *(name for name in paths if name not in revisions)]
