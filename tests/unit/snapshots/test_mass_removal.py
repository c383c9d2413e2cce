"""Retention stops instead of removing most of a store; checks report that, and the advice ends it."""

import shlex
from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.load import load_cluster
from tasks.base.config.snapshots import ContinuousBackupSettings, RetentionSettings
from tasks.base.findings import Finding
from tasks.data.copies.mass_removal import describe_mass_removal
from tasks.data.copies.retention_rules import RetentionCandidate, decide_retention
from tasks.data.retention import retention_findings
from tasks.data.retention.snapshot_removal import RetentionReview, plan_prune, prune_store, review_retention
from tasks.data.snapshots.stores.base import ObjectInfo
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.cli.outputs import invoke
from tests.support.members.verdicts import list_broken_store_promises
from tests.support.snapshots.segments import add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import NOW, TRUSTED, UNTRUSTED_KEY, add_stored_snapshot, read_store_catalog

pytestmark = pytest.mark.slow

HOUR, DAY, YEAR = timedelta(hours=1), timedelta(days=1), timedelta(days=365)
ONLY_LAST = RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0, min_verified=1)
FOR_300_DAYS = RetentionSettings(last=100, max_age=300 * DAY)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "local", "prod-a")


def add_backups(store: DirectoryStore, times: Iterable[datetime], **changes: Any) -> None:
    for taken_at in times:
        add_stored_snapshot(store, taken_at, **changes)


def list_days_before(end: datetime, count: int) -> list[datetime]:
    return [end - age * DAY for age in range(count, 0, -1)]


def prune(store: DirectoryStore, settings: RetentionSettings, now: datetime = NOW, **options: Any) -> RetentionReview:
    review = review_retention(store, read_store_catalog(store), settings, now, **options)
    list(prune_store(store, tuple(plan_prune("prod-a", [review]).steps)))
    return review


def count_snapshots(store: DirectoryStore) -> int:
    return len(read_store_catalog(store).entries)


@pytest.mark.parametrize(
    ("count", "last", "remaining"),
    [(2, 1, 1), (4, 1, 1), (5, 1, 5), (10, 5, 5), (11, 5, 11)],
    ids=["last: 1", "three may always go", "four are too many", "half", "more than half"],
)
def test_the_rules_remove_all_that_they_select_or_nothing(
    store: DirectoryStore, count: int, last: int, remaining: int
) -> None:
    add_backups(store, list_days_before(NOW, count))
    for _ in range(2):
        prune(store, ONLY_LAST.replace(last=last))
        assert count_snapshots(store) == remaining
    prune(store, ONLY_LAST.replace(last=last), allows_mass_removal=True)
    assert count_snapshots(store) == last


def test_backups_with_a_clock_that_stays_a_year_ahead_never_outnumber_the_earlier_ones(store: DirectoryStore) -> None:
    add_backups(store, list_days_before(NOW, 6))
    for number in range(1, 15):
        now = NOW + YEAR + number * HOUR
        add_stored_snapshot(store, now)
        assert prune(store, FOR_300_DAYS, now).mass_removal
        assert count_snapshots(store) == 6 + number
    prune(store, FOR_300_DAYS, now, allows_mass_removal=True)
    assert count_snapshots(store) == 14
    assert not prune(store, FOR_300_DAYS, now).mass_removal


def simulate_backups(
    candidates: list[RetentionCandidate], settings: RetentionSettings, times: Iterable[datetime]
) -> list[str]:
    """Add a backup at each time, and apply the rules unless they stop; return what each run would have removed."""
    mass_removals = []
    for now in times:
        candidates.append(RetentionCandidate(now.isoformat(), now, "scheduled", verified=True))
        decisions = decide_retention(candidates, settings, now)
        mass_removals.append(describe_mass_removal(decisions, settings.max_age, now))
        if not mass_removals[-1]:
            candidates[:] = [decision.candidate for decision in decisions.with_verdict("keep")]
    return mass_removals


