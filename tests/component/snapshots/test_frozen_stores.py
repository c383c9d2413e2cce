"""The stores that earlier releases have written are listed, verified, restored and pruned."""

import base64
import json
import re
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.load import load_cluster
from tasks.data.clients.issued_certificates import read_issued_certificates
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.format.signing import SIGNATURE_LINE_BYTES
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.robustness.data_files import read_values
from tests.support.snapshots.frozen_stores import (
    FROZEN_STORE_NAMES,
    KEY_PREFIX,
    SNAPSHOTS,
    FrozenStore,
    open_frozen_store,
    unpack_frozen_store,
)

pytestmark = pytest.mark.component

ROOT = Path(__file__).parents[3]
FIRST_KINDS = {
    *("manual", "scheduled", "safety", "imported", "salvaged"),
    *("snapshot.db", "snapshot.db.zst", "snapshot.db.age", "snapshot.db.zst.age", "bundle"),
    *("verification", "failed-drill", "pin", "unpin", "split", "segment.zst", "segment.zst.age"),
}
SECOND_KINDS = FIRST_KINDS | {"equal", "unreadable", "damaged-bundle", "damaged-changes", "pack.zst", "pack.zst.age"}
KINDS_BY_RELEASE = {
    "0.1.0": FIRST_KINDS | {"continued"},
    "0.2.0": SECOND_KINDS,
    "0.3.0": SECOND_KINDS | {"certificate"},
}
each_store = pytest.mark.parametrize("store", FROZEN_STORE_NAMES, indirect=True)


@pytest.fixture
def store(request: pytest.FixtureRequest, etcd_release_dir: Path) -> Iterator[FrozenStore]:
    with open_frozen_store(request.param, etcd_release_dir) as frozen_store:
        yield frozen_store


def summarize_snapshot(snapshot: dict[str, Any]) -> list[object]:
    facts = [snapshot[name] for name in ("id", "kind", "reason", "taken", "key_count", "revision_max", "db_bytes")]
    return facts + [snapshot["stores"][0][name] for name in ("level", "verified", "pinned", "why_invalid", "bundle")]


def fetch_keys(store: FrozenStore, state: str) -> dict[str, str]:
    file = store.operator.root / "fetched.db"
    file.unlink(missing_ok=True)
    store.operator.run("fetch", state, str(file), program=SNAPSHOTS)
    return read_values(file.read_bytes(), KEY_PREFIX)


