"""The rules by which snapshots are kept, by their number and age; :mod:`.retention` applies them to a store. Pure.

There are three kinds of rules, the strongest first:

1. **Never removed, whatever the settings are**: the newest snapshot, the newest ``min_verified`` verified ones,
   pinned ones, those that the inventory needs (:mod:`.retention`), and the source of an unfinished restore
   (:mod:`.restore_sources`).
2. **Not removed by their number, or by a schedule**: invalid snapshots (a damaged manifest, missing data, an untrusted
   signature, a failed verification) and imported ones. If invalid snapshots counted as backups, a forger or a bad disk
   could push out valid ones; if they were removed, that could destroy the last trace of an intrusion, or the last data
   to salvage. Imported snapshots were added by an operator, and no schedule replaces them.
3. **Kept while a rule needs them**: the last N, one for each of the last hours, days, weeks and months (these are kept
   one more day, since a restore may be planned with them). Safety snapshots, taken before a restore, are kept for
   :data:`SAFETY_SNAPSHOT_KEEP_DAYS`; they count for no other rule, since a few attempts at a restore would otherwise
   push out scheduled snapshots. The last backup before the cluster was restored or re-created is kept until
   :data:`SAFETY_SNAPSHOT_KEEP_DAYS` after the next restore or re-creation: if the cluster was started empty, it is the
   last one with its data. A manual backup that was given a reason is kept for as long as a safety snapshot: someone
   wants this very state, which no later backup replaces. A snapshot that stored changes start from is kept with them.
   The snapshot of the last drill, of any kind, is kept until the next drill, since its result would be deleted with it;
   but only for :data:`DRILL_RESULT_KEEP_DAYS`, since there may be no next one. A backup is kept until a later one
   is known to continue it (:mod:`.witnesses`): the cluster may have been reset between them.

``max_age`` overrides rule 3, and rule 2 for imported snapshots, but never rule 1.

A snapshot that is **dated in the future** shows that a clock was or is wrong. It counts for no rule, since newer
backups would look older than it; and it is removed only by its id, since the wrong clock may be this machine's. The
newest is the newest that is not dated in the future; the one with the highest revision is a head, and stays, too.

**The rules for hours, days, weeks and months** (UTC; weeks start on Monday, ISO 8601):

* The *oldest verified* snapshot of each is kept, or the oldest if none is verified. The oldest, and not the newest as
  in some other tools, so that the choice does not change: today's daily snapshot is not replaced by a later one, and
  does not contain damage that happened at noon. A verified one, because it is known to be valid.
* Only hours, days, weeks and months that have a snapshot count. So if backups stop, time alone removes nothing that
  these rules keep.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import groupby, islice, pairwise
from typing import Literal

from tasks.base.config.backup_age import is_future_dated
from tasks.base.config.snapshots import SAFETY_SNAPSHOT_KEEP_DAYS, RetentionSettings
from tasks.base.messages import Message, Options, Wording
from tasks.base.output.units import format_duration, plural
from tasks.data.snapshots.format.manifest import IMPORTED_KINDS, SnapshotKind

_KEPT_FOR_ITS_REASON = f"taken with a reason, kept for {plural(SAFETY_SNAPSHOT_KEEP_DAYS, 'day')}"
#: How long to keep the result of the last drill: until a quarterly drill has been overdue for a while.
DRILL_RESULT_KEEP_DAYS = 150
#: Time before the newest snapshot for which hourly ones are kept, if the cluster file sets no number: with frequent
#: backups, the last N cover only a short time.
DEFAULT_HOURLY_RETENTION = timedelta(days=3)
#: Additional time for which hourly, daily, weekly and monthly snapshots are kept: the plan of a restore may name one.
RETENTION_GRACE_PERIOD = timedelta(days=1)

RetentionVerdict = Literal["keep", "remove", "later"]


@dataclass(frozen=True)
class RetentionCandidate:
    """The facts about a snapshot that retention needs."""

    id: str
    taken_at: datetime  # when its capture started, UTC
    kind: SnapshotKind
    verified: bool = False  # opened or restored successfully, and no verification has failed since
    invalid_reason: str = ""  # why it does not count as a backup; empty if it does
    pinned: bool = False
    locked_until: datetime | None = None  # the store refuses its removal until then (object lock), UTC
    ends_history: bool = False  # whether the next backup does not contain it, as after a restore or a reset
    is_uncompared: bool = False  # whether the cluster may have been reset between it and the next backup
    has_reason: bool = False  # whether the one who asked for it has said why
    is_base_snapshot: bool = False  # whether stored changes can't be restored without it
    is_restore_source: bool = False  # whether an unfinished restore starts from it
    last_drill_at: datetime | None = None  # when the store's last drill ended, if its record is next to this snapshot
    inventory_reason: str = ""  # why the inventory needs it; empty if it does not

    @property
    def is_regular_backup(self) -> bool:
        """Whether the rules count it: a valid backup of the cluster itself."""
        return not self.invalid_reason and self.kind in ("scheduled", "manual")


@dataclass(frozen=True)
class RetentionDecision:
    """The decision about one snapshot, and why."""

    candidate: RetentionCandidate
    verdict: RetentionVerdict  # `later`: to be removed, but the store has locked it
    reasons: tuple[Wording, ...]
    until: datetime | None = None  # for the verdict `later`: when it can be removed

    @property
    def id(self) -> str:
        """The snapshot's id."""
        return self.candidate.id


