"""``snapshots fetch`` gives a file for a restore by hand, and says what a restore by etcd-flows would."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tests.support.cli.outputs import invoke
from tests.support.git import list_files_that_git_adds, run_git
from tests.support.restore.sources import add_openable_snapshot
from tests.support.snapshots.disk_faults import flip_byte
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


def fetch(*words: str, code: int = 0) -> str:
    result = invoke(["snapshots", "fetch", "prod-a.yaml", *words])
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


@pytest.mark.parametrize("auth", [ENABLED, UNUSED_AUTH, None])
@pytest.mark.parametrize("place", ["snapshot", "changes"])
def test_a_file_that_would_open_a_closed_cluster_has_to_be_accepted(
    tmp_path: Path, store: DirectoryStore, place: str, auth: AuthStatus | None
) -> None:
    taken = datetime.now(UTC) - 2 * HOUR
    selector = add_openable_snapshot(tmp_path, taken, 10, store)
    if place == "snapshot":
        add_stored_snapshot(store, taken + HOUR, revision_min=20, revision_max=20, auth=auth)
    else:
        add_segments(store, make_changes(10, 20, taken, auth=auth))
        selector = "latest"
    if auth == ENABLED:
        assert "--accept auth-off" in fetch(selector, code=3)
        assert not list(tmp_path.glob("*Z-*.db"))
        assert "authentication is enabled" in fetch(selector, "s.db", "--accept", "auth-off")
        fetch(selector, "s.db", code=3)
    else:
        assert "authentication" not in fetch(selector, "s.db")
    assert (tmp_path / "s.db").exists()


def test_declared_clients_show_that_a_cluster_is_closed(tmp_path: Path, store: DirectoryStore) -> None:
    add_openable_snapshot(tmp_path, datetime.now(UTC) - HOUR, 10, store)
    file = tmp_path / "prod-a.yaml"
    hosts = "hosts: [{name: a, address: 127.0.0.1}]\nclients: {}"
    file.write_text(file.read_text().replace("endpoints: ['http://127.0.0.1:1']", hosts))
    assert "--accept auth-off" in fetch("latest", code=3)


def test_the_latest_state_of_an_idle_cluster_keeps_its_file_name(tmp_path: Path, store: DirectoryStore) -> None:
    taken = datetime.now(UTC) - 2 * HOUR
    snapshot_id = add_openable_snapshot(tmp_path, taken, 10, store)
    for segment in (make_changes(10, 20, taken), make_changes(20, 20, taken + timedelta(minutes=1))):
        add_segments(store, segment)
        fetch("latest")
    assert [path.name for path in tmp_path.glob(f"{snapshot_id}*")] == [f"{snapshot_id}-at-revision-20.db"]


def test_git_does_not_add_a_snapshot_that_is_fetched_to_the_current_directory(
    tmp_path: Path, store: DirectoryStore
) -> None:
    snapshot_id = add_openable_snapshot(tmp_path, datetime.now(UTC) - HOUR, 10, store)
    run_git(tmp_path, "init")
    fetch(snapshot_id)
    assert (tmp_path / f"{snapshot_id}.db").exists()
    assert f"{snapshot_id}.db" not in list_files_that_git_adds(tmp_path)


def test_a_damaged_copy_is_marked_and_the_next_store_is_used(tmp_path: Path, store: DirectoryStore) -> None:
    (tmp_path / "offsite").mkdir()
    offsite, file = DirectoryStore("offsite", tmp_path / "offsite", "prod-a"), tmp_path / "prod-a.yaml"
    file.write_text(file.read_text().replace("./local}", "./local}, {name: offsite, directory: ./offsite}"))
    snapshot_id = add_openable_snapshot(tmp_path, datetime.now(UTC) - HOUR, 10, store, offsite)
    flip_byte(next((tmp_path / "local").rglob("snapshot.db")))

    first = fetch("latest", "first.db")
    assert f"skipped: {snapshot_id} in local" in first
    assert f"{snapshot_id} from offsite: first.db" in first
    assert (tmp_path / "first.db").read_bytes() == (tmp_path / "10.db").read_bytes()
    shown = invoke(["snapshots", "list", "prod-a.yaml", "--store", "local"])
    assert "damaged" in shown.output.lower()
    assert "skipped" not in fetch("latest", "second.db"), "the marked copy is not read again"
