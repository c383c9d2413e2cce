"""Data directories that are no longer in use: finding them, and the phases of prune-data-dirs.

Restores and replacements never change existing data (design.md#data-directories), so it stays on the hosts until an
operator removes it. Backups may lack what was written there last. So each directory that etcd has used is stored as a
snapshot, and that is opened, before the directory is removed.
"""

import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from tasks.base.config.cluster import Host
from tasks.base.config.snapshots import SAFETY_SNAPSHOT_KEEP_DAYS
from tasks.base.copy_id import CopyId
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.output.units import format_size
from tasks.base.overrides import Override
from tasks.base.run import task
from tasks.base.untrusted_input import translate_parse_errors
from tasks.data.cluster.readable_snapshots import plan_opening
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import OldDirectories
from tasks.data.snapshots import CatalogEntry, open_repository
from tasks.errors import Refused
from tasks.health.advice.live import diagnose_cluster
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.data_dirs import RemoveOldDataDirs
from tasks.machines.install.identity import find_cluster_uuid
from tasks.machines.parallel import run_on_hosts
from tasks.machines.plans.model import Phase, Step
from tasks.machines.plans.phases import host_phase
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import Shell, open_shell
from tasks.machines.timelines.host_timelines import get_data_dir_timeline
from tasks.machines.timelines.record import TimelineSource, timeline_start_time
from tasks.operations.shared_steps.store_data_dirs import StoreDataDirAsSnapshot, plan_data_dir_storage


@dataclass(frozen=True)
class OldDataDir:
    """A data directory that is not in use.

    Args:
        path: ``DATA_DIR/member`` for the data from before the first restore.
        bytes: Its disk usage.
        last_written: Unix time of the last write.
        timeline: Number of its timeline; 0 if unknown.
        source: What it was made from, in words; empty if unknown.
        was_used: Whether etcd has ever run with it.
        has_data: Whether it has a log or a database, as one does that a restore has only prepared.
    """

    path: str
    bytes: int
    last_written: float
    timeline: int = 0
    source: str = ""
    was_used: bool = True
    has_data: bool = True


@dataclass(frozen=True)
class DataDirPruning:
    """The old data directories of a cluster, and all that is needed to plan their removal.

    Args:
        old_dirs: By name of each reachable host, the most recently written first.
        keep: Number of directories to keep on each host, not counting those that etcd has never used.
        snapshots: The snapshots in all stores.
        verified_backup: The newest verified backup of the data in use; None if there are no old directories.
    """

    state: ClusterState
    old_dirs: Mapping[str, tuple[OldDataDir, ...]]
    keep: int
    snapshots: Sequence[CatalogEntry] = ()
    verified_backup: CatalogEntry | None = None

    def dirs_to_keep(self, host_name: str) -> list[OldDataDir]:
        """Return the newest of the host's directories that etcd has used."""
        return [old_dir for old_dir in self.old_dirs[host_name] if old_dir.was_used][: self.keep]

    def dirs_to_remove(self, host_name: str) -> list[OldDataDir]:
        """Return the host's other directories, the unused ones last."""
        used_dirs = [old_dir for old_dir in self.old_dirs[host_name] if old_dir.was_used]
        unused_dirs = [old_dir for old_dir in self.old_dirs[host_name] if not old_dir.was_used]
        return [*used_dirs[self.keep :], *unused_dirs]


