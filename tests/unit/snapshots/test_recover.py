"""Recovering the cluster file and the CA from a bundle, after the loss of everything else."""

import shutil
import stat
import subprocess
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from deployments.cli.ssh_config import read_configured_login
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.base.config.values import PathContext
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.data.snapshots import Manifest, RecoveryBundle, Repository, find_recovery_bundle
from tasks.data.snapshots.bundle.recovery_bundle import CLIENT_CERTIFICATE_FILES, recovery_bundle_key
from tasks.data.snapshots.format.age_keys import EncryptionKeys
from tasks.data.snapshots.format.signing import format_public_key, sign_object
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import InputError, Refused
from tasks.operations.backup.recovered_cluster_file import BackupLocation, recover_cluster_file
from tests.support.cli.outputs import invoke
from tests.support.kubernetes.control_plane import make_control_plane_files
from tests.support.snapshots.bundles import cluster_with_ca, make_bundle
from tests.support.snapshots.encryption import IDENTITY, KEYS, OTHER_IDENTITY
from tests.support.snapshots.repositories import with_age_keys
from tests.support.snapshots.segments import add_segments, make_changes
from tests.support.snapshots.store_builder import TRUSTED, UNTRUSTED_KEY, add_stored_snapshot

YESTERDAY = datetime.now(UTC).replace(microsecond=0) - timedelta(days=1)
OLD_CLUSTER_FILE = b"""# ours
name: prod-a
hosts:
  - {name: etcd-01, address: 10.0.0.11}
pki: {extra_sans: [etcd.example.com], state_dir: /root/state}
snapshots:
  stores:
    - {name: offsite, s3: {bucket: etcd, prefix: clusters/, endpoint: "https://s3.example.com"}}
  encryption: {recipients: [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p]}
"""


@pytest.fixture
def lost_cluster(tmp_path: Path) -> Cluster:
    cluster = cluster_with_ca(tmp_path)
    (tmp_path / "prod-a.yaml").write_bytes(OLD_CLUSTER_FILE)
    return cluster


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("offsite", tmp_path / "backups", "prod-a")


def find_bundle_id(cluster: Cluster, *stores: DirectoryStore, selector: str = "latest") -> str:
    """Return the id of the snapshot whose bundle is opened."""
    repository = Repository(cluster, {store.name: store for store in stores}).read(TRUSTED)
    return find_recovery_bundle(with_age_keys(repository, KEYS), selector)[0].id


def add_snapshot_with_bundle(cluster: Cluster, store: DirectoryStore, hours: int = 0, **fields: Any) -> Manifest:
    """Store a snapshot that was taken this many hours after ``YESTERDAY``."""
    data = make_bundle(cluster, is_file_outdated=fields.get("has_outdated_file", False))
    taken = YESTERDAY + timedelta(hours=hours)
    manifest = add_stored_snapshot(store, taken, hours, bundle_sha256=sha256(data).hexdigest(), **fields)
    store.put(recovery_bundle_key(manifest.id), data)
    return manifest


@pytest.mark.parametrize("change", ["deleted", "emptied", "exchanged for the older one", "signed by another key"])
@pytest.mark.parametrize("folder", ["manifests", "bundles", "data", "marks"])
def test_a_changed_object_of_the_newest_backup_never_leads_to_an_older_bundle(
    lost_cluster: Cluster, store: DirectoryStore, tmp_path: Path, folder: str, change: str
) -> None:
    old, new = (add_snapshot_with_bundle(lost_cluster, store, hours, level="opened") for hours in (0, 1))
    shutil.copytree(tmp_path / "backups", tmp_path / "intact")
    old_key, key = (info.key for info in store.list(f"{folder}/"))
    contents = {
        "emptied": b"",
        "exchanged for the older one": store.get(old_key),
        "signed by another key": sign_object(key, store.get(key), UNTRUSTED_KEY),
    }
    if change == "deleted":
        store.delete(key)
    else:
        store.put(key, contents[change])
    if folder in ("data", "marks"):
        assert find_bundle_id(lost_cluster, store) == new.id
    else:
        with pytest.raises(Refused, match=new.id) as excinfo:
            find_bundle_id(lost_cluster, store)
        assert str(excinfo.value.remedy).endswith(f"to recover the older files: --snapshot {old.id}")
    assert find_bundle_id(lost_cluster, store, selector=old.id) == old.id
    assert find_bundle_id(lost_cluster, store, DirectoryStore("intact", tmp_path / "intact", "prod-a")) == new.id


