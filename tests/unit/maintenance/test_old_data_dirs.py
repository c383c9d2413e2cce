"""prune-data-dirs removes no directory that is in use or may be the only copy of its data."""

import os
import subprocess
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from flows.prune_data_dirs import plan_pruning
from flows.reports.members import PruneDataDirsReport
from tasks.data.cluster.state import build_cluster_state
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import Refused
from tasks.machines.hosts.facts import DataDir
from tasks.machines.install.data_dirs import RemoveOldDataDirs, remove_data_dirs_script
from tasks.machines.ssh.scripts import SCRIPT_FUNCTIONS
from tasks.operations.maintenance.old_data_dirs import (
    DataDirPruning,
    OldDataDir,
    list_old_data_dirs,
    plan_old_data_storage,
    require_verified_backup,
)
from tasks.operations.shared_steps.store_data_dirs import StoreDataDirAsSnapshot
from tests.support.config import etcd_specs as specs
from tests.support.hosts.simulation import bare_host_facts
from tests.support.restore.sources import TIMELINE_NUMBER, make_cluster, make_restored_data
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, read_store_catalog

CLUSTER = make_cluster(1)
(HOST,) = CLUSTER.hosts
OLD = tuple(OldDataDir(f"/data/{n}", 1 << 20, NOW.timestamp() - 60 * n, n) for n in (1, 2, 3))
UNUSED = OldDataDir("/data/9", 1 << 20, 0.0, 9, was_used=False, has_data=False)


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
    """/data/2 was stored after its last write, /data/3 before it."""
    store = DirectoryStore("local", tmp_path, "prod-a")
    add_stored_snapshot(store, NOW, 1, kind="safety", source=f"{HOST.name}:/data/2", level="opened")
    add_stored_snapshot(
        store, NOW - timedelta(hours=1), 2, kind="safety", source=f"{HOST.name}:/data/3", level="opened"
    )
    state, old_dirs = build_cluster_state(CLUSTER, {}), {HOST.name: (*OLD, UNUSED)}
    plan = plan_pruning(DataDirPruning(state, old_dirs, keep, read_store_catalog(store).entries))
    assert [phase.task for phase in plan.phases] == ["store-data", "verify-copies", "remove-data"]
    assert not any(stage.on_failure for stage in plan.stages), "nothing is removed if storing fails"
    actions = [step.action for step in plan.steps]
    assert [action.path for action in actions if isinstance(action, StoreDataDirAsSnapshot)] == stored
    assert [list(action.paths) for action in actions if isinstance(action, RemoveOldDataDirs)] == [removed]
    assert any("2.0 MiB of old data is kept (--keep 2)" in note for note in plan.notes) == (keep == 2)


def test_a_prepared_directory_is_not_kept_in_place_of_the_previous_data() -> None:
    """A restore that was interrupted has left it, after the previous data was last written."""
    directories = (DataDir("/data/1", log=True, database=True), DataDir("/data/2", True, True, prepared=True))
    facts = bare_host_facts(CLUSTER, HOST)
    facts = replace(facts, data_dir=replace(facts.data_dir, path="/data/3", all=directories))
    shell = Mock(host=HOST, **{"run.return_value.text": "4 /data/1\n100\n4 /data/2\n200\n"})
    pruning = DataDirPruning(build_cluster_state(CLUSTER, {}), {HOST.name: list_old_data_dirs(shell, facts)}, keep=1)
    assert [old_dir.path for old_dir in pruning.dirs_to_keep(HOST.name)] == ["/data/1"]
    assert [step.name for step in plan_old_data_storage(pruning, ()).steps] == ["store-2"]


def test_the_data_in_use_must_have_a_verified_backup(tmp_path: Path) -> None:
    store, timeline = DirectoryStore("local", tmp_path, "prod-a"), make_restored_data(CLUSTER).timeline
    add_stored_snapshot(store, NOW - timedelta(hours=1), 1, level="restored")
    add_stored_snapshot(store, NOW, 2, timeline=timeline)
    with pytest.raises(Refused, match="there is no verified backup of the data in use"):
        require_verified_backup(read_store_catalog(store).entries, TIMELINE_NUMBER)
    verified = add_stored_snapshot(store, NOW, 3, timeline=timeline, level="opened")
    assert require_verified_backup(read_store_catalog(store).entries, TIMELINE_NUMBER).id == verified.id


def test_no_directory_in_use_is_removed(tmp_path: Path) -> None:
    """A restore of the previous data may have ended since the plan was shown."""
    host = specs.make_host(paths=specs.make_paths(str(tmp_path)), service="supervisor")
    state_file, base = Path(host.paths.state_file), tmp_path / "data"
    paths = [base / "1", base / "member", base / "2"]
    for path in (*paths, state_file.parent):
        path.mkdir(parents=True)
    for dir_in_use, exit_code, remaining in (
        (base, 1, sorted(paths)),
        (base / "2", 1, sorted(paths)),
        (base / "3", 0, []),
    ):
        state_file.write_text(f"ETCD_DATA_DIR={dir_in_use}\n")
        script = remove_data_dirs_script(host, [str(path) for path in paths])
        result = subprocess.run(
            ["sh", "-euc", SCRIPT_FUNCTIONS + script], env=os.environ, capture_output=True, text=True, check=False
        )
        assert (result.returncode, sorted(base.iterdir())) == (exit_code, remaining), result.stderr


def test_the_report_lists_all_old_directories_before_and_the_removed_ones_afterwards() -> None:
    pruning = DataDirPruning(build_cluster_state(CLUSTER, {}), {HOST.name: (OLD[0], UNUSED)}, keep=1)
    plan = plan_pruning(pruning)
    preview = PruneDataDirsReport.from_plan(plan, pruning, applied=False)
    assert [old_dir["path"] for old_dir in preview.to_json()["old_data_dirs"]] == ["/data/1", "/data/9"]
    assert f"{HOST.name}: /data/1 (1.0 MiB), last written" in str(preview)
    assert f"{HOST.name}: remove /data/9 (1.0 MiB)" in str(PruneDataDirsReport.from_plan(plan, pruning, applied=True))
