"""The reports of restore-keys: the comparison with its plan, and what was written."""

from collections.abc import Iterator, Mapping
from typing import Any, Literal

from flows.declarations.backups import RestoreKeys
from flows.runtime.requester import name_requester
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.output.blocks import Block, CommandLine, Headline, Notes, Table, Text, Verbatim
from tasks.base.output.keys import KeyName, format_key
from tasks.base.output.report import NamedKeys, RenderOnly, Report, ReportPart, Seconds
from tasks.base.output.units import format_duration, format_size, plural, replace_unprintable
from tasks.machines.plans.model import Outcome
from tasks.operations.undo.apply import KeyWriteProgress
from tasks.operations.undo.compare import RESTART_CONTROLLERS_WARNING, KeyComparison
from tasks.operations.undo.incident_text import MAX_LISTED_KEYS, list_keys
from tasks.operations.undo.outcomes import KEY_WRITE_KINDS, KeyOutcome, KeyWriteKind
from tasks.operations.undo.phases import WRITE_KEYS
from tasks.operations.undo.plan import SavedKeyPlan
from tasks.operations.undo.selection import registry_words

#: For each outcome, its name in the table, and an explanation.
_OUTCOME_TEXTS: Mapping[KeyOutcome, tuple[str, Wording]] = {
    "add": ("to be added", ""),
    "overwrite": ("to be overwritten", "have a different value now, which will be lost"),
    "delete": ("to be deleted", "did not exist then"),
    "unchanged": ("unchanged", ""),
    "conflict": (
        "unchanged: conflict",
        Message("were changed later; ", Options("--on-conflict", "overwrite"), " restores the old state"),
    ),
    "extra": ("unchanged: not in the snapshot", Message(Options("--delete-extra"), " deletes them")),
    "leased": (
        "unchanged: bound to a lease",
        Message("have or had a lease; ", Options("--with-leased"), " restores them without it"),
    ),
    "controlled": (
        "unchanged: controlled",
        Message("are left to their controller; except for Pods, ", Options("--key"), " restores one nevertheless"),
    ),
    "obsolete": ("unchanged: obsolete", "Kubernetes would delete them again"),
    "terminating": ("unchanged: terminating", "Kubernetes was already deleting them, and would do so again"),
    "allocator": ("unchanged: allocator", "reserve node ports and cluster IPs; they are updated with the Services"),
    "taken": ("unchanged: taken", "their allocated values are not available, or they depend on such an object"),
}
_DIFF_SIGNS: Mapping[KeyOutcome, str] = {"add": "+", "overwrite": "~", "delete": "-"}
_MAX_PREFIX_ROWS = 30


class OutcomeTotals(ReportPart):
    """A number of keys, and the size of their values."""

    key_count: NamedKeys[int]
    bytes: int


class PrefixWrites(ReportPart):
    """How many keys with a prefix are written."""

    prefix: str
    add: int
    overwrite: int
    delete: int


class ComparedKey(KeyName):
    """What happens to a key."""

    what: KeyOutcome
    snapshot_bytes: int | None
    current_bytes: int | None
    recreated: bool
    """Whether the key was deleted and created again since the snapshot."""

    def format_diff_line(self) -> str:
        """Format it as a line of a diff: ``~ /registry/secrets/shop/db  (1 KiB -> 2 KiB)``."""
        sizes = (self.current_bytes, self.snapshot_bytes)
        details = " -> ".join(format_size(size) for size in sizes if size is not None)
        if self.what not in KEY_WRITE_KINDS:
            details = f"left unchanged: {self.what}; {details}"
        if self.recreated:
            details += ", deleted and created again since"
        return f"{_DIFF_SIGNS.get(self.what, ' ')} {replace_unprintable(self.key)}  ({details})"


class UnrestoredKey(KeyName):
    """A key that was not restored."""

    why: str


class KeysReport(Report):
    """What both reports of restore-keys have."""

    cluster: str
    plan: str
    """The plan's short name, which --apply takes."""
    digest: str
    snapshot: str
    snapshot_revision: int
    compared_at_revision: int
    undo: str
    """Revisions whose changes are undone; empty with --from."""
    chosen: list[str]
    """Options that select the keys."""
    counts: dict[KeyOutcome, OutcomeTotals]
    warnings: list[Wording]
    omitted: list[str]
    """Keys that were changed at the same time as the selected ones, perhaps by the same command, and are left out."""
    history_command: RenderOnly[Wording]
    requested_by: RenderOnly[str]
    reason: RenderOnly[str]

    def render_omitted(self) -> Iterator[Block]:
        """Yield what the plan leaves out of an incident."""
        if self.omitted:
            problem = "NOT included, although they were changed at the same time, perhaps by the same command"
            yield Text(f"{problem}: {list_keys(self.omitted)}", "warning")
            yield CommandLine(self.history_command, "To see their incidents, and how to undo these", indent=2)

    def render_details(self) -> Iterator[Block]:
        """Yield who has requested the run, and why."""
        yield Text(f"Requested by {self.requested_by or 'an unnamed user'}: {self.reason or 'no reason given'}")