@dataclass(frozen=True)
class RetentionDecisions:
    """The decisions about all snapshots of one store, the newest first."""

    all: tuple[RetentionDecision, ...]

    def with_verdict(self, *verdicts: RetentionVerdict) -> tuple[RetentionDecision, ...]:
        """Return the decisions that have one of these verdicts."""
        return tuple(decision for decision in self.all if decision.verdict in verdicts)

    @property
    def ids_to_remove(self) -> tuple[str, ...]:
        """Ids of the snapshots to remove now."""
        return tuple(decision.id for decision in self.with_verdict("remove"))

    @property
    def ids_to_keep(self) -> tuple[str, ...]:
        """Ids of the snapshots to keep."""
        return tuple(decision.id for decision in self.with_verdict("keep"))


def decide_retention(
    candidates: Iterable[RetentionCandidate], settings: RetentionSettings, now: datetime, named: Collection[str] = ()
) -> RetentionDecisions:
    """Decide for each snapshot of one store whether to keep it; the module's docstring has the rules.

    Args:
        named: Ids that the operator wants to remove. This overrides all rules except the strongest.
    """
    ordered = sorted(candidates, key=lambda candidate: (candidate.taken_at, candidate.id), reverse=True)
    regular = [candidate for candidate in ordered if candidate.is_regular_backup]
    past = [candidate for candidate in regular if not is_future_dated(candidate.taken_at, now)]
    kept_by_rules = _snapshots_kept_by_rules(past, settings, now)
    for candidate in ordered:
        if candidate.last_drill_at and now - candidate.last_drill_at <= timedelta(days=DRILL_RESULT_KEEP_DAYS):
            kept_by_rules.setdefault(candidate.id, []).append("has the result of the last drill")
        if candidate.is_uncompared:
            kept_by_rules.setdefault(candidate.id, []).append("not compared with the next backup")
    protected = _protected_snapshots(ordered, regular, settings, now)
    decisions = []
    for candidate in ordered:
        decision = _decide_for_candidate(candidate, protected, kept_by_rules, settings, now, named)
        decisions.append(_postpone_if_locked(decision, now))
    return RetentionDecisions(tuple(decisions))


KeepReasonsById = dict[str, list[str]]