@task("find-old-data")
def find_old_data(state: ClusterState, keep: int) -> DataDirPruning:
    """List the old data directories of the reachable hosts, and check that they may be removed. Nothing is changed.

    Args:
        keep: See :class:`DataDirPruning`.

    Raises:
        Refused: A restore is unfinished; or there are old directories, but no quorum or no verified backup; or one of
            them has data that still counts.
        EtcdFlowsError: No store is readable.
    """
    cluster = state.cluster
    if held_names := [host.name for host in state.observed.hosts if host.held]:
        message = f"a restore is unfinished on {', '.join(held_names)}, so its previous data may still be needed"
        raise Refused(message, remedy=Command("check-cluster", cluster=cluster))
    old_dirs = run_on_hosts(
        cluster.with_only_hosts(state.facts).hosts,
        lambda host: _find_old_dirs.submit(host, state.facts[host.name]),
    ).require_all("looking for old data directories")
    if not any(old_dirs.values()):
        return DataDirPruning(state, old_dirs, keep)
    if state.quorum is None:
        raise diagnose_cluster(state).to_error()
    with open_repository(cluster) as repository:
        repository.check_any_store_readable()
        snapshots = [entry for catalog in repository.catalogs for entry in catalog.entries]
    names = {CopyId.of_directory(name, old_dir.path) for name, host_dirs in old_dirs.items() for old_dir in host_dirs}
    catalogs = repository.filter_by_cluster_uuid(find_cluster_uuid(cluster, state.facts)).catalogs
    OldDirectories(state).check_no_head_among(names, catalogs)
    verified_backup = require_verified_backup(snapshots, state.current_timeline_number)
    return DataDirPruning(state, old_dirs, keep, snapshots, verified_backup)


def list_old_data_dirs(shell: Shell, facts: HostFacts) -> tuple[OldDataDir, ...]:
    """Return the old data directories of a host, the most recently written first. Nothing is changed."""
    base_dir = shell.host.paths.data_dir
    directories = [directory for directory in facts.data_dir.all if directory.path != facts.data_dir.path]
    if not directories:
        return ()
    paths = [f"{base_dir}/member" if directory.path == base_dir else directory.path for directory in directories]
    script = "".join(_size_and_time_command(path) for path in paths)
    lines = shell.run(script, timeout=300.0, what="reading the size of old data").text.splitlines()
    old_dirs = list[OldDataDir]()
    with translate_parse_errors(shell.host.name):
        for directory, path, size_line, time_line in zip(directories, paths, lines[::2], lines[1::2], strict=True):
            timeline = get_data_dir_timeline(directory)
            old_dir = OldDataDir(
                path=path,
                bytes=int(size_line.split()[0]) * 1024,
                last_written=int(time_line),
                timeline=timeline.number if timeline else 0,
                source=_describe_source(timeline.source) if timeline else "",
                was_used=directory.has_data and not directory.prepared,
                has_data=directory.has_data,
            )
            describe_old_data_dir(old_dir)  # raises here, with the host's name, if the time is out of range
            old_dirs.append(old_dir)
    return tuple(sorted(old_dirs, key=lambda old_dir: -old_dir.last_written))


@task("find-old-dirs", "scan {host.name}", is_transient_host_error)
def _find_old_dirs(host: Host, facts: HostFacts) -> tuple[OldDataDir, ...]:
    with open_shell(host) as shell:
        return list_old_data_dirs(shell, facts)


def _size_and_time_command(path: str) -> str:
    """Return a command that prints two lines: a directory's size in KiB, and the Unix time of its last write."""
    quoted = shlex.quote(path)
    return f"du -sk -- {quoted}; stat -c %Y -- {quoted}/member/wal 2>/dev/null || stat -c %Y -- {quoted}\n"


def _describe_source(source: TimelineSource) -> str:
    if source.kind == "empty":
        return "a new cluster"
    if source.kind == "adopted":
        return "the cluster as it was adopted"
    return f"a restore of {source.name}"


def describe_old_data_dir(old_dir: OldDataDir) -> str:
    """Return one line with a directory's path, size, last write and origin."""
    usage = "unused"
    if old_dir.was_used:
        usage = f"last written {datetime.fromtimestamp(old_dir.last_written, UTC):%Y-%m-%d %H:%M:%S} UTC"
    origin = f", from {old_dir.source}" if old_dir.source else ""
    if old_dir.timeline:
        origin += f" at {timeline_start_time(old_dir.timeline):%Y-%m-%d %H:%M:%S} UTC"
    return f"{old_dir.path} ({format_size(old_dir.bytes)}), {usage}{origin}"