def list_times(start: datetime, interval: timedelta, duration: timedelta) -> list[datetime]:
    return [start + number * interval for number in range(duration // interval)]


def keep_a_year_of_backups(interval: timedelta) -> list[RetentionCandidate]:
    """Return what the default rules keep until ``NOW``."""
    candidates = list[RetentionCandidate]()
    times = [*list_times(NOW - YEAR, DAY, YEAR - 5 * DAY), *list_times(NOW - 5 * DAY, interval, 5 * DAY)]
    assert not any(simulate_backups(candidates, RetentionSettings(), times))
    return candidates


@pytest.mark.parametrize("interval", [HOUR, 6 * HOUR], ids=["hourly", "every 6 hours"])
@pytest.mark.parametrize(
    "typo",
    [{"max_age": 3 * DAY}, {"max_age": 10 * DAY}, {"daily": 0, "weekly": 0, "monthly": 0}],
    ids=["max_age: 3d", "max_age: 10d", "no days, weeks and months"],
)
def test_frequent_backups_do_not_make_the_loss_of_all_history_look_small(
    interval: timedelta, typo: dict[str, Any]
) -> None:
    candidates = keep_a_year_of_backups(interval)
    assert all(simulate_backups(candidates, RetentionSettings(**typo), list_times(NOW, interval, 6 * DAY)))


@pytest.mark.parametrize("pause", [2 * DAY, 4 * DAY, 40 * DAY], ids=lambda pause: f"{pause.days} days")
@pytest.mark.parametrize("interval", [HOUR, 6 * HOUR], ids=["hourly", "every 6 hours"])
def test_a_pause_of_the_backups_does_not_stop_retention(interval: timedelta, pause: timedelta) -> None:
    candidates = keep_a_year_of_backups(interval)
    assert not any(simulate_backups(candidates, RetentionSettings(), list_times(NOW + pause, interval, 5 * DAY)))


def test_a_new_max_age_removes_the_oldest_snapshots_if_they_are_a_minority(store: DirectoryStore) -> None:
    add_backups(store, [*(NOW - months * 30 * DAY for months in range(1, 12)), *list_days_before(NOW, 8)])
    prune(store, FOR_300_DAYS.replace(max_age=100 * DAY))
    assert count_snapshots(store) == 3 + 8


@pytest.mark.parametrize(
    ("end", "changes"),
    [(NOW, {"key": UNTRUSTED_KEY}), (NOW, {"failure": "bit rot"}), (NOW + YEAR, {})],
    ids=["forged", "damaged", "dated in the future"],
)
def test_snapshots_that_no_rule_counts_do_not_make_a_removal_look_small(
    store: DirectoryStore, end: datetime, changes: dict[str, Any]
) -> None:
    add_backups(store, list_days_before(NOW, 6))
    add_backups(store, list_days_before(end, 10), number=1, **changes)
    assert prune(store, ONLY_LAST).mass_removal == "5 of 6 snapshots"


class LockingStore(DirectoryStore):
    """A directory that reports a lock of ten days for the snapshots from the last ten days."""

    def head(self, key: str) -> ObjectInfo | None:
        info = super().head(key)
        if info is None or not key.startswith("data/"):
            return info
        taken_at = datetime.strptime(key.removeprefix("data/")[:16], "%Y%m%dT%H%M%S%z")
        return replace(info, locked_until=taken_at + 10 * DAY)


@pytest.mark.parametrize(("count", "remaining"), [(10, 9), (14, 14)], ids=["one lock has ended", "five have ended"])
def test_snapshots_that_wait_for_the_end_of_a_lock_count_for_neither_side(
    tmp_path: Path, count: int, remaining: int
) -> None:
    store = LockingStore("vault", tmp_path, "prod-a")
    add_backups(store, list_days_before(NOW, count))
    prune(store, ONLY_LAST)
    assert count_snapshots(store) == remaining


def test_a_named_snapshot_is_removed_although_retention_has_stopped(store: DirectoryStore) -> None:
    add_backups(store, list_days_before(NOW, 8))
    oldest_id = read_store_catalog(store).entries[-1].id
    assert prune(store, ONLY_LAST, named=[oldest_id]).decisions.ids_to_remove == (oldest_id,)


@pytest.mark.parametrize(("keep_days", "remaining"), [(9, 9), (6, 6), (2, 10)])
def test_most_of_the_stored_changes_are_not_removed_at_once(
    store: DirectoryStore, keep_days: int, remaining: int
) -> None:
    for number, taken_at in enumerate(list_days_before(NOW, 10), start=1):
        add_base_snapshot(store, taken_at, 10 * number)
        add_segments(store, make_changes(10 * number, 10 * number + 10, taken_at + HOUR))
    prune(store, FOR_300_DAYS, changes=ContinuousBackupSettings(keep=keep_days * DAY))
    assert len(read_store_catalog(store).segments) == remaining


CLUSTER = f"""\
name: prod-a
endpoints: ["http://127.0.0.1:1"]
pki: {{state_dir: ./state}}
snapshots:
  signing: {{trusted_keys: ["{TRUSTED}"]}}
  retention: {{last: 3, hourly: 0, daily: 0, weekly: 0, monthly: 0}}
  stores: [{{name: local, directory: ./local}}]
"""


@dataclass
class FindingsReader:
    """Reads the findings about a store, and pastes their commands."""

    file: Path
    store: DirectoryStore

    def check(self) -> list[Finding]:
        return list(retention_findings(load_cluster(self.file).cluster, [read_store_catalog(self.store)]))

    def is_backed_up(self) -> bool:
        return "is backed up" not in [promise.name for promise in list_broken_store_promises(self.file)]

    def run_last_command(self, finding: Finding) -> None:
        result = invoke(shlex.split(str(finding.remedy).rpartition(": etcd-flows ")[2].removesuffix(" --plan")))
        assert result.exit_code == 0, result.output


@pytest.fixture
def operator(tmp_path: Path, store: DirectoryStore) -> FindingsReader:
    file = tmp_path / "prod-a.yaml"
    file.write_text(CLUSTER)
    return FindingsReader(file, store)


def test_a_stop_is_reported_until_its_command_has_run(operator: FindingsReader, store: DirectoryStore) -> None:
    add_backups(store, list_days_before(datetime.now(UTC) + DAY, 10))
    result = invoke(["prune-snapshots", str(operator.file)])
    assert (result.exit_code, count_snapshots(store)) == (1, 10)
    assert "retention has STOPPED in local" in result.output
    (finding,) = operator.check()
    assert finding.text == "retention has stopped in local, since it would remove 7 of 10 snapshots at once"
    assert not operator.is_backed_up()
    operator.run_last_command(finding)
    assert (operator.check(), count_snapshots(store), operator.is_backed_up()) == ([], 3, True)


@pytest.mark.parametrize("revision", [1000, 1001], ids=["without writes since", "with writes since"])
def test_future_dated_snapshots_are_reported_until_the_advice_was_followed(
    operator: FindingsReader, store: DirectoryStore, revision: int
) -> None:
    now = datetime.now(UTC)
    add_backups(store, list_days_before(now, 4), keys=5)
    add_backups(store, list_days_before(now + YEAR, 2), keys=5, raft_index=2001)
    (finding,) = operator.check()
    assert "2 snapshots dated in the future" in finding.text
    assert not operator.is_backed_up()
    add_stored_snapshot(store, now, keys=5, raft_index=2002, revision_min=revision)  # the advised backup
    operator.run_last_command(finding)
    assert (operator.check(), count_snapshots(store)) == ([], 3)
