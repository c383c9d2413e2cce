"""``snapshots fetch`` gives a file for a restore by hand, and says what a restore by etcd-flows would."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tests.support.cli.outputs import invoke
from tests.support.restore.sources import add_openable_snapshot
from tests.support.snapshots.segments import add_segments, make_changes
from tests.support.snapshots.store_builder import TRUSTED, add_stored_snapshot

HOUR = timedelta(hours=1)
ENABLED = AuthStatus(is_enabled=True, revision=4)


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DirectoryStore:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "local").mkdir()
    (tmp_path / "prod-a.yaml").write_text(
        "name: prod-a\nendpoints: ['http://127.0.0.1:1']\npki: {state_dir: ./state}\n"
        f"snapshots:\n  stores: [{{name: local, directory: ./local}}]\n  signing: {{trusted_keys: ['{TRUSTED}']}}\n"
    )
    return DirectoryStore("local", tmp_path / "local", "prod-a")


def fetch(selector: str) -> str:
    result = invoke(["snapshots", "fetch", "prod-a.yaml", selector])
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


@pytest.mark.parametrize("auth", [ENABLED, UNUSED_AUTH, None])
@pytest.mark.parametrize("place", ["snapshot", "changes"])
def test_a_file_that_would_open_a_closed_cluster_gets_a_warning(
    tmp_path: Path, store: DirectoryStore, place: str, auth: AuthStatus | None
) -> None:
    taken = datetime.now(UTC) - 2 * HOUR
    selector = add_openable_snapshot(tmp_path, taken, 10, store)
    if place == "snapshot":
        add_stored_snapshot(store, taken + HOUR, revision_min=20, revision_max=20, auth=auth)
    else:
        add_segments(store, make_changes(10, 20, taken, auth=auth))
        selector = "latest"
    assert ("authentication is enabled" in fetch(selector)) == (auth == ENABLED)


def test_the_latest_state_of_an_idle_cluster_keeps_its_file_name(tmp_path: Path, store: DirectoryStore) -> None:
    taken = datetime.now(UTC) - 2 * HOUR
    snapshot_id = add_openable_snapshot(tmp_path, taken, 10, store)
    for segment in (make_changes(10, 20, taken), make_changes(20, 20, taken + timedelta(minutes=1))):
        add_segments(store, segment)
        fetch("latest")
    assert [path.name for path in tmp_path.glob(f"{snapshot_id}*")] == [f"{snapshot_id}-at-revision-20.db"]
