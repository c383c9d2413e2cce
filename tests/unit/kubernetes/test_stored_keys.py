"""Which backup's keys of Kubernetes are used for a snapshot."""

import base64
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tasks.base.config.encryption import NoEncryption
from tasks.data.kubernetes.encryption import StoredValue
from tasks.data.kubernetes.stored_keys import describe_samples, expects_stored_keys, find_stored_keys
from tasks.data.snapshots import Repository
from tasks.data.snapshots.bundle.recovery_bundle import recovery_bundle_key
from tasks.data.snapshots.capture import control_plane
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import SnapshotError
from tests.support.config.etcd_specs import make_host
from tests.support.kubernetes.control_plane import make_control_plane_files
from tests.support.snapshots.bundles import make_bundle
from tests.support.snapshots.encryption import KEYS
from tests.support.snapshots.samples import sample_cluster
from tests.support.snapshots.store_builder import NOW, TRUSTED, add_stored_snapshot

#: The key that each hourly backup has; the second one has none.
SECRETS = (b"a" * 32, None, b"b" * 32, b"c" * 32)


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return make_repository(tmp_path)


def make_repository(tmp_path: Path, **kubeadm_settings: Any) -> Repository:
    (tmp_path / "backups").mkdir()
    (tmp_path / "age.key").touch(0o600)
    (tmp_path / "age.key").write_text(KEYS.identity.reveal())
    store = DirectoryStore("local", tmp_path / "backups", "prod-a")
    cluster = sample_cluster(tmp_path / "state", encryption={"identity": f"file:{tmp_path}/age.key"})
    cluster = replace(cluster, hosts=(make_host(existing="/etc/kubernetes/manifests/etcd.yaml"),))
    for hour, secret in enumerate(SECRETS):
        key = f"{{name: one, secret: {base64.b64encode(secret or b'').decode()}}}"
        config = f"resources: [{{resources: [secrets], providers: [{{aesgcm: {{keys: [{key}]}}}}]}}]"
        files = make_control_plane_files(config.encode(), **kubeadm_settings) if secret else None
        content = make_bundle(cluster, control_plane=files)
        taken, checksum = NOW + timedelta(hours=hour), sha256(content).hexdigest()
        manifest = add_stored_snapshot(store, taken, hour, bundle_sha256=checksum, has_kubernetes_keys=bool(secret))
        store.put(recovery_bundle_key(manifest.id), content)
    return Repository(cluster, {"local": store}).read(TRUSTED)


def encrypt_secret(secret: bytes) -> StoredValue:
    key, nonce = b"/registry/secrets/default/a", b"n" * 12
    value = b"k8s:enc:aesgcm:v1:one:" + nonce + AESGCM(secret).encrypt(nonce, b"k8s\0", key)
    return StoredValue("secrets", "aesgcm one", key, value)


@pytest.mark.parametrize(("hours", "backup"), [(0, 0), (1, 0), (1.5, 2), (2, 2), (-1, 0), (9, 3)])
def test_the_keys_from_before_or_else_after_the_data_are_used(
    repository: Repository, hours: float, backup: int
) -> None:
    samples = [encrypt_secret(SECRETS[backup] or b"")]
    keys = find_stored_keys(repository, NOW.timestamp() + 3600 * hours, samples)
    assert keys is not None
    assert keys.snapshot_id.endswith(f"{backup:08x}")
    assert keys.evidence.endswith("decrypt secrets (aesgcm one)")


@pytest.mark.parametrize(
    "settings", [{"controlPlaneEndpoint": "api:99999"}, {"controlPlaneEndpoint": "two words"}, {"apiVersion": None}]
)
def test_a_configuration_from_which_no_node_can_be_set_up_fails_backup_and_drill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any]
) -> None:
    repository = make_repository(tmp_path, **settings)
    with pytest.raises(SnapshotError, match="kubeadm-config"):
        find_stored_keys(repository, NOW.timestamp(), [])

    files = make_control_plane_files(**settings)
    monkeypatch.setattr(control_plane, "read_control_plane_files", lambda _shell: files)
    monkeypatch.setattr(control_plane, "open_shell", nullcontext)
    snapshots = repository.cluster.snapshots.model_copy(update={"kubernetes_keys": True})
    cluster = replace(repository.cluster, snapshots=snapshots)
    backup = control_plane.read_control_plane_backup(cluster, "manual", Mock(choices=cluster.hosts[:1]))
    assert backup.files is None
    assert "kubeadm-config" in backup.problem


@pytest.mark.parametrize(
    ("settings", "api_server_version", "is_stored", "is_drilled"),
    [
        pytest.param({}, "v1.34.1", True, True, id="default"),
        pytest.param({}, "", False, True, id="no API server next to etcd"),
        pytest.param({"kubernetes_keys": False}, "v1.34.1", False, False, id="turned off"),
        pytest.param({"encryption": NoEncryption()}, "v1.34.1", False, False, id="plain backups"),
    ],
)
def test_encrypted_backups_of_a_control_plane_have_its_keys_by_default(
    repository: Repository,
    monkeypatch: pytest.MonkeyPatch,
    settings: dict[str, Any],
    api_server_version: str,
    is_stored: bool,
    is_drilled: bool,
) -> None:
    monkeypatch.setattr(control_plane, "read_control_plane_files", lambda _shell: make_control_plane_files())
    monkeypatch.setattr(control_plane, "_read_api_server_version", lambda _host: api_server_version)
    monkeypatch.setattr(control_plane, "open_shell", nullcontext)
    host = replace(repository.cluster.hosts[0], service="static-pod")
    cluster = replace(repository.cluster, hosts=(host,), snapshots=repository.cluster.snapshots.replace(**settings))
    backup = control_plane.read_control_plane_backup(cluster, "manual", Mock(choices=[host], addresses=[host.name]))
    assert (backup.files is not None, backup.problem) == (is_stored, "")
    assert expects_stored_keys(replace(repository, cluster=cluster)) == is_drilled
    assert not expects_stored_keys(replace(repository, cluster=cluster, catalogs=())), "no backup has them yet"


def test_a_damaged_bundle_is_passed_over_if_another_one_decrypts_the_data(repository: Repository) -> None:
    newest, earlier, *_ = repository.catalogs[0].entries
    repository.stores["local"].put(recovery_bundle_key(newest.id), b"")
    keys = find_stored_keys(repository, newest.as_of, [encrypt_secret(b"b" * 32)])
    assert keys is not None
    assert keys.snapshot_id == earlier.id


def test_a_key_with_the_same_name_is_not_enough(repository: Repository) -> None:
    with pytest.raises(SnapshotError, match=r"can't decrypt secrets \(aesgcm one\)"):
        find_stored_keys(repository, NOW.timestamp(), [encrypt_secret(b"z" * 32)])


@pytest.mark.parametrize(
    ("label", "words"), [("identity", "no value is encrypted"), ("kms vault", "neither stored nor verified")]
)
def test_only_values_that_were_decrypted_are_reported_as_decrypted(label: str, words: str) -> None:
    description = describe_samples([StoredValue("secrets", label, b"/registry/secrets/default/a", b"")])
    assert words in description
    assert "decrypt" not in description