def require_verified_backup(entries: Iterable[CatalogEntry], timeline_number: int) -> CatalogEntry:
    """Return the newest verified backup of a timeline. Without one, the old data may be the best copy.

    Raises:
        Refused: There is none.
    """
    verified_backups = [entry for entry in entries if entry.is_regular_backup and entry.verified]
    timeline_backups = [
        entry
        for entry in verified_backups
        if entry.manifest.timeline and entry.manifest.timeline.number == timeline_number
    ]
    if not timeline_backups:
        raise Refused(
            "there is no verified backup of the data in use, so the old data is kept",
            remedy=Message(
                "run ",
                Command("snapshot-backup").in_backticks,
                " and ",
                Command("verify-snapshots").in_backticks,
                ", then this again",
            ),
        )
    return max(timeline_backups, key=lambda entry: entry.taken_at)


def plan_old_data_storage(pruning: DataDirPruning, accept: Collection[str]) -> Phase:
    """Plan to store the directories to remove as snapshots, except those that have a verified one already."""
    why = "other snapshots may not contain all of its data"
    directories = dict[Step, CopyId]()
    for host_name in pruning.old_dirs:
        for old_dir in pruning.dirs_to_remove(host_name):
            path, name = old_dir.path, CopyId.of_directory(host_name, old_dir.path)
            if not old_dir.has_data or OldDirectories.is_stored(name, old_dir.last_written, pruning.snapshots):
                continue
            summary = (
                f"store {path} ({format_size(old_dir.bytes)}) as a snapshot, which is kept for "
                f"{SAFETY_SNAPSHOT_KEEP_DAYS} days"
            )
            step = Step(host_name, f"store-{path.rpartition('/')[2]}", summary, StoreDataDirAsSnapshot(path), why)
            directories[step] = name
    preserve = OldDirectories(pruning.state).preserve_given_up
    return plan_data_dir_storage("store old data", directories, accept, preserve, needs="upload")


def plan_old_data_verification(storage: Phase, accept: Collection[str]) -> Phase:
    """Plan to open the snapshots that the phase of :func:`plan_old_data_storage` stores."""
    phase = plan_opening("open each of these snapshots", lambda context: context.outcome.data_dir_snapshots)
    return phase if storage.steps and Override.NO_SAFETY_SNAPSHOT not in accept else replace(phase, steps=())


def plan_old_data_removal(pruning: DataDirPruning) -> Phase:
    """Plan to remove all old data directories except the newest ones of each host."""
    steps = list[Step]()
    for host_name in pruning.old_dirs:
        if old_dirs := pruning.dirs_to_remove(host_name):
            paths = tuple(old_dir.path for old_dir in old_dirs)
            summary = f"remove {', '.join(paths)} ({format_size(sum(old_dir.bytes for old_dir in old_dirs))})"
            changes = tuple(f"- {describe_old_data_dir(old_dir)}" for old_dir in old_dirs)
            steps.append(Step(host_name, "remove", summary, RemoveOldDataDirs(paths), changes=changes))
    return host_phase("remove-data", "remove old data directories", steps, role="remove-old-data")


def list_pruning_notes(pruning: DataDirPruning) -> list[Wording]:
    """Return the notes of the plan: which backup has the data in use, and how much old data is kept."""
    notes = list[Wording]()
    if backup := pruning.verified_backup:
        notes.append(f"snapshot {backup.id} in {backup.store}, verified, has the data in use")
    kept_bytes = sum(old_dir.bytes for host_name in pruning.old_dirs for old_dir in pruning.dirs_to_keep(host_name))
    if kept_bytes:
        notes.append(
            Message(
                f"{format_size(kept_bytes)} of old data is kept (",
                Options("--keep", str(pruning.keep)),
                "); ",
                Options("--keep", "0"),
                " removes it too",
            )
        )
    return notes
