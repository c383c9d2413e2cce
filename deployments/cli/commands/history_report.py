"""The output of ``etcd-flows history``: incidents with their commands, versions, and how far back they are known."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.output.blocks import Block, CommandLine, Headline, Table, Text, truncate_rows
from tasks.base.output.keys import KeyName
from tasks.base.output.report import RenderOnly, Report, ReportPart
from tasks.base.output.units import format_size, format_time
from tasks.operations.undo.history import KeyEventKind, KeyVersion
from tasks.operations.undo.suggestions import ComparedBackup, SuggestedUndo

#: Maximum number of incidents in a list as text; --json has all.
_MAX_INCIDENTS = 10


class KeyHistoryEntry(KeyName):
    """A key after one change."""

    revision: int
    what: KeyEventKind
    at: str | None
    """When it happened, ISO 8601, UTC; null if that was not recorded."""
    bytes: int
    """Size of the value."""
    before_restore: bool
    """Whether the cluster was restored since, perhaps to a state without this change."""

    @classmethod
    def from_version(cls, version: KeyVersion) -> KeyHistoryEntry:
        """Describe a version, without its value."""
        return cls(
            **vars(KeyName.from_bytes(version.key)),
            revision=version.revision,
            what=version.what,
            at=format_iso_time(version.at),
            bytes=version.size,
            before_restore=version.before_restore,
        )


class IncidentEntry(ReportPart):
    """Changes that one command has made."""

    revisions: str
    """The range of revisions, as --undo and --diff take it; empty if they are compacted."""
    at: str | None
    """When it started, ISO 8601, UTC; null if that is unknown."""
    is_time_exact: bool
    """Whether the time is exact. One that comes from Kubernetes objects may be off by some seconds."""
    writer: str
    """The program; empty if it is unknown."""
    summary: str
    is_restore: bool
    """Whether it has written back earlier values, as an undo does."""
    is_undone: bool
    command: Wording
    """Undoes it; empty if it is an undo, is undone, or has only created keys."""
    notes: list[str]
    is_minor: RenderOnly[bool]

    @classmethod
    def from_suggestion(cls, suggestion: SuggestedUndo) -> IncidentEntry:
        """Describe an incident."""
        incident = suggestion.incident
        has_no_loss = not (suggestion.words or incident.is_restore or suggestion.is_undone)
        return cls(
            revisions=suggestion.revisions,
            at=format_iso_time(suggestion.time),
            is_time_exact=incident.changes[0].version.at is not None,
            writer=incident.writer,
            summary=suggestion.summary,
            is_restore=incident.is_restore,
            is_undone=suggestion.is_undone,
            command=Command("restore-keys", *suggestion.words) if suggestion.words else "",
            notes=list(suggestion.notes),
            is_minor=has_no_loss or suggestion.is_superseded,
        )

    def render(self) -> Iterator[Block]:
        """Yield when it happened, what it did, and how to undo it."""
        places = [f"revision {self.revisions}"] if self.revisions else []
        if self.at:
            places.insert(0, ("" if self.is_time_exact else "about ") + format_time(datetime.fromisoformat(self.at)))
        label = "an undo: " if self.is_restore else "already undone: " if self.is_undone else ""
        yield Text(f"{', '.join(places) or 'time unknown'}: {label}{self.summary}")
        yield from (Text(note, "warning", indent=2) for note in self.notes)
        yield CommandLine(self.command, "To undo it", indent=2)


class CompactedIncidents(ReportPart):
    """How the selected keys differ from the backups before the known changes."""

    backup: str
    """The oldest one that was compared."""
    at: str
    """The time of its data, ISO 8601, UTC."""
    incidents: list[IncidentEntry]
    """The differences that the known changes don't explain; those after the newest backup first."""
    comparisons: RenderOnly[Sequence[ComparedBackup]]

    @classmethod
    def from_comparisons(cls, comparisons: Sequence[ComparedBackup]) -> CompactedIncidents:
        """Describe the comparisons with at least one backup, newest first."""
        oldest = comparisons[-1].backup
        suggestions = (suggestion for comparison in comparisons for suggestion in comparison.suggestions)
        return cls(
            backup=oldest.name,
            at=datetime.fromtimestamp(oldest.as_of, UTC).isoformat(),
            incidents=[IncidentEntry.from_suggestion(suggestion) for suggestion in suggestions],
            comparisons=comparisons,
        )

    def render(self) -> Iterator[Block]:
        """Yield the differences after each backup, and how to look further back."""
        end = "that revision"
        for backup, suggestions in self.comparisons:
            if suggestions:
                yield Text(f"Between backup {backup.name} of {format_time(backup.as_of)} and {end}:")
                yield from _render_incidents([IncidentEntry.from_suggestion(suggestion) for suggestion in suggestions])
            end = format_time(backup.as_of)
        text = f"No other difference from the backups since {end} was found. To look further back, set "
        yield Text(Message(text, Options("--since"), "."))


