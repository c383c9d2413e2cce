"""restore-keys: where it reads a revision from, when it stores one, and that it never fills the database."""

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.data.cluster.keyspace import Keyspace
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import Refused
from tasks.operations.undo.compare import KeyComparison
from tasks.operations.undo.phases import KeyRestore, check_key_restore_allowed, compare_keys, write_keys
from tasks.operations.undo.plan import KeyRestorePolicy
from tasks.operations.undo.revisions import ambiguous_revision_notes, find_stored_revision, preserve_revision
from tasks.operations.undo.selection import build_key_selection
from tasks.operations.undo.source import ComparedKeyspaces
from tests.support.config.etcd_specs import make_etcd_settings
from tests.support.keys.plan_model import HEADER, InMemoryEtcd, make_etcd
from tests.support.members.member_facts import CLUSTER, make_cluster_state
from tests.support.plans.examples import plan_example_key_restore
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, read_store_catalog


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return replace(CLUSTER, pki=CLUSTER.pki.replace(state_dir=tmp_path / "state"))


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path, "prod-a")


def make_keyspaces(old_data: InMemoryEtcd, current_data: InMemoryEtcd) -> ComparedKeyspaces:
    return ComparedKeyspaces(Keyspace("revision 2", 2, old_data), current_data.live())


def compare(cluster: Cluster, keyspaces: ComparedKeyspaces, prefix: str = "/") -> KeyComparison:
    return compare_keys(cluster, keyspaces, build_key_selection(prefixes=[prefix]), KeyRestorePolicy())


def test_a_safety_snapshot_is_stored_before_the_keys_are_written_and_a_backup_afterwards() -> None:
    """Otherwise the newest data in the stores would have the mistake that was undone."""
    plan = plan_example_key_restore()
    assert [phase.task for phase in plan.phases] == ["safety-snapshot", "write-keys", "back-up"]


def test_a_snapshot_is_attempted_only_if_the_plan_needs_old_values(cluster: Cluster) -> None:
    """Kubernetes may compact them before the plan is applied. Here no snapshot can be taken, and the plan says so."""
    old_data = make_etcd({b"/a": b"1"})
    assert preserve_revision(cluster, compare(cluster, make_keyspaces(old_data, old_data))).plan.warnings == ()
    (warning,) = preserve_revision(cluster, compare(cluster, make_keyspaces(old_data, make_etcd({})))).plan.warnings
    assert str(warning).startswith("apply this plan before the cluster compacts revision 2")


def test_one_later_snapshot_of_the_same_cluster_preserves_a_revision(cluster: Cluster, store: DirectoryStore) -> None:
    plan = compare(cluster, make_keyspaces(make_etcd({b"/a": b"1"}), make_etcd({}))).plan
    assert find_stored_revision([read_store_catalog(store)], plan) is None
    add_stored_snapshot(store, NOW, etcd_cluster_id="c1", revision_min=5, hashkv=None)
    assert find_stored_revision([read_store_catalog(store)], plan), "also of a large database, which has no hash"


@pytest.mark.parametrize("stored", ["both", "old", "new"])
def test_a_revision_that_an_earlier_cluster_also_had_is_noted(store: DirectoryStore, stored: str) -> None:
    """The cluster was restored without etcd-flows, and `history` lists what was lost by its old revisions."""
    old_id = add_stored_snapshot(store, NOW, revision_min=900, revision_max=900).id if stored != "new" else ""
    if stored != "old":
        add_stored_snapshot(store, NOW, 1, revision_min=1000, revision_max=1000, etcd_cluster_id="c1")
    notes = ambiguous_revision_notes([read_store_catalog(store)], replace(HEADER, snapshot="revision 800"))
    assert [f"{old_id}@800" in note for note in notes] == ([True] if old_id else [])


def test_restored_keys_never_fill_the_database(cluster: Cluster) -> None:
    """Neither by what the plan adds, nor if others have written a lot since."""
    current_data = make_etcd({})
    keyspaces = make_keyspaces(make_etcd({b"/%d" % number: bytes(600_000) for number in range(4)}), current_data)
    state = make_cluster_state("runs", "runs", "runs")
    cluster = replace(cluster, etcd=make_etcd_settings(quota="2MiB"))
    assert compare(cluster, keyspaces, "/3").plan.warnings == (), "one small key fills nothing"
    plan = compare(cluster, keyspaces).plan
    (warning,) = plan.warnings
    assert "lose write access; before --apply, set etcd.quota to 4MiB or more" in warning
    with pytest.raises(Refused, match="lose write access") as excinfo:
        check_key_restore_allowed(state, KeyRestore(cluster, plan, keyspaces))
    assert excinfo.value.state == "nothing was changed"

    restore = KeyRestore(replace(cluster, etcd=make_etcd_settings(quota="4MiB")), plan, keyspaces)
    check_key_restore_allowed(state, restore)
    current_data.put(b"/others", bytes(3_000_000))
    with pytest.raises(Refused) as excinfo:
        write_keys(restore, lambda: None)
    assert excinfo.value.state == "2 of 4 keys processed; this run has changed 2"
    assert "bootstrap-cluster" in (excinfo.value.remedy or "")

    # Enough for the rest, but not for all keys once more.
    restore = KeyRestore(replace(cluster, etcd=make_etcd_settings(quota="6656KiB")), plan, keyspaces)
    check_key_restore_allowed(state, restore)
    write_keys(restore, lambda: None)
    assert restore.progress.processed == 4