@pytest.mark.parametrize(
    ("hours", "fields", "reason"),
    [
        (1, {"key": UNTRUSTED_KEY}, "which is not trusted here"),
        (1, {}, "has no recovery bundle"),
        (24 * 365, {}, "it is dated in the future"),
    ],
)
def test_latest_is_refused_if_a_backup_that_seems_newer_can_not_be_used(
    lost_cluster: Cluster, store: DirectoryStore, hours: int, fields: dict[str, Any], reason: str
) -> None:
    old = add_snapshot_with_bundle(lost_cluster, store)
    add_stored_snapshot(store, YESTERDAY + timedelta(hours=hours), 1, **fields)
    with pytest.raises(Refused, match=reason) as excinfo:
        find_bundle_id(lost_cluster, store)
    assert f"--snapshot {old.id}" in str(excinfo.value.remedy)
    assert format_public_key(UNTRUSTED_KEY) not in str(excinfo.value)


def test_latest_is_refused_if_stored_changes_show_that_later_backups_are_gone(
    lost_cluster: Cluster, store: DirectoryStore
) -> None:
    add_snapshot_with_bundle(lost_cluster, store)
    add_segments(store, make_changes(5000, 5010, YESTERDAY + timedelta(hours=20)))
    with pytest.raises(Refused, match="their snapshot, or changes before them, are missing"):
        find_bundle_id(lost_cluster, store)


def test_latest_is_refused_while_a_store_is_unavailable(
    lost_cluster: Cluster, store: DirectoryStore, tmp_path: Path
) -> None:
    add_snapshot_with_bundle(lost_cluster, store)
    with pytest.raises(Refused, match="store nas is unavailable, and may have a newer bundle"):
        find_bundle_id(lost_cluster, store, DirectoryStore("nas", tmp_path / "not/mounted", "prod-a"))


def test_newer_imported_and_safety_snapshots_are_passed_over_with_a_warning_of_the_latter(
    lost_cluster: Cluster, store: DirectoryStore
) -> None:
    backup = add_snapshot_with_bundle(lost_cluster, store)
    safety = add_snapshot_with_bundle(lost_cluster, store, 1, kind="safety")
    add_stored_snapshot(store, YESTERDAY + timedelta(hours=2), 2, kind="imported")
    events = list[ProgressEvent]()
    with subscribe_to_progress(events.append):
        assert find_bundle_id(lost_cluster, store) == backup.id
    (warning,) = (event for event in events if event.kind == "warning")
    assert f"--snapshot {safety.id}" in str(warning.text)


def test_an_outdated_file_is_recovered_with_a_warning_if_the_bundle_with_the_current_one_does_not_open(
    lost_cluster: Cluster, store: DirectoryStore
) -> None:
    data = make_bundle(lost_cluster, EncryptionKeys((str(OTHER_IDENTITY.to_public()),)))  # the key was replaced since
    earlier = add_stored_snapshot(store, YESTERDAY, bundle_sha256=sha256(data).hexdigest())
    store.put(recovery_bundle_key(earlier.id), data)
    add_snapshot_with_bundle(lost_cluster, store, 1, has_outdated_file=True)
    events = list[ProgressEvent]()
    with subscribe_to_progress(events.append):
        _, bundle = find_recovery_bundle(
            with_age_keys(Repository(lost_cluster, {store.name: store}).read(TRUSTED), KEYS), "latest"
        )
    assert bundle.files["cluster.yaml"] == OLD_CLUSTER_FILE
    cause, advice = (str(event.text) for event in events if event.kind == "warning")
    assert earlier.id in cause
    assert advice.endswith("review it before you use it")


