"""Retention: what it must never do, whatever the settings and the store's content; and what the rules mean."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import assume, example, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from tasks.base.config.backup_age import is_future_dated, max_backup_age_for_cron
from tasks.base.config.snapshots import SAFETY_SNAPSHOT_KEEP_DAYS, RetentionSettings
from tasks.data.copies import RetentionDecisions
from tasks.data.copies.retention_rules import RETENTION_GRACE_PERIOD, RetentionCandidate, decide_retention
from tasks.data.snapshots import SnapshotKind

pytestmark = pytest.mark.slow

NOW = datetime(2026, 11, 24, 14, 30, tzinfo=UTC)
no_deadline = hypothesis_settings(deadline=None)  # the machine may be busy
RULES = ("last", "hourly", "daily", "weekly", "monthly", "min_verified")


def minimal_settings(**changes: Any) -> RetentionSettings:
    """Return settings that keep as few snapshots as possible."""
    minimal_rules = {"last": 1, "hourly": 0, "daily": 0, "weekly": 0, "monthly": 0, "min_verified": 1}
    return RetentionSettings(**{**minimal_rules, **changes})


def candidate_at(text: str, **changes: object) -> RetentionCandidate:
    taken = datetime.fromisoformat(text).replace(tzinfo=UTC)
    return replace(RetentionCandidate(f"{taken:%Y%m%dT%H%M%SZ}-00000000", taken, "scheduled"), **changes)  # type: ignore[arg-type]


# Times bunch: many snapshots of one hour and one day, some years apart; some in the future, as clocks go wrong.
times = st.one_of(
    st.timedeltas(timedelta(hours=-2), timedelta(hours=30)),
    st.timedeltas(timedelta(0), timedelta(days=60)),
    st.timedeltas(timedelta(0), timedelta(days=1500)),
).map(lambda ago: (NOW - ago).replace(microsecond=0))
locks = st.none() | st.timedeltas(timedelta(days=-9), timedelta(days=9)).map(lambda ahead: NOW + ahead)


KINDS: tuple[SnapshotKind, ...] = ("scheduled", "scheduled", "scheduled", "scheduled", "manual", "safety", "imported")


@st.composite
def stores(draw: st.DrawFn) -> list[RetentionCandidate]:
    return [
        RetentionCandidate(
            f"{taken:%Y%m%dT%H%M%SZ}-{number:08x}",
            taken,
            draw(st.sampled_from(KINDS)),
            verified=draw(st.integers(0, 3)) == 3,
            invalid_reason=draw(st.sampled_from([""] * 8 + ["damaged", "not signed"])),
            pinned=draw(st.integers(0, 9)) == 9,
            locked_until=draw(locks),
            ends_history=draw(st.integers(0, 3)) == 3,
        )
        for number, taken in enumerate(draw(st.lists(times, max_size=40)))
    ]


retention_settings = st.builds(
    RetentionSettings,
    last=st.integers(1, 6),
    hourly=st.none() | st.integers(0, 6),
    daily=st.integers(0, 6),
    weekly=st.integers(0, 4),
    monthly=st.integers(0, 4),
    max_age=st.none() | st.timedeltas(timedelta(minutes=15), timedelta(days=400)),
    min_verified=st.integers(1, 3),
)


def remaining_candidates(store: list[RetentionCandidate], decisions: RetentionDecisions) -> list[RetentionCandidate]:
    return [candidate for candidate in store if candidate.id not in decisions.ids_to_remove]


def is_in_the_future(candidate: RetentionCandidate) -> bool:
    return is_future_dated(candidate.taken_at, NOW)


def newest_first(store: list[RetentionCandidate]) -> list[RetentionCandidate]:
    return sorted(store, key=lambda candidate: (candidate.taken_at, candidate.id), reverse=True)


@no_deadline
@given(stores(), retention_settings, st.booleans())
def test_the_newest_the_verified_and_the_pinned_are_never_removed(
    store: list[RetentionCandidate], settings: RetentionSettings, all_named: bool
) -> None:
    named = [candidate.id for candidate in store] if all_named else []
    decisions = decide_retention(store, settings, NOW, named)
    removed = {decision.id for decision in decisions.with_verdict("remove", "later")}
    valid_candidates = sorted(
        (candidate for candidate in newest_first(store) if not candidate.invalid_reason), key=is_in_the_future
    )
    regular = [candidate for candidate in valid_candidates if candidate.kind in ("scheduled", "manual")]
    verified = [candidate for candidate in regular if candidate.verified]
    for group in filter(None, (valid_candidates, regular)):
        if not is_in_the_future(group[0]):  # otherwise all are, and only the inventory knows the newest
            assert group[0].id not in removed
    assert not removed & {candidate.id for candidate in verified[: settings.min_verified]}
    assert not removed & {candidate.id for candidate in store if candidate.pinned}
    if not all_named:
        assert not removed & {candidate.id for candidate in store if candidate.invalid_reason}


@no_deadline
@given(stores(), retention_settings)
def test_each_snapshot_gets_one_decision_with_a_reason(
    store: list[RetentionCandidate], settings: RetentionSettings
) -> None:
    decisions = decide_retention(store, settings, NOW)
    assert sorted(decision.id for decision in decisions.all) == sorted(candidate.id for candidate in store)
    assert all(decision.reasons and all(decision.reasons) for decision in decisions.all)
    assert all((decision.until is not None) == (decision.verdict == "later") for decision in decisions.all)


@no_deadline
@given(stores(), retention_settings)
def test_pruning_twice_removes_nothing_more(store: list[RetentionCandidate], settings: RetentionSettings) -> None:
    first = decide_retention(store, settings, NOW)
    second_decisions = decide_retention(remaining_candidates(store, first), settings, NOW)
    assert second_decisions.ids_to_remove == ()
    assert second_decisions.ids_to_keep == first.ids_to_keep


@no_deadline
@given(stores(), retention_settings, st.data())
def test_an_interrupted_prune_ends_with_the_same_snapshots_when_repeated(
    store: list[RetentionCandidate], settings: RetentionSettings, data: st.DataObject
) -> None:
    first = decide_retention(store, settings, NOW)
    removed_ids = data.draw(st.sets(st.sampled_from(first.ids_to_remove))) if first.ids_to_remove else set()
    rest = [candidate for candidate in store if candidate.id not in removed_ids]
    assert set(decide_retention(rest, settings, NOW).ids_to_remove) == set(first.ids_to_remove) - removed_ids


@no_deadline
@given(stores(), retention_settings, st.sampled_from(RULES), st.integers(1, 3))
def test_a_more_generous_rule_keeps_all_that_was_kept(
    store: list[RetentionCandidate], settings: RetentionSettings, rule: str, extra: int
) -> None:
    number = getattr(settings, rule)
    assume(number is not None)
    generous = settings.replace(**{rule: number + extra})
    assert set(decide_retention(store, generous, NOW).ids_to_remove) <= set(
        decide_retention(store, settings, NOW).ids_to_remove
    )


@no_deadline
@given(stores(), retention_settings, st.timedeltas(timedelta(0), timedelta(days=500)))
def test_a_snapshot_that_is_removed_today_would_be_removed_later_too(
    store: list[RetentionCandidate], settings: RetentionSettings, wait: timedelta
) -> None:
    today, later = decide_retention(store, settings, NOW), decide_retention(store, settings, NOW + wait)
    assert set(today.ids_to_remove) <= set(later.ids_to_remove)


@no_deadline
@given(stores(), retention_settings, st.timedeltas(timedelta(0), timedelta(days=5000)))
def test_time_alone_removes_no_backup_when_there_is_no_max_age(
    store: list[RetentionCandidate], settings: RetentionSettings, wait: timedelta
) -> None:
    unlocked_candidates = [
        replace(candidate, locked_until=None, ends_history=False)
        for candidate in store
        if candidate.kind != "safety" and not is_in_the_future(candidate)
    ]
    settings = settings.replace(max_age=None)
    assert (
        decide_retention(unlocked_candidates, settings, NOW + wait).ids_to_remove
        == decide_retention(unlocked_candidates, settings, NOW).ids_to_remove
    )


@no_deadline
@given(stores(), retention_settings, st.booleans(), st.booleans())
@example([candidate_at("2026-11-24 01:00"), candidate_at("2026-11-24 02:00")], minimal_settings(daily=1), True, False)
@example(
    [candidate_at("2026-11-23 14:35"), candidate_at("2026-11-23 14:50"), candidate_at("2026-11-24 14:30")],
    minimal_settings(hourly=1),
    True,
    False,
)
def test_a_new_snapshot_does_not_save_one_that_was_due_for_removal(
    store: list[RetentionCandidate], settings: RetentionSettings, verified: bool, pinned: bool
) -> None:
    store = [candidate for candidate in store if not is_in_the_future(candidate)]
    later = NOW + timedelta(minutes=10)
    new = RetentionCandidate(f"{later:%Y%m%dT%H%M%SZ}-ffffffff", later, "scheduled", verified=verified, pinned=pinned)
    removed = decide_retention(store, settings, NOW).with_verdict("remove")
    newest = max((candidate.taken_at for candidate in store if candidate.is_regular_backup), default=NOW)
    # Others may become the newest of the day before.
    settled = {decision.id for decision in removed if newest - decision.candidate.taken_at >= RETENTION_GRACE_PERIOD}
    assert settled <= set(decide_retention([*store, new], settings, NOW).ids_to_remove)


@no_deadline
@given(stores(), retention_settings)
def test_invalid_snapshots_displace_no_valid_one(store: list[RetentionCandidate], settings: RetentionSettings) -> None:
    """A forger who floods the store with newer "snapshots" removes no real one."""
    forged = [
        replace(
            candidate,
            id=f"{candidate.id[:-8]}f{candidate.id[-7:]}",
            taken_at=candidate.taken_at + timedelta(days=1),
            invalid_reason="forged",
        )
        for candidate in store
    ]
    assert set(decide_retention([*store, *forged], settings, NOW).ids_to_remove) == set(
        decide_retention(store, settings, NOW).ids_to_remove
    )


def kept_times(store: list[RetentionCandidate], settings: RetentionSettings, **extra: object) -> list[str]:
    decisions = decide_retention(store, settings, NOW, **extra)  # type: ignore[arg-type]
    return [f"{decision.candidate.taken_at:%m-%d %H:%M}" for decision in decisions.with_verdict("keep")]


HOURLY_FOR_A_DAY = [candidate_at(f"2026-11-23 {hour:02}:00") for hour in range(24)]


def test_the_rule_last_keeps_the_newest_snapshots() -> None:
    assert kept_times(HOURLY_FOR_A_DAY, minimal_settings(last=3)) == ["11-23 23:00", "11-23 22:00", "11-23 21:00"]


@pytest.mark.parametrize("minutes", [10, 30, 60, 360])
def test_frequent_backups_do_not_shorten_the_recent_history(minutes: int) -> None:
    """A mistake made on Friday evening is noticed on Monday."""
    store = list[RetentionCandidate]()
    for number in range(5 * 24 * 60 // minutes):
        now = NOW + timedelta(minutes=number * minutes)
        store.append(candidate_at(f"{now:%Y-%m-%d %H:%M}"))
        store = remaining_candidates(store, decide_retention(store, RetentionSettings(), now))
    times = sorted(candidate.taken_at for candidate in store if now - candidate.taken_at < timedelta(days=3))
    assert max(later - earlier for earlier, later in pairwise(times)) <= timedelta(minutes=max(minutes, 60))
    assert len(times) <= 12 + 72
    if minutes == 360:
        assert len(times) == 12, "with the usual schedule, these are the last ones anyway"


def test_a_snapshot_that_a_restore_plan_may_name_is_kept_another_day() -> None:
    """Else `before TIME` means an older snapshot once the next backup was taken."""
    store = [candidate_at(f"2026-11-{day} {hour:02}:00") for day in range(14, 24) for hour in (0, 6, 12, 18)]
    store += [candidate_at("2026-11-24 06:00"), candidate_at("2026-11-24 12:00")]
    times = kept_times(store, RetentionSettings())
    assert "11-20 18:00" in times
    assert "11-20 12:00" not in times


def test_the_oldest_of_a_day_stays_and_today_does_not_replace_it() -> None:
    assert kept_times(HOURLY_FOR_A_DAY, minimal_settings(daily=2)) == ["11-23 23:00", "11-23 00:00"]
    assert kept_times([*HOURLY_FOR_A_DAY, candidate_at("2026-11-24 05:00")], minimal_settings(daily=2)) == [
        "11-24 05:00",
        "11-23 00:00",
    ]


def test_a_verified_snapshot_is_kept_instead_of_the_oldest() -> None:
    day = [
        candidate_at("2026-11-23 02:00"),
        candidate_at("2026-11-23 06:00", verified=True),
        candidate_at("2026-11-23 12:00", verified=True),
    ]
    store = [*day, candidate_at("2026-11-24 01:00", verified=True)]
    assert kept_times(store, minimal_settings(daily=2)) == ["11-24 01:00", "11-23 06:00"]


def test_weeks_begin_on_monday_and_belong_to_their_iso_year() -> None:
    store = [
        candidate_at("2026-12-28 00:00"),
        candidate_at("2027-01-03 23:59"),
        candidate_at("2027-01-04 00:00"),
        candidate_at("2027-01-05 00:00"),
    ]
    decisions = decide_retention(store, minimal_settings(weekly=9), datetime(2027, 1, 5, tzinfo=UTC))
    assert {decision.id[:8]: decision.reasons for decision in decisions.with_verdict("keep")} == {
        "20270105": ("the newest", "one of the last 1"),
        "20270104": ("week 2027-W01",),
        "20261228": ("week 2026-W53",),
    }


def test_days_without_a_snapshot_are_not_counted() -> None:
    store = [
        candidate_at("2026-11-24 00:00"),
        candidate_at("2026-10-01 00:00"),
        candidate_at("2026-03-01 00:00"),
        candidate_at("2025-01-01 00:00"),
    ]
    assert kept_times(store, minimal_settings(daily=2)) == ["11-24 00:00", "10-01 00:00", "03-01 00:00"]


def test_max_age_is_stronger_than_the_rules_but_not_than_the_newest_and_the_verified() -> None:
    store = [
        candidate_at("2026-01-03 00:00"),
        candidate_at("2026-01-02 00:00", verified=True),
        candidate_at("2026-01-01 00:00"),
    ]
    decisions = decide_retention(store, minimal_settings(last=9, max_age="30d"), NOW)
    assert [decision.reasons for decision in decisions.with_verdict("keep")] == [
        ("the newest", "one of the last 9"),
        ("the newest verified", "one of the last 9"),
    ]
    assert [decision.reasons for decision in decisions.with_verdict("remove")] == [("older than max_age (30 d)",)]


def test_a_snapshot_that_failed_a_verification_is_neither_counted_nor_removed() -> None:
    store = [
        candidate_at("2026-11-24 00:00", invalid_reason="it failed verification"),
        candidate_at("2026-11-23 00:00"),
        candidate_at("2026-11-22 00:00"),
    ]
    decisions = decide_retention(store, minimal_settings(), NOW)
    assert [(decision.verdict, decision.reasons) for decision in decisions.all] == [
        ("keep", ("it failed verification: only --remove removes it",)),
        ("keep", ("the newest", "one of the last 1")),
        ("remove", ("no rule keeps it",)),
    ]


@pytest.mark.parametrize(("kind", "days", "verdict"), [("safety", 29, "keep"), ("safety", 31, "remove")])
def test_a_safety_snapshot_is_kept_for_a_month_regardless_of_other_rules(kind: str, days: int, verdict: str) -> None:
    safety = replace(candidate_at("2026-11-24 00:00"), id="s", taken_at=NOW - timedelta(days=days), kind=kind)  # type: ignore[arg-type]
    store = [candidate_at("2026-11-24 01:00"), safety]
    verdicts = {
        decision.id: decision.verdict
        for decision in decide_retention(store, minimal_settings(last=5, daily=5, monthly=5), NOW).all
    }
    assert verdicts["s"] == verdict


def test_an_imported_snapshot_is_removed_only_by_max_age_or_id() -> None:
    old = candidate_at("2020-01-01 00:00", kind="imported", verified=True)
    store = [candidate_at("2026-11-24 01:00"), old]
    assert decide_retention(store, minimal_settings(), NOW).ids_to_remove == ()
    assert decide_retention(store, minimal_settings(max_age="365d"), NOW).ids_to_remove == (old.id,)
    assert decide_retention(store, minimal_settings(), NOW, [old.id]).ids_to_remove == (old.id,)


SAFETY_TIME = timedelta(days=SAFETY_SNAPSHOT_KEEP_DAYS)


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({}, "remove"),
        ({"is_base_snapshot": True}, "keep"),
        ({"inventory_reason": "it is a head"}, "keep"),
        ({"kind": "imported"}, "keep"),
        ({"kind": "salvaged"}, "keep"),
        ({"kind": "safety", "taken_at": NOW - SAFETY_TIME}, "keep"),
        ({"kind": "safety", "taken_at": NOW - SAFETY_TIME - timedelta(seconds=1)}, "remove"),
        ({"last_drill_at": NOW - timedelta(days=150)}, "keep"),
        ({"last_drill_at": NOW - timedelta(days=151)}, "remove"),
        ({"kind": "safety", "last_drill_at": NOW}, "keep"),
    ],
)
def test_an_old_snapshot_is_kept_only_while_something_needs_it(changes: dict[str, object], verdict: str) -> None:
    store = [candidate_at("2026-11-24 01:00"), candidate_at("2026-01-01 00:00", **changes)]
    assert [decision.verdict for decision in decide_retention(store, minimal_settings(), NOW).all] == ["keep", verdict]


@pytest.mark.parametrize(
    ("cron", "max_age"),
    [
        ("0 */6 * * *", timedelta(hours=9)),
        ("*/5 * * * *", timedelta(minutes=15)),
        ("0 2 * * 1-5", timedelta(days=4, hours=12)),
    ],
)
def test_a_backup_is_overdue_after_the_longest_interval_and_a_margin(cron: str, max_age: timedelta) -> None:
    assert max_backup_age_for_cron(cron) == max_age


def test_the_removal_of_a_locked_snapshot_is_postponed() -> None:
    until = NOW + timedelta(days=3)
    store = [candidate_at("2026-11-24 01:00"), candidate_at("2026-11-20 01:00", locked_until=until)]
    decisions = decide_retention(store, minimal_settings(), NOW)
    assert decisions.ids_to_remove == ()
    assert [(decision.until, decision.reasons) for decision in decisions.with_verdict("later")] == [
        (until, ("no rule keeps it",))
    ]
    assert decide_retention(store, minimal_settings(), until).ids_to_remove == (store[1].id,)


def test_the_newest_regular_one_stays_also_when_a_safety_snapshot_is_newer() -> None:
    store = [
        candidate_at("2026-11-24 02:00", kind="safety"),
        candidate_at("2026-11-24 01:00"),
        candidate_at("2026-11-23 01:00"),
    ]
    decisions = decide_retention(store, minimal_settings(max_age="15min"), NOW, [candidate.id for candidate in store])
    assert [decision.verdict for decision in decisions.all] == ["keep", "keep", "remove"]


def test_max_age_is_exact_to_the_second() -> None:
    store = [
        candidate_at("2026-11-24 01:00"),
        replace(candidate_at("2026-11-23 01:00"), taken_at=NOW - timedelta(days=1)),
    ]
    settings = minimal_settings(last=9, max_age="1d")
    assert decide_retention(store, settings, NOW).ids_to_remove == ()
    assert decide_retention(store, settings, NOW + timedelta(seconds=1)).ids_to_remove == (store[1].id,)


def test_a_future_dated_snapshot_counts_for_no_rule_and_is_removed_only_by_its_id() -> None:
    """A clock was five hours ahead: snapshots taken after its correction would look older, and be removed."""
    first, second = candidate_at("2026-11-24 13:00"), candidate_at("2026-11-24 14:00")
    ahead, newest = candidate_at("2026-11-24 19:00"), candidate_at("2026-11-24 14:20")
    store, settings = [first, second, ahead, newest], minimal_settings(last=2)
    assert decide_retention(store, settings, NOW).ids_to_remove == (first.id,)
    assert decide_retention(store, settings, NOW, [ahead.id]).ids_to_remove == (ahead.id, first.id)


@pytest.mark.parametrize(
    ("kind", "has_reason", "days", "is_kept"),
    [
        ("manual", True, 29, True),
        ("manual", True, 31, False),
        ("manual", False, 1, False),
        ("scheduled", True, 1, False),
    ],
)
def test_a_manual_backup_with_a_reason_is_kept_for_30_days(
    kind: SnapshotKind, has_reason: bool, days: int, is_kept: bool
) -> None:
    backup = RetentionCandidate("by-hand", NOW - timedelta(days=days), kind, has_reason=has_reason)
    decisions = decide_retention([backup, RetentionCandidate("newest", NOW, "manual")], minimal_settings(), NOW)
    assert ("by-hand" in decisions.ids_to_keep) == is_kept
