"""Browsing the keys in snapshots of a real member."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.keys.seeded_cluster import DATA, LEASED, PODS, SeededCluster, create_seeded_cluster

pytestmark = pytest.mark.component


@pytest.fixture(scope="module")
def seeded(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[SeededCluster]:
    seeded_cluster = create_seeded_cluster(tmp_path_factory.mktemp("keys"), etcd_release_dir)
    yield seeded_cluster
    seeded_cluster.member.stop()


@pytest.fixture(scope="module")
def first_snapshot(seeded: SeededCluster) -> str:
    return seeded.back_up()


def test_the_tree_counts_every_key(seeded: SeededCluster, first_snapshot: str) -> None:
    document = seeded.run_snapshots_json("browse", first_snapshot)
    assert document["keys"] == len(DATA) + 1
    assert document["bytes"] == sum(len(key) + len(value) for key, value in {**DATA, LEASED: b"happened"}.items())
    tree = {node["prefix"]: node["keys"] for node in document["tree"]}
    assert tree[""] == len(DATA) + 1
    assert (tree["/plain/"], tree["/registry/"], tree["/registry/pods/"]) == (1, len(DATA) - 1, 3)
    assert document["largest"][0]["key"] == "/registry/secrets/shop/token"
    assert [entry for entry in document["largest"] if entry["key_base64"]], "a binary key is shown exactly"
    shop = seeded.run_snapshots_json("browse", "latest", "/registry/configmaps/", "--depth", "1")
    assert [(node["prefix"], node["keys"]) for node in shop["tree"]] == [
        ("/registry/configmaps/", 2),
        ("/registry/configmaps/kube-system/", 1),
        ("/registry/configmaps/shop/", 1),
    ]


def test_the_text_output_shows_the_tree(seeded: SeededCluster, first_snapshot: str) -> None:
    output = seeded.run_snapshots("browse", first_snapshot).stdout
    for expected in ("13 keys", "/registry/pods/", "/registry/secrets/shop/token"):
        assert expected in output
    assert "spec of" not in output
    assert "happened" not in output
    assert seeded.run_snapshots("browse", first_snapshot, "/nothing/there").stdout.count("\n") == 1
    assert seeded.run_snapshots("browse", "2020").exit_code == 2


def test_etcdctl_reads_a_snapshot_while_the_cluster_is_down(
    seeded: SeededCluster, first_snapshot: str, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "of another cluster")
    seeded.member.stop()
    etcdctl_args = ("--", "get", "--prefix", "/registry/pods/", "--keys-only")
    assert seeded.run_snapshots("etcdctl", first_snapshot, *etcdctl_args).exit_code == 0
    assert capfd.readouterr().out.split() == [key.decode() for key in PODS]
    assert seeded.run_snapshots("etcdctl", first_snapshot, "--", "no-such-command").exit_code == 1