def _protected_snapshots(
    ordered: Sequence[RetentionCandidate],
    regular: Sequence[RetentionCandidate],
    settings: RetentionSettings,
    now: datetime,
) -> KeepReasonsById:
    """The snapshots that are never removed, and why."""
    reasons_by_id: KeepReasonsById = {}
    for group in (regular, [candidate for candidate in ordered if not candidate.invalid_reason]):
        newest = next((candidate for candidate in group if not is_future_dated(candidate.taken_at, now)), None)
        if newest:
            reasons_by_id[newest.id] = ["the newest"]
    plausible_first = sorted(regular, key=lambda candidate: is_future_dated(candidate.taken_at, now))
    count = settings.min_verified
    verified_reason = "the newest verified" if count == 1 else f"one of the {count} newest verified"
    for candidate in [candidate for candidate in plausible_first if candidate.verified][:count]:
        reasons_by_id.setdefault(candidate.id, []).append(verified_reason)
    for candidate in ordered:
        if candidate.pinned:
            reasons_by_id.setdefault(candidate.id, []).append("pinned")
        if candidate.is_restore_source:
            reasons_by_id.setdefault(candidate.id, []).append("the source of an unfinished restore")
        if candidate.inventory_reason:
            reasons_by_id.setdefault(candidate.id, []).append(candidate.inventory_reason)
    return reasons_by_id


def _snapshots_kept_by_rules(
    regular: Sequence[RetentionCandidate], settings: RetentionSettings, now: datetime
) -> KeepReasonsById:
    """The snapshots that other rules keep, and why; including the last before each restore of the cluster."""
    reasons_by_id = _snapshots_around_restores(regular, now)
    for candidate in regular[: settings.last]:
        reasons_by_id.setdefault(candidate.id, []).append(f"one of the last {settings.last}")
    for candidate in regular:
        is_recent = now - candidate.taken_at <= timedelta(days=SAFETY_SNAPSHOT_KEEP_DAYS)
        if candidate.kind == "manual" and candidate.has_reason and is_recent:
            reasons_by_id.setdefault(candidate.id, []).append(_KEPT_FOR_ITS_REASON)
    for candidate, reason in _kept_by_time(regular, settings):
        reasons_by_id.setdefault(candidate.id, []).append(reason)
    day_before = [
        candidate for candidate in regular if regular[0].taken_at - candidate.taken_at >= RETENTION_GRACE_PERIOD
    ]
    for candidate, _ in _kept_by_time(day_before, settings):
        reasons_by_id.setdefault(candidate.id, ["a restore plan from the last 24 hours may need it"])
    return reasons_by_id


def _kept_by_time(
    regular: Sequence[RetentionCandidate], settings: RetentionSettings
) -> Iterator[tuple[RetentionCandidate, str]]:
    """The snapshots that the rules for hours, days, weeks and months keep, each with its hour, day, week or month."""
    recent = _select_recent(regular)
    hours = (recent, len(recent)) if settings.hourly is None else (regular, settings.hourly)
    for counted, count, name, period_format in (
        (*hours, "hour", "%Y-%m-%dT%HZ"),
        (regular, settings.daily, "day", "%Y-%m-%d"),
        (regular, settings.weekly, "week", "%G-W%V"),
        (regular, settings.monthly, "month", "%Y-%m"),
    ):
        for label, candidate in _one_per_period(counted, count, period_format):
            yield candidate, f"{name} {label}"


def _select_recent(regular: Sequence[RetentionCandidate]) -> list[RetentionCandidate]:
    """Return the snapshots within :data:`DEFAULT_HOURLY_RETENTION`.

    A pause counts as a day at most, or all would leave that period at once.
    """
    recent, age = list(regular[:1]), timedelta()
    for later, earlier in pairwise(regular):
        age += min(_start_of_hour(later) - _start_of_hour(earlier), timedelta(days=1))
        if age >= DEFAULT_HOURLY_RETENTION:
            break
        recent.append(earlier)
    return recent


def _start_of_hour(candidate: RetentionCandidate) -> datetime:
    return candidate.taken_at.replace(minute=0, second=0, microsecond=0)