def test_no_earlier_file_is_recovered_that_has_a_key_which_the_newest_backup_lacks(
    lost_cluster: Cluster, store: DirectoryStore
) -> None:
    kept, leaked = "age1kept", "age1leaked"
    add_snapshot_with_bundle(lost_cluster, store, encryption="age", recipients=(kept, leaked))
    add_snapshot_with_bundle(lost_cluster, store, 1, encryption="age", recipients=(kept,), has_outdated_file=True)
    events = list[ProgressEvent]()
    with subscribe_to_progress(events.append):
        find_recovery_bundle(with_age_keys(Repository(lost_cluster, {store.name: store}).read(TRUSTED), KEYS), "latest")
    (warning,) = (str(event.text) for event in events if event.kind == "warning")
    assert warning.endswith("review it before you use it")


def test_unencrypted_backups_have_no_bundle(lost_cluster: Cluster, store: DirectoryStore) -> None:
    add_stored_snapshot(store, YESTERDAY)
    with pytest.raises(InputError, match="has no recovery bundle, and no older snapshot has one"):
        find_bundle_id(lost_cluster, store)


FOUND_DIRECTORY = {"name": "recovered", "directory": "/mnt/b"}


def recover(directory: Path, files: dict[str, bytes], store: dict[str, Any]) -> tuple[Cluster, tuple[str, ...]]:
    """Return the cluster in the recovered file, and what was changed."""
    bundle = RecoveryBundle({"cluster": "prod-a"}, files)
    location, hosts = BackupLocation(store, TRUSTED, "file:/run/age-key"), [{"name": "etcd-11", "address": "10.1.0.11"}]
    cluster_file = recover_cluster_file(bundle, location, hosts, PathContext(directory), TRUSTED)
    (directory / "cluster.yaml").write_bytes(cluster_file.render("Of prod-a\nLook."))
    return load_cluster(directory / "cluster.yaml").cluster, cluster_file.changes


def test_the_new_cluster_file_has_the_new_hosts_store_and_keys(tmp_path: Path) -> None:
    anchors = b"etcd: {heartbeat_ms: &a 100, election_ms: &a 1000}\n"  # as YAML allows, but PyYAML does not
    cluster, changes = recover(tmp_path, {"cluster.yaml": anchors + OLD_CLUSTER_FILE}, FOUND_DIRECTORY)
    assert [(host.name, host.address) for host in cluster.hosts] == [("etcd-11", "10.1.0.11")]
    assert cluster.pki.state_dir == tmp_path / "state"
    assert cluster.pki.extra_sans == ("etcd.example.com",)
    assert [store_settings.name for store_settings in cluster.snapshots.stores] == ["recovered", "offsite"]
    assert cluster.snapshots.signing.trusted_keys == (TRUSTED,)
    assert cluster.snapshots.encryption.recipients
    assert changes == ()


def test_new_hosts_are_not_reached_at_the_login_address_of_the_lost_one(tmp_path: Path) -> None:
    files = {"cluster.yaml": OLD_CLUSTER_FILE + b"ssh: {address: 192.0.2.11, user: ops}\n"}
    (host,) = recover(tmp_path, files, FOUND_DIRECTORY)[0].hosts
    assert (host.ssh.address, host.ssh.user) == ("10.1.0.11", "ops")


@pytest.mark.parametrize("is_same_machine", [True, False])
def test_paths_are_kept_only_if_this_machine_has_them(tmp_path: Path, is_same_machine: bool) -> None:
    old = tmp_path / "old"
    (old / "backups").mkdir(parents=True)
    for name in ("key", "known_hosts", "mirror", "signing.key", "backups/prod-a") if is_same_machine else ():
        (old / name).touch()
    content = f"""name: prod-a
ssh: {{user: ops, key: {old}/key, agent: false, known_hosts: {old}/known_hosts, jump: {{address: a, key: {old}/key}}}}
etcd: {{release: {{source: {old}/mirror}}}}
snapshots:
  stores: [{{name: recovered, directory: {old}/backups}}]
  signing: {{private_key: "file:{old}/signing.key"}}
"""
    cluster, changes = recover(tmp_path, {"cluster.yaml": content.encode()}, FOUND_DIRECTORY)
    assert (tmp_path / "cluster.yaml").read_text().count(str(old)) == (6 if is_same_machine else 0)
    assert len(changes) == (0 if is_same_machine else 6)
    assert (cluster.hosts[0].ssh.user, cluster.hosts[0].ssh.agent) == ("ops", not is_same_machine)


