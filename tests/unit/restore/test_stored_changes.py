"""Which stored changes a restore adds to a snapshot, and what it does if it can't."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from threading import Barrier
from unittest.mock import Mock, patch

import pyrage
import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import new_snapshot_id
from tasks.data.copies import SnapshotChoice
from tasks.data.snapshots import Repository
from tasks.data.snapshots.capture.segment_backlog import prepare_segment_backlog_dir
from tasks.data.snapshots.download.fetch import prefetch_segments
from tasks.data.snapshots.format.age_keys import EncryptionKeys
from tasks.data.snapshots.format.signing import format_public_key
from tasks.data.snapshots.segments.files import SEGMENT_KEY_PREFIX, encode_segment
from tasks.data.snapshots.segments.packing import pack_and_verify_segments
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import ChangesUnreadable, InputError, Refused, StoreError, StoreUnavailable
from tests.support.restore.sources import add_openable_snapshot, fetch_choice
from tests.support.snapshots.segments import (
    LINEAGE,
    MINUTE,
    add_base_snapshot,
    add_segments,
    corrupt_segment,
    make_changes,
)
from tests.support.snapshots.store_builder import KEY, NOW, TRUSTED, UNTRUSTED_KEY, read_store_catalog

HOUR = timedelta(hours=1)
Stores = tuple[DirectoryStore, DirectoryStore]


@contextmanager
def before_reading(prefix: str, effect: Callable[[str], object]) -> Iterator[None]:
    """Have the file system of all stores call ``effect`` with the key of each object below ``prefix`` that is read."""
    real_read = DirectoryStore.read

    def read_after_effect(store: DirectoryStore, key: str, start: int = 0) -> Iterator[bytes]:
        if key.startswith(prefix):
            effect(key)
        return real_read(store, key, start)

    with patch.object(DirectoryStore, "read", read_after_effect):
        yield


def test_unreadable_changes_are_refused_with_the_command_for_the_state_before_them(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    """What comes before them is restored by the command that the error shows."""
    base = add_openable_snapshot(tmp_path, NOW, 10, stores[0])
    add_segments(stores[0], make_changes(10, 20, NOW), make_changes(30, 40, NOW + 2 * MINUTE))
    damaged = corrupt_segment(stores[0], make_changes(20, 30, NOW + MINUTE))
    with pytest.raises(ChangesUnreadable, match=f"the changes after snapshot {base}@20 can't be used") as excinfo:
        fetch_choice(cluster, SnapshotChoice(option="--from-snapshot"), tmp_path / "one")
    assert f"--from-snapshot {base}@20" in (excinfo.value.remedy or "")
    assert "use another store" in (excinfo.value.remedy or "")
    assert fetch_choice(cluster, SnapshotChoice(f"{base}@20"), tmp_path / "two").revision == 20

    stores[0].delete(damaged)
    with pytest.raises(Refused, match="changes before them, are missing or damaged") as refusal:
        fetch_choice(cluster, SnapshotChoice(), tmp_path / "three")
    assert f"--snapshot {base}@20" in (refusal.value.remedy or "")


def test_changes_that_wait_on_this_machine_are_restored_without_being_uploaded(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    base = add_openable_snapshot(tmp_path, NOW, 10, stores[0])
    add_segments(stores[0], make_changes(10, 20, NOW))
    key, content = encode_segment(make_changes(20, 30, NOW + MINUTE), None, KEY)
    backlog_file = prepare_segment_backlog_dir(cluster) / stores[0].name / key.replace("/", "+")
    backlog_file.parent.mkdir(parents=True)
    backlog_file.write_bytes(content)
    assert fetch_choice(cluster, SnapshotChoice(), tmp_path / "one").name == f"{base}@30"
    assert stores[0].head(key) is None

    with Repository.connect(cluster) as repository:
        assert not repository.upload_backlog()
    assert (stores[0].get(key), backlog_file.exists()) == (content, False)


def test_a_time_without_stored_changes_is_refused_with_the_last_state_before_it(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    """The error names the last stored state before it, not just the last snapshot."""
    base = add_openable_snapshot(tmp_path, NOW, 10, stores[0])
    add_segments(stores[0], make_changes(10, 20, NOW))
    add_openable_snapshot(tmp_path, NOW + HOUR, 50, stores[0])
    with pytest.raises(InputError, match="were not stored") as excinfo:
        fetch_choice(cluster, SnapshotChoice(f"at {NOW + 30 * MINUTE:%Y-%m-%d %H:%M}"), tmp_path / "one")
    assert f"(2026-11-24 14:31:00 UTC), specify {base}@20;" in (excinfo.value.remedy or "")


def test_small_files_of_changes_are_read_in_parallel(cluster: Cluster, stores: Stores, tmp_path: Path) -> None:
    """Those of the last hour are not packed yet. Several large ones would need too much memory."""
    add_openable_snapshot(tmp_path, NOW, 10, stores[0])
    add_segments(stores[0], *(make_changes(10 * n, 10 * n + 10, NOW + n * MINUTE) for n in range(1, 6)))
    two_readers = Barrier(2, timeout=20)
    _, second, third, _, _ = (segment.key for segment in read_store_catalog(stores[0]).segments)
    with before_reading(SEGMENT_KEY_PREFIX, lambda key: key in (second, third) and two_readers.wait()):
        assert fetch_choice(cluster, SnapshotChoice(), tmp_path / "one").revision == 60
    large, calls = [replace(segment, bytes=8 << 20) for segment in read_store_catalog(stores[0]).segments], Mock()
    _, result = next(prefetch_segments(large, calls))
    assert result() is calls.return_value
    assert calls.call_count == 1


@pytest.mark.parametrize("reason", ["old key", "no permission"])
def test_valid_changes_that_cannot_be_read_now_are_not_discarded(
    cluster: Cluster, stores: Stores, tmp_path: Path, reason: str
) -> None:
    """The remedy first fixes the cause of the read error, instead of offering an older state."""
    add_openable_snapshot(tmp_path, NOW, 10, stores[0])
    recipients = EncryptionKeys(recipients=(str(pyrage.x25519.Identity.generate().to_public()),))
    stores[0].put(*encode_segment(make_changes(10, 20, NOW), recipients if reason == "old key" else None, KEY))
    error = StoreError("the session token has expired", remedy="get a new session token")
    with ExitStack() as stack:
        if reason == "no permission":
            stack.enter_context(before_reading(SEGMENT_KEY_PREFIX, Mock(side_effect=error)))
        with pytest.raises((ChangesUnreadable, Refused)) as excinfo:
            fetch_choice(cluster, SnapshotChoice(), tmp_path / "one")
    remedy = excinfo.value.remedy or ""
    assert str(remedy).startswith(
        "check snapshots.encryption.identity" if reason == "old key" else "get a new session token"
    )
    assert "another store" not in remedy


def test_a_store_that_fails_for_a_moment_costs_no_changes(cluster: Cluster, stores: Stores, tmp_path: Path) -> None:
    add_openable_snapshot(tmp_path, NOW, 10, stores[0])
    add_segments(stores[0], *(make_changes(10 * n, 10 * n + 10, NOW + n * MINUTE) for n in range(1, 4)))
    unavailable = before_reading(
        read_store_catalog(stores[0]).segments[1].key, Mock(side_effect=StoreUnavailable("slow down"))
    )
    with unavailable, pytest.raises(StoreUnavailable):
        fetch_choice(cluster, SnapshotChoice(), tmp_path / "one")


def test_changes_that_are_packed_while_the_snapshot_is_fetched_are_restored(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    """Continuous-backup does that at every full hour."""
    add_openable_snapshot(tmp_path, NOW, 10, stores[0])
    add_segments(stores[0], *(make_changes(10 * n, 10 * n + 10, NOW + n * MINUTE) for n in range(1, 4)))

    packed_counts = []

    def pack(key: str) -> None:
        result = pack_and_verify_segments(stores[0], read_store_catalog(stores[0]), NOW + 3 * HOUR, KEY)
        packed_counts.append(result.packed)

    with before_reading("data/", pack):
        assert fetch_choice(cluster, SnapshotChoice(), tmp_path / "one").revision == 40
    assert packed_counts == [3]


def test_a_time_at_which_the_recorder_was_behind_is_refused_with_the_state_before_it(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    base, start = add_openable_snapshot(tmp_path, NOW, 10, stores[0]), NOW.timestamp()
    marks, unwatched = [(start + 10, 12), (start + 40, 20)], [(start + 15, start + 40)]
    add_segments(stores[0], make_changes(10, 20, NOW, marks=marks, unwatched=unwatched))
    with pytest.raises(Refused, match="changes after 2026-11-24 14:30:15 UTC have no recorded time") as refusal:
        fetch_choice(cluster, SnapshotChoice("at 2026-11-24 14:30:30Z"), tmp_path / "refused")
    assert f"--snapshot {base}@12;" in str(refusal.value.remedy)
    for index, (selector, revision) in enumerate(((f"{base}@12", 12), ("at 2026-11-24 14:30:45Z", 20))):
        assert fetch_choice(cluster, SnapshotChoice(selector), tmp_path / str(index)).revision == revision


def test_users_and_roles_are_those_of_the_snapshot(cluster: Cluster, stores: Stores, tmp_path: Path) -> None:
    """A user who was deleted after the snapshot comes back; the plan must not say that nothing is missing."""
    base = add_openable_snapshot(tmp_path, NOW, 10, stores[0])
    assert not fetch_choice(cluster, SnapshotChoice(), tmp_path / "one").notes
    add_segments(stores[0], make_changes(10, 20, NOW))
    assert (
        f"the authentication setting are as of snapshot {base};"
        in fetch_choice(cluster, SnapshotChoice(), tmp_path / "two").notes[-1]
    )


def test_changes_that_another_machine_signs_with_its_own_key_are_ignored(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    """Both follow the cluster, and its lineage has the newer name."""
    own_snapshot = add_openable_snapshot(tmp_path, NOW, 10, stores[0])
    add_segments(stores[0], make_changes(10, 40, NOW, lineage=f"{LINEAGE}.{own_snapshot}"))
    add_base_snapshot(stores[0], NOW + MINUTE / 2, 20, key=UNTRUSTED_KEY)
    stores[0].put(
        *encode_segment(
            make_changes(5, 50, NOW, lineage=f"{LINEAGE}.{new_snapshot_id(NOW + MINUTE)}"), None, UNTRUSTED_KEY
        )
    )
    assert fetch_choice(cluster, SnapshotChoice(), tmp_path / "one").name == f"{own_snapshot}@40"
    catalog = read_store_catalog(stores[0], f"{TRUSTED} {format_public_key(UNTRUSTED_KEY)}")
    assert len(catalog.segments) == 2, "the other key is an earlier one of this cluster"


@pytest.mark.parametrize("is_first_store_lost", [False, True])
def test_backups_of_a_machine_that_is_not_listed_are_counted_in_refusal_and_plan(
    cluster: Cluster, stores: Stores, tmp_path: Path, *, is_first_store_lost: bool
) -> None:
    own_snapshot = add_openable_snapshot(tmp_path, NOW, 10, *stores)
    for number in range(1, 14):
        add_base_snapshot(stores[1], NOW + number * HOUR, 10 + number, key=UNTRUSTED_KEY)
    if is_first_store_lost:
        shutil.rmtree(stores[0].where)
    with pytest.raises(Refused, match=f"13 backups in {stores[1].name}, up to .* are newer than {own_snapshot}"):
        fetch_choice(cluster, SnapshotChoice("latest"), tmp_path / "latest")
    (unusable,) = fetch_choice(cluster, SnapshotChoice(own_snapshot), tmp_path / "named").others.unusable_data
    assert str(unusable.message).startswith("13 backups")