def _snapshots_around_restores(regular: Sequence[RetentionCandidate], now: datetime) -> KeepReasonsById:
    """The last snapshot before each restore or re-creation of the cluster.

    It is kept until :data:`SAFETY_SNAPSHOT_KEEP_DAYS` after the next restore or re-creation: a loss may be noticed
    late, and the first attempt to recover from it may fail. The first snapshot afterwards is kept too: if etcd's
    cluster id is the same, only its lower revision shows what happened.
    """
    reasons_by_id: KeepReasonsById = {}
    restores = ((last, first) for first, last in pairwise(regular) if last.ends_history)
    next_restore_at = now
    for last, first in restores:
        if now - next_restore_at <= timedelta(days=SAFETY_SNAPSHOT_KEEP_DAYS):
            reasons_by_id.setdefault(last.id, []).append("the last before the cluster was restored or re-created")
            reasons_by_id.setdefault(first.id, []).append("the first after the cluster was restored or re-created")
        next_restore_at = first.taken_at
    return reasons_by_id


def _one_per_period(
    regular: Sequence[RetentionCandidate], count: int, period_format: str
) -> list[tuple[str, RetentionCandidate]]:
    """One snapshot for each of the newest ``count`` buckets; ``regular`` has the newest first.

    Args:
        period_format: Format (strftime) that gives the same text for all times of a bucket.
    """
    groups = groupby(regular, lambda candidate: f"{candidate.taken_at:{period_format}}")
    buckets = [(label, list(group)) for label, group in islice(groups, count)]
    return [
        (label, ([candidate for candidate in period_candidates if candidate.verified] or period_candidates)[-1])
        for label, period_candidates in buckets
    ]


def _decide_for_candidate(
    candidate: RetentionCandidate,
    protected: KeepReasonsById,
    kept_by_rules: KeepReasonsById,
    settings: RetentionSettings,
    now: datetime,
    named: Collection[str],
) -> RetentionDecision:
    if candidate.id in protected:
        return RetentionDecision(candidate, "keep", (*protected[candidate.id], *kept_by_rules.get(candidate.id, ())))
    if candidate.id in named:
        return RetentionDecision(candidate, "remove", (Message("selected with ", Options("--remove")),))
    if candidate.invalid_reason or is_future_dated(candidate.taken_at, now):
        problem = candidate.invalid_reason or "dated in the future"
        return RetentionDecision(candidate, "keep", (Message(f"{problem}: only ", Options("--remove"), " removes it"),))
    age = now - candidate.taken_at
    limit = settings.max_age
    if limit is not None and age > limit:
        return RetentionDecision(
            candidate, "remove", (f"older than max_age ({format_duration(limit.total_seconds())})",)
        )
    if candidate.kind in IMPORTED_KINDS:
        return RetentionDecision(
            candidate, "keep", (Message(f"{candidate.kind}: only max_age or ", Options("--remove"), " removes it"),)
        )
    if candidate.id in kept_by_rules:
        return RetentionDecision(candidate, "keep", tuple(kept_by_rules[candidate.id]))
    if candidate.kind == "safety":
        if age > timedelta(days=SAFETY_SNAPSHOT_KEEP_DAYS):
            return RetentionDecision(
                candidate, "remove", (f"safety snapshot older than {plural(SAFETY_SNAPSHOT_KEEP_DAYS, 'day')}",)
            )
        return RetentionDecision(
            candidate, "keep", (f"safety snapshot, kept for {plural(SAFETY_SNAPSHOT_KEEP_DAYS, 'day')}",)
        )
    if candidate.is_base_snapshot:
        return RetentionDecision(candidate, "keep", ("stored changes need it",))
    return RetentionDecision(candidate, "remove", ("no rule keeps it",))


def _postpone_if_locked(decision: RetentionDecision, now: datetime) -> RetentionDecision:
    """Postpone a removal that the store would refuse now: that is not a failure."""
    until = decision.candidate.locked_until
    if decision.verdict == "remove" and until is not None and until > now:
        return RetentionDecision(decision.candidate, "later", decision.reasons, until)
    return decision
