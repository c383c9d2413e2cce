"""What is in snapshots of a real member."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.keys.seeded_cluster import DATA, LEASED, PODS, SeededCluster, create_seeded_cluster

pytestmark = pytest.mark.component


@pytest.fixture(scope="module")
def house(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[SeededCluster]:
    made = create_seeded_cluster(tmp_path_factory.mktemp("keys"), etcd_release_dir)
    yield made
    made.member.stop()


@pytest.fixture(scope="module")
def first(house: SeededCluster) -> str:
    return house.back_up()


def test_the_tree_counts_every_key(house: SeededCluster, first: str) -> None:
    found = house.json("browse", first)
    assert found["keys"] == len(DATA) + 1
    assert found["bytes"] == sum(len(key) + len(value) for key, value in {**DATA, LEASED: b"happened"}.items())
    tree = {node["prefix"]: node["keys"] for node in found["tree"]}
    assert tree[""] == len(DATA) + 1
    assert (tree["/plain/"], tree["/registry/"], tree["/registry/pods/"]) == (1, len(DATA) - 1, 3)
    assert found["largest"][0]["key"] == "/registry/secrets/shop/token"
    assert [entry for entry in found["largest"] if "key_base64" in entry], "a key that is no text can be told exactly"
    shop = house.json("browse", "latest", "/registry/configmaps/", "--depth", "1")
    assert [(node["prefix"], node["keys"]) for node in shop["tree"]] == [
        ("/registry/configmaps/", 2),
        ("/registry/configmaps/kube-system/", 1),
        ("/registry/configmaps/shop/", 1),
    ]


def test_for_people(house: SeededCluster, first: str) -> None:
    said = house.snapshots("browse", first).stdout
    for expected in ("13 keys", "/registry/pods/", "/registry/secrets/shop/token"):
        assert expected in said
    assert "spec of" not in said
    assert "happened" not in said
    assert house.snapshots("browse", first, "/nothing/there").stdout.count("\n") == 1
    assert house.snapshots("browse", "2020").exit_code == 2


def test_etcdctl_reads_a_snapshot_while_the_cluster_is_down(
    house: SeededCluster, first: str, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "of another cluster")
    house.member.stop()
    asked = ("--", "get", "--prefix", "/registry/pods/", "--keys-only")
    assert house.snapshots("etcdctl", first, *asked).exit_code == 0
    assert capfd.readouterr().out.split() == [key.decode() for key in PODS]
    assert house.snapshots("etcdctl", first, "--", "no-such-command").exit_code == 1
