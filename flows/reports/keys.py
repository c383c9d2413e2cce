"""Results of restore-keys: the plan, and what was written."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal, TypedDict

from flows.reports.common import Result
from tasks.keys.apply import KeyWriteProgress
from tasks.keys.compare import (
    RESTART_CONTROLLERS_WARNING,
    KeyComparison,
    KeyJson,
    ListedKeyChange,
    WeightJson,
    format_key,
    key_to_json,
)
from tasks.keys.plan import KEY_WRITE_KINDS, KeyOutcome, KeyWriteKind, SavedKeyPlan
from tasks.output import tables
from tasks.output.outputs import From, picked
from tasks.output.tables import (
    Table,
    format_narrow_table,
    join_markdown,
    make_table,
    markdown_bullets,
    markdown_code,
)
from tasks.output.units import format_duration, format_size, plural

_WORDS: Mapping[KeyOutcome, tuple[str, str]] = {
    "add": ("to be added", ""),
    "overwrite": ("to be overwritten", "have a different value now, which will be lost"),
    "delete": ("to be deleted", "did not exist then"),
    "unchanged": ("unchanged", ""),
    "conflict": ("unchanged: conflict", "were changed later; --on-conflict overwrite restores the old state"),
    "extra": ("unchanged: not in the snapshot", "--delete-extra deletes them"),
    "leased": ("unchanged: bound to a lease", "have or had a lease; --with-leased restores them without it"),
    "controlled": ("unchanged: controlled", "their controller exists; to restore them too, run again with --resource"),
    "terminating": ("unchanged: terminating", "Kubernetes was already deleting them, and would do so again"),
}
_SIGNS: Mapping[KeyOutcome, str] = {"add": "+", "overwrite": "~", "delete": "-", "unchanged": " "}
_ROWS = 30


class KeysPlanJson(TypedDict):
    """What both results of restore-keys have."""

    cluster: str
    plan: Annotated[str, "For --apply.", From("short")]
    digest: str
    snapshot: Annotated[str, From("header.snapshot")]
    snapshot_revision: int
    compared_at_revision: int
    undo: Annotated[str, "Revisions whose changes are undone; empty with --from.", From("header.undo")]
    chosen: Annotated[list[str], "Options that select the keys.", From("header.words")]
    counts: dict[KeyOutcome, WeightJson]
    warnings: list[str]


class PrefixJson(TypedDict):
    """How many keys with a prefix are written."""

    prefix: str
    add: int
    overwrite: int
    delete: int


class ComparedKeyJson(KeyJson):
    """What happens to a key."""

    what: KeyOutcome
    snapshot_bytes: int | None
    current_bytes: int | None
    recreated: Annotated[bool, "Deleted and created again since the snapshot."]


class KeysPlannedJson(KeysPlanJson):
    """Output of restore-keys without --apply."""

    applied: Literal[False]
    prefixes: list[PrefixJson]
    keys: list[ComparedKeyJson]


class KeyLeftJson(KeyJson):
    """A key that was not restored."""

    why: str


class KeysWrittenJson(KeysPlanJson):
    """Output of restore-keys with --apply."""

    applied: Literal[True]
    safety_snapshot: Annotated[str, "Id; empty if none was taken.", From("safety")]
    seconds: float
    done: dict[KeyWriteKind, int]
    already: Annotated[int, "Keys that already had the wanted value."]
    left: Annotated[int, "Keys left unchanged because another client has changed them since."]
    too_large: int
    lost: Annotated[int, "Keys that were written and deleted again before the end of the run."]
    keys_left: Annotated[list[KeyLeftJson], "The first keys that were not restored."]


def key_counts_table(plan: SavedKeyPlan) -> Table:
    """Number of keys by what happens to them."""
    rows = [
        (_WORDS[what][0], keys, format_size(volume), _WORDS[what][1])
        for what, (keys, volume) in plan.counts.items()
        if keys
    ]
    return make_table(("what", "keys", "values", ""), rows)


@dataclass(frozen=True)
class KeysPlanned(Result):
    """Result of a comparison; no key was changed.

    Args:
        command: Applies the plan.
    """

    shape = KeysPlannedJson
    cluster: str
    command: str
    compared: KeyComparison

    @property
    def _sides(self) -> str:
        plan = self.compared.plan
        before, now = (f"revision {number}" for number in plan.revisions)
        what = f"undo {plan.header.undo}: {before}" if plan.header.undo else f"{plan.header.snapshot} ({before})"
        return f"{what} compared with the running cluster ({now})"

    def as_text(self) -> str:
        """Human-readable text."""
        plan = self.compared.plan
        lines = [f"restore-keys {self.cluster}: {self._sides}", "", tables.format_text_table(key_counts_table(plan))]
        if plan.write_count:
            lines += ["", tables.format_text_table(self._prefixes())]
        lines += ["", *(_line(noted) for noted in self.compared.noted)] if self.compared.noted else []
        lines += [f"note: {text}" for text in plan.warnings]
        if not plan.write_count:
            return "\n".join([*lines, "", "nothing to do"])
        todo = f"Nothing was changed. To apply this plan (kept for two weeks):\n  {self.command}"
        return "\n".join([*lines, "", todo])

    def as_markdown(self) -> str:
        """For Prefect's artifact view."""
        plan = self.compared.plan
        head = (f"{self._sides}.", format_narrow_table(key_counts_table(plan)), markdown_bullets(plan.warnings))
        keys = markdown_bullets(markdown_code(_line(noted).strip()) for noted in self.compared.noted)
        if not plan.write_count:
            return join_markdown(*head, "**Nothing to do.**", keys)
        form = (
            f"restore-keys with {markdown_code(plan.short)} as *Apply*, {markdown_code(self.cluster)} as "
            "*Confirm*, and no snapshot"
        )
        todo = (
            f"**Nothing was changed.** To apply this plan, which is kept for two weeks, run {form}; or on the command "
            f"line: {markdown_code(self.command)}"
        )
        return join_markdown(*head, todo, format_narrow_table(self._prefixes()), keys)

    def _prefixes(self) -> Table:
        found = sorted(self.compared.tree.tree.items())
        rows = [
            (format_key(prefix) or "(all)", *(counter[what] for what in KEY_WRITE_KINDS))
            for prefix, counter in found[:_ROWS]
        ]
        rows += [(f"... and {len(found) - _ROWS} more", "", "", "")] if len(found) > _ROWS else []
        return make_table(("prefix", "add", "overwrite", "delete"), rows)

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        prefixes = [
            {"prefix": format_key(prefix), **{what: counter[what] for what in KEY_WRITE_KINDS}}
            for prefix, counter in sorted(self.compared.tree.tree.items())
        ]
        keys = [
            {
                **key_to_json(noted.change.key),
                "what": noted.what,
                "snapshot_bytes": noted.change.old_bytes,
                "current_bytes": noted.change.new_bytes,
                "recreated": noted.change.recreated,
            }
            for noted in self.compared.noted
        ]
        return {
            **key_plan_to_json(self.cluster, self.compared.plan),
            "applied": False,
            "prefixes": prefixes,
            "keys": keys,
        }


