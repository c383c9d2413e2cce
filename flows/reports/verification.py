"""The report of verify-snapshots."""

from collections.abc import Iterator

from tasks.base.findings import Finding
from tasks.base.messages import Message, Wording
from tasks.base.output.blocks import Block, Headline, Notes, Table, Text
from tasks.base.output.report import RenderOnly, Report, ReportPart, Seconds
from tasks.base.output.units import format_duration, format_size
from tasks.data.snapshots import VerifiedContents
from tasks.data.snapshots.verify import VerificationRun


class ChosenCopy(ReportPart):
    """A copy of a snapshot."""

    snapshot: str
    store: str


class VerifiedCopy(ChosenCopy):
    """A copy that was read."""

    ok: bool
    """Whether its snapshot, its bundle and the changes after it are intact."""
    why_failed: str
    """What is damaged; empty if nothing was found."""
    error: Wording
    """Why it could not be read; empty if it could."""
    remedy: Wording
    contents: VerifiedContents | None
    """Null if it was not opened, but only compared with its signed checksum."""
    seconds: Seconds

    @classmethod
    def from_run(cls, verification: VerificationRun) -> Iterator[VerifiedCopy]:
        """Describe the result for each copy."""
        for copy in verification.copies:
            result, error = copy.result, copy.error
            remedy = error.remedy if error else result and result.remedy
            yield cls(
                snapshot=copy.entry.id,
                store=copy.entry.store,
                ok=copy.passed,
                why_failed=copy.damage,
                error=error.message if error else "",
                remedy=remedy or "",
                contents=result.contents if result else None,
                seconds=result.seconds if result else 0.0,
            )


class VerificationReport(Report):
    """Output of verify-snapshots."""

    cluster: str
    applied: bool
    """Whether the plan was applied."""
    chosen: list[ChosenCopy]
    verified: list[VerifiedCopy]
    left: int
    """Copies that a later run verifies."""
    locked: int
    """Copies that no available key decrypts; they are only compared with their signed checksums."""
    damage: list[Finding]
    """What is known to be damaged, also from earlier runs, as `check-cluster` reports it."""
    failed: dict[str, Wording]
    """The error of each store that could not be read."""
    seconds: Seconds
    verification: RenderOnly[VerificationRun]

    @classmethod
    def from_run(cls, cluster_name: str, verification: VerificationRun, *, applied: bool) -> VerificationReport:
        """Describe a run; ``applied`` is False if it has only selected the copies."""
        return cls(
            cluster=cluster_name,
            applied=applied,
            chosen=[ChosenCopy(snapshot=entry.id, store=entry.store) for entry in verification.queue.chosen],
            verified=list(VerifiedCopy.from_run(verification)),
            left=verification.remaining_count,
            locked=len(verification.queue.undecryptable),
            damage=list(verification.known_damage),
            failed={name: error.message for name, error in verification.store_errors.items()},
            seconds=verification.seconds,
            verification=verification,
        )

    @property
    def exit_code(self) -> int:
        """1 if a backup is damaged or could not be read, or if a store could not be read."""
        return 1 if self.verification.has_failed else 0

    @property
    def artifact_name(self) -> str:
        """See :class:`~tasks.base.output.report.Report`."""
        return "verification"

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        yield self._render_copies()
        for copy in self.verification.copies:
            if copy.error and copy.error.remedy:
                yield Text(Message(f"{copy.name}: ", copy.summary), "error")
                yield Text(Message("what to do: ", copy.error.remedy), indent=2)
        for finding in self.damage:
            yield Text(finding.text, "error")
            yield Text(Message("what to do: ", finding.remedy), indent=2)
        store_errors = [Message(f"{name}: ", error.text) for name, error in self.verification.store_errors.items()]
        yield Notes(store_errors, label="FAILED", tone="error")
        if self.verification.queue.lacks_newest_key:
            newest = self.verification.queue.undecryptable[0].manifest
            problem = f"no available key decrypts snapshot {newest.id}"
            yield Notes([f"{problem}: {newest.missing_key_remedy}"], label="FAILED", tone="error")
        elif self.locked:
            note = f"no available key decrypts {_count_copies(self.locked)}, so only their checksums are compared"
            yield Notes([note], label="note")
        yield Headline(f"{self.cluster}: {self._summarize()}", "error" if self.exit_code else "ok")

    def _render_copies(self) -> Table:
        if self.applied:
            results = [(copy.entry, copy.summary) for copy in self.verification.copies]
        else:
            results = [(entry, "to verify") for entry in self.verification.queue.chosen]
        rows = [(entry.id, entry.store, format_size(entry.manifest.db_bytes), result) for entry, result in results]
        return Table.of(("snapshot", "store", "database", "result"), rows)

    def _summarize(self) -> str:
        if not self.applied:
            return f"{_count_copies(len(self.chosen))} to verify" if self.chosen else "nothing to do"
        if not self.chosen and not self.damage:
            return "nothing to do in the other stores" if self.failed else "nothing to do"
        passed_copies = [copy for copy in self.verification.copies if copy.passed]
        opened_count = sum(copy.was_opened for copy in passed_copies)
        failed_count = sum(copy.has_failed for copy in self.verification.copies)
        summary = (
            f"{_count_copies(opened_count)} opened, {len(passed_copies) - opened_count} compared, "
            f"{failed_count} failed, in {format_duration(self.seconds)}"
        )
        if self.damage and not failed_count:
            summary += "; other backups are damaged"
        if self.left:
            summary += f"; {_count_copies(self.left)} left for later runs"
        return summary


def _count_copies(count: int) -> str:
    return "1 copy" if count == 1 else f"{count} copies"
