"""restore-drill: restore a stored snapshot in a scratch directory, verify it, and report how long that took.

Only the store and the keys are used, not the hosts of the cluster.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, TypedDict

from flows.declarations.backups import RestoreDrill
from flows.reports.common import Result
from flows.runtime.cluster_flow import cluster_flow
from tasks.cluster.metrics import publish_metrics
from tasks.config.cluster import Cluster
from tasks.errors import DecryptionError, EtcdFlowsError, InputError
from tasks.monitoring.flow_metrics import run_result_metrics
from tasks.output import tables
from tasks.output.artifacts import publish_table
from tasks.output.events import publish_event
from tasks.output.outputs import From, picked
from tasks.output.progress import emit
from tasks.output.tables import Table, format_narrow_table, make_table
from tasks.output.units import format_duration, format_size, plural
from tasks.plans.render import TimelineJson
from tasks.snapshots.catalog.latest import find_stored_state
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.recovery_target import find_recovery_windows
from tasks.snapshots.catalog.repository import SnapshotRepository, load_existing_signing_key, open_repository
from tasks.snapshots.format.age_keys import load_decryption_keys
from tasks.snapshots.verify.drill import DrillOutcome, run_local_drill
from tasks.snapshots.verify.integrity import record_verification


@cluster_flow(RestoreDrill)
def restore_drill(cluster: Cluster, options: RestoreDrill) -> DrillResult:
    spec = cluster
    try:
        with open_repository(spec, options.store) as library:
            library.check_any_store_readable()
            result = _drill(spec, library, options.snapshot, Path(options.scratch) if options.scratch else None)
    except EtcdFlowsError as error:
        publish_event("drill.failed", spec.name, {"why": error.message})
        publish_metrics(spec, run_result_metrics("drill", datetime.now(UTC), None))
        raise
    outcome = run_result_metrics("drill", result.at, None if result.drilled.bad else result.drilled.seconds)
    result = replace(result, metrics_error=publish_metrics(spec, outcome))
    notes = [] if spec.drill.rto_seconds is None else [f"target: {format_duration(spec.drill.rto_seconds)}"]
    publish_table("drills", spec.name, format_narrow_table(result.drills()), f"Restore drills of {spec.name}", notes)
    payload = {"snapshot": result.drilled.snapshot, "seconds": round(result.drilled.seconds, 1)}
    publish_event("drill.failed" if result.drilled.bad else "drill.completed", spec.name, payload)
    return result


def _drill(spec: Cluster, library: SnapshotRepository, snapshot: str, where: Path | None) -> DrillResult:
    wanted = _random(library) if snapshot == "random" else snapshot
    entry = find_stored_state(library.catalogs, wanted)
    what = f"{entry.id}, the state at {entry.recovery_target}," if entry.recovery_target else entry.id
    emit("phase", f"restore {what} from {entry.store} ({format_size(entry.manifest.db_bytes)})")
    store = library.stores[entry.store]
    try:
        drilled = run_local_drill(
            entry,
            store,
            load_decryption_keys(spec.snapshots),
            spec.release,
            where=where,
            tell=lambda name, seconds: emit("done", name, seconds=seconds),
        )
    except DecryptionError as error:
        if snapshot != "random":
            raise
        emit("warning", f"{error.message}: perhaps the key was changed since; restoring the newest state instead")
        return _drill(spec, library, "latest", where)
    return DrillResult(
        spec.name, entry, drilled, _write_down(spec, library, entry, drilled), _past(library), spec.drill.rto_seconds
    )


def _random(library: SnapshotRepository) -> str:
    """A random point in time that can be restored; the newest snapshot if there is none."""
    times = [
        window for catalog in library.catalogs for window in find_recovery_windows(catalog) if window[1] - window[0] > 2
    ]
    if not times:
        return "latest"
    begin, end = random.choice(times)  # noqa: S311 - nothing depends on it
    # In whole seconds, as in the option. Rounded down, the time must still be after the first snapshot.
    at = datetime.fromtimestamp(random.uniform(begin + 1, end), UTC)  # noqa: S311
    return f"at {at:%Y-%m-%d %H:%M:%S}"


def _write_down(spec: Cluster, library: SnapshotRepository, entry: CatalogEntry, drilled: DrillOutcome) -> bool:
    """Store the signed result of the drill, and return whether that was possible. Without the key, only warn."""
    if entry.recovery_target and drilled.bad and drilled.level != "stored":
        return False  # the snapshot itself may be valid
    try:
        key = load_existing_signing_key(spec)
    except InputError as error:
        emit("warning", f"not recorded: {error.message}")
        return False
    # The first record is for the drill. A second one, for damaged bytes, counts until the store has a valid copy.
    for level in dict.fromkeys(("restored", drilled.level)):
        found = replace(drilled, level=level)
        record_verification(entry, library.stores[entry.store], found, key, datetime.now(UTC))
    return True


DrillHistoryRow = tuple[str, ...]


def _past(library: SnapshotRepository) -> list[DrillHistoryRow]:
    """All recorded drills, newest first."""
    found = {
        seen.mark.id: (seen.mark, entry)
        for catalog in library.catalogs
        for entry in catalog.entries
        for seen in entry.sidecars
        if seen.mark and not seen.ignored and seen.mark.level == "restored"
    }
    newest = sorted(found.values(), key=lambda one: one[0].at, reverse=True)
    rows = []
    for mark, entry in newest:
        bad = "" if mark.ok else mark.reason or "no reason was recorded"
        rows.append(_row(datetime.fromtimestamp(mark.at, UTC), entry, entry.id, mark.seconds, bad))
    return rows


def _row(at: datetime, entry: CatalogEntry, snapshot: str, seconds: float, bad: str) -> DrillHistoryRow:
    result = f"FAILED: {bad}" if bad else "passed"
    return f"{at:%Y-%m-%d %H:%M}", snapshot, format_size(entry.manifest.db_bytes), format_duration(seconds), result


_SHOWN = 10  # earlier drills in the result of a run
_LISTED = 100  # and in the artifact
_HEADINGS = ("when (UTC)", "snapshot", "size", "took", "result")


class DrillJson(TypedDict):
    """Output of restore-drill."""

    cluster: str
    snapshot: Annotated[str, From("drilled.snapshot")]
    store: Annotated[str, From("drilled.store")]
    passed: bool
    why_failed: Annotated[str, "Empty if it passed.", From("drilled.bad")]
    remedy: Annotated[str, From("drilled.remedy")]
    revision: int | None
    hash: int | None
    keys: int | None
    keys_read: Annotated[int | None, From("drilled.read")]
    seconds: Annotated[float, From("drilled.seconds")]
    phases: Annotated[list[TimelineJson], From("drilled.phases")]
    recorded: Annotated[bool, "Whether the store has a record of the drill."]
    rto_seconds: Annotated[float | None, "Maximum from the cluster file (drill.rto).", From("rto")]
    metrics_error: Annotated[
        str, "Why the result was not reported to Prometheus; empty if it was, or if none is configured."
    ]


@dataclass(frozen=True)
class DrillResult(Result):
    """Result of restore-drill."""

    shape = DrillJson
    cluster: str
    entry: CatalogEntry
    drilled: DrillOutcome
    recorded: bool
    past: Sequence[DrillHistoryRow] = ()
    rto: float | None = None
    at: datetime = field(default_factory=lambda: datetime.now(UTC))
    metrics_error: str = ""

    @property
    def exit_code(self) -> int:
        """1 if the snapshot failed verification."""
        return 1 if self.drilled.bad else 0

    def as_text(self) -> str:
        """Human-readable text."""
        drilled = self.drilled
        took = make_table(("phase", "took"), [(name, format_duration(seconds)) for name, seconds in drilled.phases])
        head = f"{self.cluster}: snapshot {drilled.snapshot} from store {drilled.store} "
        if drilled.bad:
            return f"{head}FAILED VERIFICATION: {drilled.bad}\n  what to do: {drilled.remedy}"
        lines = [
            f"{head}was restored successfully in {format_duration(drilled.seconds)}",
            "",
            tables.format_text_table(took),
            "",
        ]
        if drilled.contents:
            keys = f"{plural(drilled.contents.keys or 0, 'key')}, {drilled.read} of them read with their values"
            lines.append(f"  revision {drilled.contents.revision}, hash {drilled.contents.hash}; {keys}")
        if self.rto is not None:
            kept = "within" if drilled.seconds <= self.rto else "LONGER THAN"
            lines.append(f"  {kept} the {format_duration(self.rto)} that a restore may take")
        if self.metrics_error:
            lines.append(f"  warning: not reported to Prometheus: {self.metrics_error}")
        if self.past:
            lines += [
                "",
                "earlier drills:",
                tables.format_text_table(make_table(_HEADINGS, self.past[:_SHOWN]), indent="  "),
            ]
        return "\n".join(lines)

    def drills(self) -> Table:
        """The current drill and up to 99 earlier ones, newest first."""
        drilled = self.drilled
        now = _row(self.at, self.entry, drilled.snapshot, drilled.seconds, drilled.bad)
        return make_table(_HEADINGS, [now, *self.past[: _LISTED - 1]])

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        found = {name: getattr(self.drilled.contents, name, None) for name in ("revision", "hash", "keys")}
        return picked(DrillJson, self, passed=not self.drilled.bad, **found)
