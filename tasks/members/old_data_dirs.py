"""Data directories that are not in use any more: list and remove them.

Restores and replacements never change existing data (rule 6), so it stays on the hosts until an operator removes it.
Backups may lack what was written there last. So each directory that etcd has used is stored as a snapshot before it is
removed, unless that was done already.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from tasks.config.cluster import Cluster
from tasks.config.commands import format_command
from tasks.errors import Refused
from tasks.etcd.data_dirs import RemoveOldDataDirs
from tasks.hosts.facts import HostFacts
from tasks.hosts.tasks import make_host_task
from tasks.members.plan import StoreDataDirAsSnapshot
from tasks.output.units import format_size
from tasks.plans.model import Plan, Step, make_plan
from tasks.plans.phases import HostPhase
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.retention import SAFETY_SNAPSHOT_KEEP_DAYS
from tasks.ssh.shell import Shell
from tasks.ssh.validation import translate_parse_errors
from tasks.timelines.host_timelines import get_data_dir_timeline
from tasks.timelines.record import TimelineSource, timeline_start_time

FLOW = "prune-data-dirs"


@dataclass(frozen=True)
class OldDataDir:
    """A data directory that is not in use.

    Args:
        path: ``DATA_DIR/member`` for the data from before the first restore.
        changed: Unix time of the last write.
        timeline: Its number; 0 if unknown.
        source: What it was made from.
        written: Whether etcd has used it.
    """

    path: str
    bytes: int
    changed: float
    timeline: int = 0
    source: str = ""
    written: bool = True


def list_old_data_dirs(shell: Shell, facts: HostFacts) -> tuple[OldDataDir, ...]:
    """The old data directories of a host, the last used first; nothing is changed."""
    base, found = shell.host.paths.data_dir, list[OldDataDir]()
    old = [one for one in facts.data_dir.all if one.path != facts.data_dir.path]
    paths = [f"{one.path}/member" if one.path == base else one.path for one in old]
    lines = [f"du -sk -- {shlex.quote(path)}; stat -c %Y -- {shlex.quote(path)}/member/wal 2>/dev/null || stat -c %Y "
             f"-- {shlex.quote(path)}" for path in paths]  # fmt: skip
    if not lines:
        return ()
    out = shell.run("\n".join([*lines, ""]), timeout=300.0, what="reading the size of old data").text.splitlines()
    with translate_parse_errors(shell.host.name):
        for one, path, kib, changed in zip(old, paths, out[::2], out[1::2], strict=True):
            known = get_data_dir_timeline(one)
            number, source = (known.number, _in_words(known.source)) if known else (0, "")
            found.append(
                OldDataDir(path, int(kib.split()[0]) << 10, int(changed), number, source, one.log or one.database)
            )
            describe_old_data_dir(found[-1])  # a time that does not exist is refused here
    return tuple(sorted(found, key=lambda one: -one.changed))


def _in_words(source: TimelineSource) -> str:
    if source.kind in ("empty", "adopted"):
        return "a new cluster" if source.kind == "empty" else "the cluster as it was adopted"
    return f"a restore of {source.name}"


def describe_old_data_dir(old: OldDataDir) -> str:
    """One data directory in words."""
    when = f"last written {datetime.fromtimestamp(old.changed, UTC):%Y-%m-%d %H:%M:%S} UTC" if old.written else "unused"
    made = f", from {old.source}" if old.source else ""
    made += f" at {timeline_start_time(old.timeline):%Y-%m-%d %H:%M:%S} UTC" if old.timeline else ""
    return f"{old.path} ({format_size(old.bytes)}), {when}{made}"


def plan_data_dir_pruning(
    cluster: Cluster,
    found: Mapping[str, tuple[OldDataDir, ...]],
    keep: int,
    entries: Iterable[CatalogEntry],
    notes: Iterable[str] = (),
) -> Plan:
    """Store and remove all old data directories except the newest ones of each host.

    Args:
        keep: Number of old data directories to keep on each host, not counting those that etcd has never used.
        entries: Snapshots in all stores.
    """
    saved = {entry.manifest.source: entry.manifest.started for entry in entries if not entry.unsound}
    stores, removals, kept = [], [], 0
    for host in cluster.hosts:
        used = [one for one in found[host.name] if one.written]
        gone = [*used[keep:], *(one for one in found[host.name] if not one.written)]
        kept += sum(one.bytes for one in used[:keep])
        for one in gone:
            if one.written and saved.get(f"{host.name}:{one.path}", 0.0) <= one.changed:
                name = f"store-{one.path.rpartition('/')[2]}"
                summary = (
                    f"store {one.path} ({format_size(one.bytes)}) as a snapshot, which is kept for "
                    f"{SAFETY_SNAPSHOT_KEEP_DAYS} days"
                )
                why = "other snapshots may not contain all of its data"
                stores.append(Step(host.name, name, summary, StoreDataDirAsSnapshot(one.path), why))
        if gone:
            paths = tuple(one.path for one in gone)
            summary = f"remove {', '.join(paths)} ({format_size(sum(one.bytes for one in gone))})"
            changes = tuple(f"- {describe_old_data_dir(one)}" for one in gone)
            removals.append(Step(host.name, "remove", summary, RemoveOldDataDirs(paths), changes=changes))
    if kept:
        notes = (*notes, f"{format_size(kept)} of old data is kept (--keep {keep}); `--keep 0` removes it too")
    phases = [
        HostPhase("store-data", "store old data", tuple(stores)),
        HostPhase("remove-data", "remove old data directories", tuple(removals)),
    ]
    return make_plan(FLOW, cluster.name, phases, notes)


def require_verified_backup(entries: Iterable[CatalogEntry], current: int) -> CatalogEntry:
    """The newest verified backup of the current timeline: without one, the old data may be the best copy.

    Raises:
        Refused: There is none.
    """
    good = [one for one in entries if one.is_regular_backup and one.verified and one.manifest.timeline]
    mine = [one for one in good if one.manifest.timeline and one.manifest.timeline.number == current]
    if not mine:
        raise Refused(
            "there is no verified backup of the data in use, so the old data is kept",
            remedy=(
                f"run `{format_command('snapshot-backup')}` and `{format_command('verify-snapshots')}`, then this again"
            ),
        )
    return max(mine, key=lambda one: one.taken_at)


list_old_data_dirs_task = make_host_task("find-old-dirs", list_old_data_dirs)