class HistoryReport(Report):
    """Output of ``history``."""

    cluster: str
    incidents: list[IncidentEntry]
    """Newest first."""
    versions: list[KeyHistoryEntry]
    """Newest first."""
    known_after_revision: int
    """All changes after it are known; 0 if all changes of the cluster are."""
    known_since: str | None
    """The time of that revision, or of a later one, ISO 8601, UTC; null if it is unknown."""
    is_complete: bool
    """Whether the known changes reach back as far as was asked for."""
    comparison: CompactedIncidents | None
    """Null if the changes are complete, or if no older backup could be read."""
    has_objects: RenderOnly[bool]
    lost_keys_command: RenderOnly[Wording]

    @property
    def exit_code(self) -> int:
        """1 if nothing was found, but that does not show that nothing has changed."""
        return 0 if self.incidents or self.versions or self.is_complete or self.comparison else 1

    def render(self) -> Iterator[Block]:
        """Yield the versions of single or plain keys, the incidents, and what is known about the time before them."""
        yield from self._render_versions()
        if self.incidents:
            yield Headline("Incidents, newest first:")
            yield from _render_incidents(self.incidents)
        elif not self.versions:
            yield Text(f"No change of these keys was found{self._describe_start(' after ')}.")
        if not self.is_complete:
            yield Text("")
            yield from self._render_compacted_changes()
        elif self.known_after_revision and not self.versions:
            yield Text(Message("For older changes that continuous-backup has stored, set ", Options("--since"), "."))
        if self.lost_keys_command:
            yield Text("")
            yield CommandLine(
                self.lost_keys_command, "The cluster was restored since. To find, and restore, what was lost then"
            )

    def _describe_start(self, preposition: str) -> str:
        time = f" (about {format_time(datetime.fromisoformat(self.known_since))})" if self.known_since else ""
        return f"{preposition}revision {self.known_after_revision}{time}" if self.known_after_revision else ""

    def _render_compacted_changes(self) -> Iterator[Block]:
        yield Text(f"etcd has compacted the changes{self._describe_start(' up to ')}.")
        if self.comparison:
            yield from self.comparison.render()
        else:
            yield Text("It is unknown what they did to these keys: no older backup could be compared.", "warning")
            yield CommandLine(Command("snapshots list"), "To see which backups there are", indent=2)

    def _render_versions(self) -> Iterator[Block]:
        """Nearly all versions of several objects are reports of their status, which would hide the incidents."""
        headings = ["revision", "time (UTC)", "what", "value"]
        rows = [_format_cells(version) for version in self.versions]
        if len({(version.key, version.key_base64) for version in self.versions}) == 1:
            yield Headline(f"{self.versions[0].printable}:")
        elif self.has_objects and self.incidents:
            return
        else:
            headings.append("key")
            rows = [[*row, version.printable] for row, version in zip(rows, self.versions, strict=True)]
        if not any(version.at for version in self.versions):  # only continuous-backup records times
            headings, *rows = ([revision, *others] for revision, _time, *others in (headings, *rows))
        yield Table.of(headings, truncate_rows(rows))


def format_iso_time(moment: float | None) -> str | None:
    """A Unix time as the JSON has it."""
    return None if moment is None else datetime.fromtimestamp(moment, UTC).isoformat()


def _render_incidents(incidents: Sequence[IncidentEntry]) -> Iterator[Block]:
    """If there are too many, those are left out first that have lost nothing, or were overwritten since."""
    indexes = sorted(range(len(incidents)), key=lambda index: incidents[index].is_minor)[:_MAX_INCIDENTS]
    for index in sorted(indexes):
        yield from incidents[index].render()
    if len(incidents) > len(indexes):
        yield Text(f"... and {len(incidents) - len(indexes)} more (--json shows all)")


def _format_cells(version: KeyHistoryEntry) -> list[str]:
    return [
        str(version.revision),
        f"{datetime.fromisoformat(version.at):%Y-%m-%d %H:%M:%S}" if version.at else "",
        f"{version.what} (before a restore)" if version.before_restore else version.what,
        "" if version.what == "deleted" else format_size(version.bytes),
    ]
