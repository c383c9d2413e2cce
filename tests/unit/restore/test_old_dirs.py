"""Which old data may go: never what is in use, never what may be the only copy, and the newest last."""

from __future__ import annotations

import os
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest

from tasks.errors import Refused
from tasks.etcd.data_dirs import RemoveOldDataDirs, remove_data_dirs_script
from tasks.members.old_data_dirs import OldDataDir, plan_data_dir_pruning, require_verified_backup
from tasks.members.plan import StoreDataDirAsSnapshot
from tasks.snapshots.stores.directory import DirectoryStore
from tests.support.config import etcd_specs as specs
from tests.support.restore.sources import NUMBER, cluster, restoration
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, catalog_of

CLUSTER = cluster(1)
(HOST,) = CLUSTER.hosts
OLD = tuple(OldDataDir(f"/data/{n}", 1 << 20, NOW.timestamp() - 60 * n, n) for n in (1, 2, 3))
UNUSED = OldDataDir("/data/9", 1 << 20, 0.0, 9, written=False)


@pytest.mark.parametrize(
    ("keep", "stored", "removed"),
    [
        (0, ["/data/1", "/data/3"], ["/data/1", "/data/2", "/data/3", "/data/9"]),
        (2, ["/data/3"], ["/data/3", "/data/9"]),
    ],
)
def test_the_newest_stay_and_the_others_are_stored_first(
    tmp_path: Path, keep: int, stored: list[str], removed: list[str]
) -> None:
    """One was stored earlier, and one after which etcd has written more."""
    store = DirectoryStore("local", tmp_path, "prod-a")
    add_stored_snapshot(store, NOW, 1, kind="safety", source=f"{HOST.name}:/data/2")
    add_stored_snapshot(store, NOW - timedelta(hours=1), 2, kind="safety", source=f"{HOST.name}:/data/3")
    plan = plan_data_dir_pruning(CLUSTER, {HOST.name: (*OLD, UNUSED)}, keep, catalog_of(store).entries)
    actions = [step.action for step in plan.steps]
    assert [action.path for action in actions if isinstance(action, StoreDataDirAsSnapshot)] == stored
    assert [list(action.paths) for action in actions if isinstance(action, RemoveOldDataDirs)] == [removed]
    assert any("2.0 MiB of old data is kept (--keep 2)" in note for note in plan.notes) == (keep == 2)


def test_the_data_in_use_must_have_a_verified_backup(tmp_path: Path) -> None:
    store, timeline = DirectoryStore("local", tmp_path, "prod-a"), restoration(CLUSTER).timeline
    add_stored_snapshot(store, NOW - timedelta(hours=1), 1, level="restored")
    add_stored_snapshot(store, NOW, 2, timeline=timeline)
    with pytest.raises(Refused, match="there is no verified backup of the data in use"):
        require_verified_backup(catalog_of(store).entries, NUMBER)
    good = add_stored_snapshot(store, NOW, 3, timeline=timeline, level="opened")
    assert require_verified_backup(catalog_of(store).entries, NUMBER).id == good.id


def test_no_directory_in_use_is_removed(tmp_path: Path) -> None:
    """A restore of the previous data may have ended since the plan was shown."""
    host = specs.host(paths=specs.paths(str(tmp_path)), service="supervisor")
    state, base = Path(host.paths.state_file), tmp_path / "data"
    paths = [base / "1", base / "member", base / "2"]
    for path in (*paths, state.parent):
        path.mkdir(parents=True)
    for used, code, left in (
        (base, 1, [base / "2", base / "member"]),
        (base / "2", 1, [base / "2"]),
        (base / "3", 0, []),
    ):
        state.write_text(f"ETCD_DATA_DIR={used}\n")
        script = remove_data_dirs_script(host, [str(path) for path in paths])
        done = subprocess.run(["sh", "-euc", script], env=os.environ, capture_output=True, text=True, check=False)
        assert (done.returncode, sorted(base.iterdir())) == (code, left), done.stderr
