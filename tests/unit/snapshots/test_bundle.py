from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster, MemberEndpoint
from tasks.base.config.secrets import Secret
from tasks.data.snapshots import RecoveryBundle
from tasks.data.snapshots.bundle.recovery_bundle import open_recovery_bundle
from tasks.data.snapshots.format.age_keys import DecryptionKeys
from tasks.errors import DecryptionError, ManifestError, PkiError, Refused, SnapshotError
from tests.support.snapshots.bundles import FILE, cluster_with_ca, make_bundle
from tests.support.snapshots.encryption import KEYS, OTHER_IDENTITY
from tests.support.snapshots.samples import ID, sample_cluster
from tests.support.snapshots.store_builder import KEY, TRUSTED


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return cluster_with_ca(tmp_path_factory.mktemp("bundle"))


def open_bundle(data: bytes, keys: DecryptionKeys = KEYS) -> RecoveryBundle:
    return open_recovery_bundle(data, sha256(data).hexdigest(), keys)


@pytest.fixture(scope="module")
def opened_bundle(cluster: Cluster) -> RecoveryBundle:
    return open_bundle(make_bundle(cluster))


def test_a_bundle_contains_the_cluster_file_the_ca_and_facts(cluster: Cluster, opened_bundle: RecoveryBundle) -> None:
    state = cluster.pki.state_dir
    assert opened_bundle.files.keys() == {"README.txt", "cluster.yaml", "ca.crt", "ca.key"}
    assert opened_bundle.files["cluster.yaml"] == FILE
    assert opened_bundle.files["ca.crt"] == (state / "ca.crt").read_bytes()
    assert opened_bundle.files["ca.key"] == (state / "ca.key").read_bytes()
    assert opened_bundle.facts == {
        "cluster": "prod-a",
        "cluster_uuid": "6d1d4d6c-7c55-4c6e-8d3b-0d9f3c1b2a10",
        "snapshot": ID,
        "etcd_version": "3.6.16",
        "etcd_source": "https://mirror.example.com/etcd",
        "etcd_sha256": "ab" * 32,
        "made": "2026-11-24T14:30:00Z",
        "tool_version": "0.1.0",
        "signer": TRUSTED,
        "secrets": ["file:/run/secrets/age-key"],
    }


def test_the_readme_lists_what_the_bundle_does_not_contain(opened_bundle: RecoveryBundle) -> None:
    text = opened_bundle.files["README.txt"].decode()
    for words in ("EncryptionConfiguration", "file:/run/secrets/age-key", "ca.key (0600)", ID, "3.6.16"):
        assert words in text
    assert TRUSTED not in text, "whoever opens a bundle by hand has not verified it"
    assert "hunter2" not in text


def test_the_ca_key_is_never_in_plain_text_and_the_signing_key_is_not_included(
    cluster: Cluster, opened_bundle: RecoveryBundle
) -> None:
    line = opened_bundle.files["ca.key"].splitlines()[1]
    assert line not in make_bundle(cluster)
    assert line.decode() not in repr(opened_bundle)
    assert KEY.private.private_bytes_raw() not in b"".join(opened_bundle.files.values())


def test_the_readme_for_an_external_cluster_refers_to_the_other_tool(cluster: Cluster) -> None:
    url = "https://10.0.0.11:2379"
    text = (
        open_bundle(make_bundle(replace(cluster, hosts=(), endpoints=(MemberEndpoint(url, None, url),))))
        .files["README.txt"]
        .decode()
    )
    assert f"etcd-flows snapshots fetch cluster.yaml {ID} snapshot.db" in text
    assert "bootstrap-cluster" not in text


def test_no_bundle_is_created_without_encryption(cluster: Cluster) -> None:
    with pytest.raises(Refused, match="only if snapshots are encrypted"):
        make_bundle(cluster, None)


def test_without_ca_and_cluster_file_a_bundle_has_only_the_readme(tmp_path: Path) -> None:
    minimal_bundle = open_bundle(make_bundle(sample_cluster(tmp_path / "none")))
    assert minimal_bundle.files.keys() == {"README.txt"}
    assert "The CA's key was not on the" in minimal_bundle.files["README.txt"].decode()


def test_an_unreadable_cluster_file_or_ca_key_is_reported(cluster: Cluster, tmp_path: Path) -> None:
    with pytest.raises(SnapshotError, match=r"gone\.yaml can no longer be read"):
        make_bundle(replace(cluster, source=tmp_path / "gone.yaml"))
    (tmp_path / "ca.key").write_text("key")
    (tmp_path / "ca.key").chmod(0o644)
    with pytest.raises(PkiError, match="too open"):
        make_bundle(sample_cluster(tmp_path))


def test_another_bundle_is_refused_before_it_is_decrypted(cluster: Cluster) -> None:
    """Each is encrypted with a new key, so the same files give another bundle."""
    expected = sha256(make_bundle(cluster)).hexdigest()
    with pytest.raises(ManifestError, match="exchanged or modified"):
        open_recovery_bundle(make_bundle(cluster), expected, KEYS)


def test_the_wrong_key_is_refused(cluster: Cluster) -> None:
    with pytest.raises(DecryptionError, match="be decrypted with"):
        open_bundle(make_bundle(cluster), DecryptionKeys(Secret(str(OTHER_IDENTITY))))