def _common_fields(cluster: Cluster, plan: SavedKeyPlan, options: RestoreKeys) -> dict[str, Any]:
    """The fields of :class:`KeysReport`."""
    snapshot_revision, compared_at_revision = plan.revisions
    history_words = (*plan.header.omitted[:MAX_LISTED_KEYS], *registry_words(plan.header.registry))
    return {
        "cluster": plan.header.cluster,
        "plan": plan.short,
        "digest": plan.digest,
        "snapshot": plan.header.snapshot,
        "snapshot_revision": snapshot_revision,
        "compared_at_revision": compared_at_revision,
        "undo": plan.header.undo,
        "chosen": plan.header.words,
        "counts": {outcome: OutcomeTotals(key_count=keys, bytes=size) for outcome, (keys, size) in plan.counts.items()},
        "warnings": plan.warnings,
        "omitted": plan.header.omitted,
        "history_command": Command("history", *history_words, cluster=cluster),
        "requested_by": name_requester(options.requested_by),
        "reason": options.reason,
    }


class KeysComparedReport(KeysReport):
    """Output of restore-keys without --apply; no key was changed."""

    applied: Literal[False] = False
    prefixes: list[PrefixWrites]
    compared_keys: NamedKeys[list[ComparedKey]]
    apply_command: RenderOnly[Wording]

    @classmethod
    def from_comparison(cls, cluster: Cluster, comparison: KeyComparison, options: RestoreKeys) -> KeysComparedReport:
        """Describe a comparison and its saved plan."""
        prefixes = [
            PrefixWrites(
                prefix=format_key(prefix), add=counts["add"], overwrite=counts["overwrite"], delete=counts["delete"]
            )
            for prefix, counts in sorted(comparison.tree.tree.items())
        ]
        keys = [
            ComparedKey(
                **KeyName.from_bytes(listed.change.key).model_dump(),
                what=listed.what,
                snapshot_bytes=listed.change.old_bytes,
                current_bytes=listed.change.new_bytes,
                recreated=listed.change.recreated,
            )
            for listed in comparison.listed_changes
        ]
        command = Command("restore-keys", "--apply", comparison.plan.short, "--confirm", cluster.name, cluster=cluster)
        return cls(
            **_common_fields(cluster, comparison.plan, options),
            prefixes=prefixes,
            compared_keys=keys,
            apply_command=command,
        )

    @property
    def has_writes(self) -> bool:
        """Whether the plan writes or deletes a key."""
        return any(self.counts[kind].key_count for kind in KEY_WRITE_KINDS)

    def render_comparison(self) -> Iterator[Block]:
        """Yield what would be written, and the warnings."""
        revision = f"revision {self.snapshot_revision}"
        source = f"undo {self.undo}: {revision}" if self.undo else f"{self.snapshot} ({revision})"
        target = f"the running cluster (revision {self.compared_at_revision})"
        yield Headline(f"restore-keys {self.cluster}: {source} compared with {target}")
        yield self._render_counts()
        yield self._render_prefixes()
        if self.compared_keys:
            yield Verbatim("\n".join(key.format_diff_line() for key in self.compared_keys))
        yield Notes(self.warnings, label="note")
        yield from self.render_omitted()

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        yield from self.render_comparison()
        yield Text("")
        if self.has_writes:
            yield Text("Nothing was changed. To apply this plan (kept for two weeks):")
            yield CommandLine(self.apply_command, indent=2)
        elif conflict_count := self.counts["conflict"].key_count:
            conflicts = plural(conflict_count, "key")
            yield Text(f"This plan restores nothing: it leaves {conflicts} with later changes unchanged.", "warning")
        else:
            yield Text("nothing to do")

    def render_details(self) -> Iterator[Block]:
        """Yield how to apply the plan in Prefect's UI, and who has requested the run."""
        if self.has_writes:
            yield Text(
                f"In Prefect's UI: start this flow again with `{self.plan}` as Apply, `{self.cluster}` as Confirm, and "
                "no snapshot."
            )
        yield from super().render_details()

    def _render_counts(self) -> Table:
        rows = []
        for outcome, totals in self.counts.items():
            if totals.key_count:
                name, explanation = _OUTCOME_TEXTS[outcome]
                rows.append((name, totals.key_count, format_size(totals.bytes), explanation))
        return Table.of(("what", "keys", "values", ""), rows)

    def _render_prefixes(self) -> Table:
        rows: list[tuple[object, ...]] = [
            (writes.prefix or "(all)", writes.add, writes.overwrite, writes.delete)
            for writes in self.prefixes[:_MAX_PREFIX_ROWS]
        ]
        if len(self.prefixes) > _MAX_PREFIX_ROWS:
            rows.append((f"... and {len(self.prefixes) - _MAX_PREFIX_ROWS} more", "", "", ""))
        return Table.of(("prefix", "add", "overwrite", "delete"), rows)