def test_each_earlier_release_has_its_stores() -> None:
    released = set(re.findall(r"^## (\d+\.\d+\.0)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE))
    current = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert released - {current} <= KINDS_BY_RELEASE.keys()
    assert {f"{release}-{kind}" for release in KINDS_BY_RELEASE for kind in ("plain", "encrypted")} == {
        *FROZEN_STORE_NAMES
    }


@pytest.mark.parametrize("release", KINDS_BY_RELEASE)
def test_the_stores_have_every_kind_of_object_and_none_is_ignored(release: str, tmp_path: Path) -> None:
    kinds = set[str]()
    for name in (f"{release}-plain", f"{release}-encrypted"):
        expected = unpack_frozen_store(name, tmp_path / name)
        store = DirectoryStore("local", tmp_path / name / "backups", "frozen")
        catalog = read_catalog(store, "frozen", expected["trusted_key"])
        marks = {mark.key: mark.content for entry in catalog.entries for mark in entry.marks if not mark.ignored}
        assert sorted(marks) == [mark.key for mark in store.list("marks/")]
        assert [segment.key for segment in catalog.segments] == [segment.key for segment in store.list("changes/")]
        for key, mark in marks.items():
            assert mark
            kinds.add(mark.kind)
            stored = json.loads(store.get(key)[:-SIGNATURE_LINE_BYTES])
            written_again = {name: value for name, value in mark.to_json().items() if name in stored}
            assert json.dumps(written_again) == json.dumps(stored), "the same values, in the same order"
        for entry in catalog.entries:
            kinds |= {entry.kind, Path(entry.manifest.object).name, *(["bundle"] if entry.bundle else [])}
        kinds |= {"certificate" for _ in store.list("certificates/")}
        for segment in catalog.segments:
            is_pack = store.get(segment.key).startswith(b"etcd-flows-pack/")
            kinds.add(("pack" if is_pack else "segment") + segment.key[segment.key.index(".zst") :])
    assert kinds == KINDS_BY_RELEASE[release]


@each_store
def test_each_snapshot_is_listed_as_before_is_valid_and_has_its_keys(store: FrozenStore) -> None:
    snapshots = store.list_snapshots()
    assert [*map(summarize_snapshot, snapshots.values())] == [*map(summarize_snapshot, store.expected["listing"])]
    store.operator.run("verify-snapshots", *(f"--snapshot={snapshot_id}" for snapshot_id in snapshots))
    assert all(snapshot["stores"][0]["verified"] for snapshot in store.list_snapshots().values())
    fetched = {snapshot_id: fetch_keys(store, snapshot_id) for snapshot_id in snapshots}
    assert fetched == store.expected["keys_by_snapshot"]


@each_store
def test_a_new_cluster_is_restored_with_the_stored_changes(store: FrozenStore) -> None:
    first, *_, last = store.expected["keys_by_revision"].items()
    assert fetch_keys(store, f"at revision {first[0]}") == first[1]
    store.operator.run("bootstrap-cluster", "--from-snapshot", f"at revision {last[0]}")
    pairs = json.loads(store.operator.etcdctl("new", f"get --prefix {KEY_PREFIX} -w json"))["kvs"]
    decoded = ([base64.b64decode(pair[part]).decode() for part in ("key", "value")] for pair in pairs)
    assert dict(decoded) == last[1]


@each_store
def test_retention_keeps_what_is_pinned_differs_or_is_newest_and_removes_old_backups(store: FrozenStore) -> None:
    listing = store.expected["listing"]
    newest_id, unpinned_id = listing[0]["id"], listing[-2]["id"]
    pinned_ids = {snapshot["id"] for snapshot in listing if snapshot["stores"][0]["pinned"]}
    store.operator.run("prune-snapshots")
    kept_ids = store.list_snapshots().keys()
    assert pinned_ids
    assert {newest_id, *pinned_ids, *store.expected["differing_ids"]} <= kept_ids
    assert unpinned_id not in kept_ids
    assert not [path for path in store.directory.rglob("*") if path.is_file() and unpinned_id in str(path)]
    last_revision, last_keys = [*store.expected["keys_by_revision"].items()][-1]
    assert fetch_keys(store, f"at revision {last_revision}") == last_keys


@pytest.mark.parametrize("store", [name for name in FROZEN_STORE_NAMES if "encrypted" in name], indirect=True)
def test_the_cluster_file_and_the_ca_are_recovered_from_a_bundle(store: FrozenStore) -> None:
    store.operator.run("bundle", "recovered", "--host", "m1=127.0.0.1", program=SNAPSHOTS)
    recovered = store.operator.root / "recovered"
    assert "name: frozen" in (recovered / "cluster.yaml").read_text()
    assert {"ca.crt", "ca.key"} <= {path.name for path in (recovered / "state").iterdir()}


@pytest.mark.parametrize(
    "store",
    [f"{release}-encrypted" for release, kinds in KINDS_BY_RELEASE.items() if "certificate" in kinds],
    indirect=True,
)
def test_the_certificates_that_are_in_use_are_known(store: FrozenStore) -> None:
    cluster = load_cluster(store.operator.file).cluster
    pki = cluster.pki.model_copy(update={"state_dir": store.operator.root / "state"})
    certificates = read_issued_certificates(replace(cluster, pki=pki))
    assert ([record.name for record in certificates.in_use], certificates.errors) == (["billing"], [])