@pytest.mark.parametrize(
    ("other_store", "name", "kept_snapshots"),
    [("", "archive", 500), ("{name: b, directory: /lost}", "recovered", 100_000)],
)
def test_a_directory_in_another_place_keeps_its_old_snapshots(
    tmp_path: Path, other_store: str, name: str, kept_snapshots: int
) -> None:
    archive = "{name: archive, directory: /lost/archive, retention: {last: 500}}"
    content = f"name: prod-a\nsnapshots: {{stores: [{archive}, {other_store}]}}"
    cluster, changes = recover(tmp_path, {"cluster.yaml": content.encode()}, FOUND_DIRECTORY)
    assert [(store.name, store.directory) for store in cluster.snapshots.stores] == [(name, Path("/mnt/b"))]
    assert cluster.snapshots.get_store_retention(name).last == kept_snapshots
    assert any("may have newer" in change for change in changes) == bool(other_store)


def test_a_bucket_keeps_its_settings_but_gets_the_credentials_that_have_worked(tmp_path: Path) -> None:
    content = OLD_CLUSTER_FILE.replace(b"bucket: etcd,", b"bucket: etcd, lock: governance, profile: old, ca: /old.crt,")
    server = {"bucket": "etcd", "prefix": "clusters", "endpoint": "https://s3.example.com", "ca": "/new.crt"}
    cluster, changes = recover(tmp_path, {"cluster.yaml": content}, {"name": "recovered", "s3": server})
    (store_settings,) = cluster.snapshots.stores
    assert store_settings.s3
    assert (store_settings.s3.lock, store_settings.s3.ca) == ("governance", Path("/new.crt"))
    assert changes == ("s3.profile of the store offsite is left out: it was not needed",)


def test_the_recovered_client_certificate_keeps_its_server_name(tmp_path: Path) -> None:
    section = b"client_certificate: {ca: /old/ca, cert: /old/cert, key: /old/key, server_name: etcd.example.com}\n"
    files = dict.fromkeys(CLIENT_CERTIFICATE_FILES.values(), b"PEM")
    files["cluster.yaml"] = OLD_CLUSTER_FILE + b"etcd: {existing: /etc/kubernetes/manifests/etcd.yaml}\n" + section
    cluster, _ = recover(tmp_path, files, FOUND_DIRECTORY)
    assert cluster.client_certificate
    assert cluster.client_certificate.key == tmp_path / "client.key"
    assert cluster.client_certificate.server_name == "etcd.example.com"


def test_new_nodes_get_the_data_directory_of_kubeadm(tmp_path: Path) -> None:
    files = make_control_plane_files(etcd={"local": {"dataDir": "/mnt/etcd"}}).to_bundle()
    files["cluster.yaml"] = OLD_CLUSTER_FILE + b"etcd: {existing: /etc/kubernetes/manifests/etcd.yaml}\n"
    cluster, _ = recover(tmp_path, files, FOUND_DIRECTORY)
    assert cluster.hosts[0].paths.data_dir == "/mnt/etcd"


@pytest.mark.parametrize(
    ("config", "destination", "login"),
    [
        ("", "10.1.0.11", {}),
        ("", "root@10.1.0.11:2222", {"user": "root", "port": 2222}),
        ("Host 10.1.*\nUser ops\nIdentityFile ~/plain", "10.1.0.11", {"user": "ops", "key": "~/plain"}),
        ("", "10.1.0.11:22", {"port": 22}),
        (
            "IdentityFile ~/for-the-agent\nHost 10.*\nProxyJump u@a:23,v@b",
            "10.1.0.11",
            {"jump": {"address": "b", "user": "v", "jump": {"address": "a", "user": "u", "port": 23}}},
        ),
        ("IdentityFile ~/for-the-agent", "10.1.0.11", {}),
        ("Host etcd-11\nHostName 10.1.0.11\nUser ops", "10.1.0.11", {"user": "ops"}),
        ("Host etcd-11\nHostName 10.0.0.11\nUser ops", "10.1.0.11", {}),
    ],
)
def test_a_new_host_gets_the_login_that_this_operator_has_configured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config: str, destination: str, login: dict[str, Any]
) -> None:
    for name, passphrase in (("plain", ""), ("for-the-agent", "secret")):
        argv = ["ssh-keygen", "-q", "-t", "ed25519", "-a", "1", "-N", passphrase, "-f", str(tmp_path / name)]
        subprocess.run(argv, check=True)
    (tmp_path / "config").write_text(config)
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {tmp_path}/config "$@"\n')
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    assert read_configured_login("etcd-11", destination) == login