class KeysWrittenReport(KeysReport):
    """Output of restore-keys with --apply."""

    applied: Literal[True] = True
    safety_snapshot: str
    """Id; empty if none was taken."""
    seconds: Seconds
    done: dict[KeyWriteKind, int]
    already: int
    """Keys that already had the planned value."""
    left: int
    """Keys left unchanged because another client has changed them since."""
    controlled: int
    """Keys left to Kubernetes, which has written them since; that is no failure."""
    too_large: int
    lost: int
    """Keys that were written and deleted again before the end of the run."""
    duplicates: int
    """Objects that were written, and share an allocated value with one that has got it during the run."""
    keys_left: list[UnrestoredKey]
    """The first keys that were not restored."""

    @classmethod
    def from_progress(
        cls,
        cluster: Cluster,
        plan: SavedKeyPlan,
        progress: KeyWriteProgress,
        options: RestoreKeys,
        outcome: Outcome | None = None,
    ) -> KeysWrittenReport:
        """Describe an applied plan; ``outcome`` is None if it had nothing to write."""
        seconds = outcome.seconds_between(WRITE_KEYS, WRITE_KEYS) if outcome else None
        return cls(
            **_common_fields(cluster, plan, options),
            safety_snapshot=outcome.safety_snapshot if outcome else "",
            seconds=seconds or 0.0,
            done=progress.done,
            already=progress.already,
            left=progress.left,
            controlled=progress.controlled,
            too_large=progress.too_large,
            lost=progress.lost,
            duplicates=progress.duplicates,
            keys_left=[
                UnrestoredKey(**KeyName.from_bytes(key).model_dump(), why=why)
                for key, why in progress.unwritten_reasons
            ],
        )

    @property
    def exit_code(self) -> int:
        """1 if some keys were not restored."""
        return 1 if self.left or self.too_large or self.lost or self.duplicates else 0

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        counts = f"{self.done['add']} added, {self.done['overwrite']} overwritten, {self.done['delete']} deleted"
        headline = f"{self.cluster}: {counts} in {format_duration(self.seconds)}, from {self.snapshot}"
        yield Headline(headline, "warning" if self.exit_code else "ok")
        if self.already:
            yield Text(f"{plural(self.already, 'key')} already had the right value", indent=2)
        if self.safety_snapshot:
            yield Text(f"the previous state is snapshot {self.safety_snapshot}", indent=2)
        if RESTART_CONTROLLERS_WARNING in self.warnings and self.done["add"]:
            yield Text(RESTART_CONTROLLERS_WARNING, "warning", indent=2)
        if conflict_count := self.counts["conflict"].key_count:
            conflicts = f"not restored, as planned: {plural(conflict_count, 'key')} with later changes"
            overwrite = Options("--on-conflict", "overwrite")
            text = Message(conflicts, "; to discard those changes, create a new plan with ", overwrite)
            yield Text(text, "warning", indent=2)
        if taken_count := self.counts["taken"].key_count:
            yield Text(f"left out, as accepted: {plural(taken_count, 'key')}; the plan lists why", "warning", indent=2)
        yield from self.render_omitted()
        if self.exit_code:
            yield from self._render_unrestored_keys()
        elif self.controlled:
            keys = list_keys([key.printable for key in self.keys_left])
            yield Text(f"left to Kubernetes, which has written them since the plan was created: {keys}", indent=2)

    def _render_unrestored_keys(self) -> Iterator[Block]:
        counts = (
            (self.left + self.too_large, "left unchanged"),
            (self.lost, "deleted again since"),
            (self.duplicates, "in conflict with other objects"),
        )
        summary = ", ".join(f"{plural(count, 'key')} {text}" for count, text in counts if count)
        yield Text(f"NOT restored: {summary}", "error", indent=2)
        yield Verbatim("\n".join(f"    {replace_unprintable(key.key)}: {key.why}" for key in self.keys_left))
        yield Text(
            "next: create a new plan; it shows the current state of these keys, and which ones Kubernetes deletes for "
            "lack of an owner",
            indent=2,
        )
