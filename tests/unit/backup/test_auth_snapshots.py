"""Changes of users, roles and the authentication setting lead to snapshots, which retention keeps."""

from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from tasks.data.copies.change_retention import find_possible_base_snapshot_ids
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import LockHeld
from tasks.machines.etcd.members import REFUSING_AUTH, UNUSED_AUTH, AuthStatus
from tasks.operations.backup import auth_snapshots
from tasks.operations.backup.auth_snapshots import AuthSnapshots, find_stored_auth
from tests.support.snapshots.segments import LINEAGE, MINUTE, add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import NOW, read_store_catalog

CHANGED, ENABLED = "users or roles have changed", "authentication is now enabled"


def follow(
    monkeypatch: pytest.MonkeyPatch, statuses: list[AuthStatus | None], failures: int = 0
) -> list[tuple[int, str]]:
    """Observe one status each second; return the second and the reason of each attempt."""
    attempts, second = list[tuple[int, str]](), 0
    monkeypatch.setattr(auth_snapshots, "time", SimpleNamespace(monotonic=lambda: second))

    def take_snapshot(reason: str) -> None:
        attempts.append((second, reason))
        if len(attempts) <= failures:
            raise LockHeld("another run has the lock")

    snapshots = AuthSnapshots(take_snapshot)
    for status in statuses:
        snapshots.observe(status)
        snapshots._wait()
        second += 1
    snapshots.finish()
    return attempts


@pytest.mark.parametrize(
    ("statuses", "attempts"),
    [
        ([UNUSED_AUTH, None, UNUSED_AUTH, REFUSING_AUTH], []),
        ([UNUSED_AUTH, *[AuthStatus(False, 2)] * 30], [(1, CHANGED)]),
        ([AuthStatus(False, 4), AuthStatus(True, 4), AuthStatus(True, 4)], [(0, CHANGED), (1, ENABLED)]),
        ([AuthStatus(True, 4), AuthStatus(False, 5)], [(0, ENABLED), (1, "authentication is now disabled")]),
        ([AuthStatus(False, 2), AuthStatus(False, 3), AuthStatus(False, 3)], [(0, CHANGED), (3, CHANGED)]),
    ],
)
def test_each_change_is_in_a_snapshot_when_the_run_ends(
    monkeypatch: pytest.MonkeyPatch, statuses: list[AuthStatus | None], attempts: list[tuple[int, str]]
) -> None:
    assert follow(monkeypatch, statuses) == attempts


def test_users_that_change_all_the_time_cause_few_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = follow(monkeypatch, [AuthStatus(False, 2 + second) for second in range(3600)])
    assert [second for second, _ in attempts] == [0, 10, 30, 70, 150, 310, 630, 1230, 1830, 2430, 3030, 3600]


def test_a_snapshot_that_fails_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    assert follow(monkeypatch, [AuthStatus(True, 4)] * 99, failures=2) == [(0, ENABLED), (10, ENABLED), (30, ENABLED)]


def test_retention_keeps_the_last_snapshot_with_new_users_of_each_hour(tmp_path: Path) -> None:
    """Without it, a later point in time would get the users of the day's first snapshot."""
    store, revisions = DirectoryStore("local", tmp_path, "prod-a"), {0: 1, 5: 2, 10: 3, 15: 3, 60: 4, 120: 4}
    ids = {
        minutes: add_base_snapshot(store, NOW + minutes * MINUTE, 10 + minutes, auth=AuthStatus(False, revision))
        for minutes, revision in revisions.items()
    }
    add_segments(store, make_changes(10, 200, NOW, ended=(NOW + timedelta(hours=3)).timestamp()))
    catalog = read_store_catalog(store)
    assert find_possible_base_snapshot_ids(catalog) == {ids[0], ids[10], ids[60]}
    assert find_stored_auth([catalog], LINEAGE) == AuthStatus(False, 4)