@pytest.fixture
def bundle_command(tmp_path: Path) -> list[str]:
    """The command that recovers into the directory ``new``, without --signer."""
    (tmp_path / "age.key").write_text(IDENTITY)
    (tmp_path / "age.key").chmod(0o600)
    words = ["snapshots", "bundle", "prod-a", str(tmp_path / "new"), "--from", str(tmp_path / "backups")]
    return [*words, "--identity", str(tmp_path / "age.key"), "--host", "etcd-11=10.1.0.11"]


def test_the_command_needs_only_the_store_the_age_key_and_the_signer(
    lost_cluster: Cluster, store: DirectoryStore, tmp_path: Path, bundle_command: list[str]
) -> None:
    add_snapshot_with_bundle(lost_cluster, store)
    words = [*bundle_command, "--signer", TRUSTED]
    result = invoke(words)
    assert result.exit_code == 0, result.output
    new = tmp_path / "new"
    assert (new / "state/ca.key").read_bytes() == (lost_cluster.pki.state_dir / "ca.key").read_bytes()
    assert (new / "cluster.yaml.was").read_bytes() == OLD_CLUSTER_FILE
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in (new, new / "state", new / "state/ca.key")}
    assert modes == {"new": 0o700, "state": 0o700, "ca.key": 0o600}
    assert load_cluster(new / "cluster.yaml").cluster.snapshots.encryption.identity is not None
    second_result = invoke(words)
    assert (second_result.exit_code, "is not empty" in second_result.output) == (2, True)


@pytest.mark.parametrize("signer", [(), ("--signer", TRUSTED)], ids=["no signer", "another signer"])
def test_no_error_offers_the_key_of_whoever_wrote_to_the_store(
    lost_cluster: Cluster, store: DirectoryStore, bundle_command: list[str], signer: tuple[str, ...]
) -> None:
    add_snapshot_with_bundle(lost_cluster, store, key=UNTRUSTED_KEY)
    result = invoke([*bundle_command, *signer])
    assert result.exit_code == 2
    assert "never take a key from the store" in result.output
    assert format_public_key(UNTRUSTED_KEY) not in result.output


@pytest.mark.parametrize("is_given", [False, True])
def test_the_recovered_file_trusts_a_key_of_the_old_one_only_if_the_operator_gives_it(
    lost_cluster: Cluster, store: DirectoryStore, tmp_path: Path, bundle_command: list[str], is_given: bool
) -> None:
    """Someone who has left can delete all backups since then, and leave no trace."""
    other_key = format_public_key(UNTRUSTED_KEY)
    signing = f"  signing: {{trusted_keys: [{TRUSTED}, {other_key}]}}\n"
    (tmp_path / "prod-a.yaml").write_bytes(OLD_CLUSTER_FILE + signing.encode())
    add_snapshot_with_bundle(lost_cluster, store)
    signers = (TRUSTED, other_key) if is_given else (TRUSTED,)
    result = invoke([*bundle_command, *(f"--signer={signer}" for signer in signers)])
    assert load_cluster(tmp_path / "new/cluster.yaml").cluster.snapshots.signing.trusted_keys == signers
    assert ("trusted_keys lacks 1 key of the old file" in result.output) != is_given


def test_one_spoiled_read_of_a_bundle_does_not_refuse_the_recovery(
    lost_cluster: Cluster, store: DirectoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = add_snapshot_with_bundle(lost_cluster, store)
    get, spoiled_reads = store.get, [b"the page of a proxy"]

    def get_spoiled_once(key: str, *limit: int) -> bytes:
        return spoiled_reads.pop() if key.startswith("bundles/") and spoiled_reads else get(key, *limit)

    monkeypatch.setattr(store, "get", get_spoiled_once)
    assert (find_bundle_id(lost_cluster, store), spoiled_reads) == (manifest.id, [])