@dataclass(frozen=True)
class KeysWritten(Result):
    """Result of applying a plan. ``safety`` is the id of the safety snapshot; empty if there is none."""

    shape = KeysWrittenJson
    cluster: str
    plan: SavedKeyPlan
    applied: KeyWriteProgress
    safety: str
    seconds: float

    @property
    def exit_code(self) -> int:
        """1 if some keys were not restored."""
        return 1 if self.applied.left or self.applied.too_large or self.applied.lost else 0

    def as_text(self) -> str:
        """Human-readable text."""
        applied = self.applied
        added, overwritten, deleted = (applied.done[what] for what in KEY_WRITE_KINDS)
        counts = f"{added} added, {overwritten} overwritten, {deleted} deleted"
        lines = [f"{self.cluster}: {counts} in {format_duration(self.seconds)}, from {self.plan.header.snapshot}"]
        if applied.already:
            lines.append(f"  {plural(applied.already, 'key')} already had the right value")
        if self.safety:
            lines.append(f"  the previous state is snapshot {self.safety}")
        if RESTART_CONTROLLERS_WARNING in self.plan.warnings and applied.done["add"]:
            lines.append(f"  {RESTART_CONTROLLERS_WARNING}")
        if self.exit_code:
            counted = ((applied.left + applied.too_large, "left unchanged"), (applied.lost, "deleted again since"))
            what = ", ".join(f"{plural(count, 'key')} {text}" for count, text in counted if count)
            lines.append(f"  NOT restored: {what}")
            lines += [f"    {format_key(key)}: {why}" for key, why in applied.first_left]
            new = "it shows the current state of these keys, and which ones Kubernetes deletes for lack of an owner"
            lines.append(f"  next: create a new plan; {new}")
        return "\n".join(lines)

    def as_markdown(self) -> str:
        """For Prefect's artifact view."""
        head, *lines = self.as_text().splitlines()
        return join_markdown(f"**{head}**", markdown_bullets(line.removeprefix("  ") for line in lines))

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        left = [{**key_to_json(key), "why": why} for key, why in self.applied.first_left]
        known = {**key_plan_to_json(self.cluster, self.plan), **vars(self.applied)}
        return picked(KeysWrittenJson, self, **known, applied=True, keys_left=left)


KeysResult = KeysPlanned | KeysWritten


def key_plan_to_json(cluster: str, plan: SavedKeyPlan) -> dict[str, Any]:
    """JSON of a plan, for both results."""
    snapshot, compared = plan.revisions
    return picked(KeysPlanJson, plan, cluster=cluster, snapshot_revision=snapshot, compared_at_revision=compared)


def _line(noted: ListedKeyChange) -> str:
    change = noted.change
    sizes = " -> ".join(format_size(count) for count in (change.new_bytes, change.old_bytes) if count is not None)
    left = "" if noted.what in KEY_WRITE_KINDS else f"left unchanged: {noted.what}; "
    again = ", deleted and created again since" if change.recreated else ""
    return f"{_SIGNS.get(noted.what, ' ')} {format_key(change.key)}  ({left}{sizes}{again})"
