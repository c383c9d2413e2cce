"""The recovery bundle: an encrypted file next to a snapshot, for the loss of all hosts and this machine.

It is a tar archive in the format of age, so that ``age -d -i KEY bundles/ID.age | tar xv`` opens it anywhere:

* ``README.txt``: how to use the bundle, and what it does not contain.
* ``cluster.yaml``: the cluster file as it was read. It contains references to secrets, not the secrets. An outdated
  file is ``cluster.outdated.yaml`` instead, so that nobody takes it for the current one.
* ``ca.crt`` and, if the state directory has it, ``ca.key``: unchanged, so with ``pki.passphrase`` the key is encrypted
  twice. It leaves the state directory only inside age; without encryption there is no bundle.
* With ``snapshots.kubernetes_keys``: ``kubernetes/``, see :mod:`tasks.machines.hosts.control_plane_files`; and the
  client certificate, since its files are lost with this machine.
* ``bundle.json``: see :attr:`RecoveryBundle.facts`.

The snapshot's signed manifest has the SHA-256 of the bundle: anyone who can write to a store can also encrypt for a
public key, or put an older bundle there.

The key that signs is not included: permission to read backups must not include permission to create them.

A recovery needs the store, the decryption key and the public key that verifies signatures. It creates a directory with
the CA and a cluster file in which only the new hosts are missing. The cluster keeps its name, its CA and, from the
snapshot's manifest, its UUID: clients that trusted it still do.
"""

import hashlib
import io
import json
import tarfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlsplit

from pydantic_core import from_json

from tasks.base.config.cluster import Cluster, find_secret_references
from tasks.base.local import state_dir
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.base.output.units import plural
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.data.snapshots.format.codec import SnapshotCodec, compress_and_encrypt, decrypt_and_decompress
from tasks.data.snapshots.format.versions import check_object_format
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.errors import (
    EtcdFlowsError,
    ManifestError,
    Refused,
    SnapshotError,
    StoreError,
    StoreMissing,
    StoreUnavailable,
)
from tasks.machines.hosts.control_plane_files import ControlPlaneFiles

_BUNDLE_FORMAT = "etcd-flows-bundle/1"
BUNDLE_FACTS_FILE = "bundle.json"
BUNDLE_README_FILE = "README.txt"
OUTDATED_CLUSTER_FILE = "cluster.outdated.yaml"
#: Names of the files of ``client_certificate``, by their keys.
CLIENT_CERTIFICATE_FILES = {"ca": "client-ca.crt", "cert": "client.crt", "key": "client.key"}
#: Maximum bytes of a bundle. A cluster file has at most 1 MiB, the files of Kubernetes 5 MiB.
MAX_BUNDLE_BYTES = 8 << 20


@dataclass(frozen=True)
class RecoveryBundle:
    """An opened bundle."""

    # `cluster`, `cluster_uuid`, `snapshot`, `etcd_version`, `etcd_source`, `etcd_sha256`, `made` (UTC),
    # `tool_version`, `signer`, `secrets` (references to secrets, which are not included)
    facts: dict[str, Any]
    files: dict[str, bytes] = field(repr=False)  # by name; never printed, since they may include the CA's key

    @property
    def has_kubernetes_keys(self) -> bool:
        """Whether it has the files of a control plane."""
        return any(name.startswith("kubernetes/") for name in self.files)

    @property
    def client_certificate(self) -> dict[str, str]:
        """The names of its files for ``client_certificate``, by their keys; empty if it has none."""
        return CLIENT_CERTIFICATE_FILES if CLIENT_CERTIFICATE_FILES["key"] in self.files else {}


def recovery_bundle_key(snapshot_id: str) -> str:
    """Return the key of a snapshot's bundle: ``bundles/ID.age``."""
    return f"bundles/{snapshot_id}.age"


def make_recovery_bundle(
    cluster: Cluster,
    encryption_keys: EncryptionKeys | None,
    *,
    signer: str,
    cluster_uuid: str,
    snapshot_id: str,
    etcd_version: str,
    tool_version: str,
    now: datetime,
    control_plane: ControlPlaneFiles | None = None,
    is_file_outdated: bool = False,
) -> bytes:
    """Create the encrypted bundle of a snapshot.

    Args:
        signer: Public key that verifies manifests.
        etcd_version: The version that the members run; it may differ from the cluster file's.

    Raises:
        Refused: Encryption is off.
        SnapshotError: The cluster file can no longer be read.
        PkiError: The CA's files can't be read.
    """
    if encryption_keys is None:
        raise Refused(
            "a bundle contains the CA, so it is created only if snapshots are encrypted",
            state="the snapshot itself is not affected",
            remedy="set snapshots.encryption.recipients, or back up the cluster file and CA in another way",
        )
    facts = {
        "cluster": cluster.name,
        "cluster_uuid": cluster_uuid,
        "snapshot": snapshot_id,
        "etcd_version": etcd_version,
        "etcd_source": _describe_release_source(cluster.release.source),
        "etcd_sha256": (cluster.release.pins or {}).get(etcd_version, ""),
        "made": now.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "tool_version": tool_version,
        "signer": signer,
        "secrets": sorted({str(reference) for _, reference in find_secret_references(cluster)}),
    }
    files = _collect_files(cluster)
    if control_plane:
        files |= control_plane.to_bundle()
        steps = _recovery_steps_for_control_plane(snapshot_id)
    elif cluster.is_externally_managed:
        steps = _recovery_steps_for_external_cluster(snapshot_id)
    else:
        steps = _recovery_steps(snapshot_id, "ca.key" in files)
    if is_file_outdated and "cluster.yaml" in files:
        files[OUTDATED_CLUSTER_FILE] = files.pop("cluster.yaml")
        steps += "\n\nThis backup was taken with an outdated cluster file. Take cluster.yaml from an earlier bundle."
    files[BUNDLE_README_FILE] = _render_readme(facts, steps, has_kubernetes_keys=bool(control_plane)).encode()
    files[BUNDLE_FACTS_FILE] = f"{json.dumps({'format': _BUNDLE_FORMAT, **facts}, indent=2)}\n".encode()
    return compress_and_encrypt(_pack_tar(files, now), SnapshotCodec("none", encryption_keys))


def open_recovery_bundle(data: bytes, sha256: str, keys: DecryptionKeys | None) -> RecoveryBundle:
    """Verify and decrypt a bundle.

    Args:
        sha256: The bundle's SHA-256 in the snapshot's manifest, in hex.

    Raises:
        DecryptionError: The key is wrong.
        ManifestError: It is not the bundle of that snapshot, or has a newer format.
    """
    check_bundle_checksum(data, sha256)
    with tarfile.open(fileobj=io.BytesIO(decrypt_and_decompress(data, "none", "age", keys)), mode="r:") as archive:
        files = {entry.name: opened.read() for entry in archive if (opened := archive.extractfile(entry))}
    facts = from_json(files.pop(BUNDLE_FACTS_FILE))
    check_object_format("the recovery bundle", facts.pop("format", None), _BUNDLE_FORMAT)
    return RecoveryBundle(facts, files)


def check_bundle_checksum(data: bytes, sha256: str) -> None:
    """Check that a bundle is the one in the snapshot's manifest.

    Raises:
        ManifestError: It is not.
    """
    if hashlib.sha256(data).hexdigest() != sha256:
        raise ManifestError(
            "the recovery bundle was exchanged or modified: its checksum differs from the signed manifest",
            state="it was not opened",
            remedy="use the same snapshot in another store, or another snapshot",
        )


def _collect_files(cluster: Cluster) -> dict[str, bytes]:
    files: dict[str, bytes] = {}
    if cluster.source is not None:
        try:
            files["cluster.yaml"] = cluster.source.read_bytes()
        except OSError as error:
            raise SnapshotError(
                f"the cluster file {cluster.source} can no longer be read ({error.strerror}), so there is no bundle",
                state="the snapshot itself is not affected",
                remedy="restore the file; the next backup creates a bundle",
            ) from error
    if cluster.pki.state_dir.exists():
        for name, private in (("ca.crt", False), ("ca.key", True)):
            content = state_dir.read_local_file(cluster.pki.state_dir / name, private=private)
            if content is not None:
                files[name] = content
    is_for_kubeadm = cluster.snapshots.may_store_kubernetes_keys and any(host.is_kubeadm_node for host in cluster.hosts)
    if is_for_kubeadm and (certificate := cluster.client_certificate) and certificate.key:
        with suppress(OSError):  # backups work without it, over SSH
            files |= {name: getattr(certificate, key).read_bytes() for key, name in CLIENT_CERTIFICATE_FILES.items()}
    return files


def _pack_tar(files: dict[str, bytes], now: datetime) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for name in sorted(files):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode, entry.mtime = len(files[name]), 0o600, int(now.timestamp())
            archive.addfile(entry, io.BytesIO(files[name]))
    return buffer.getvalue()


def _describe_release_source(source: str) -> str:
    """The release's source, for messages; a mirror's URL without user name and password."""
    if source == "official":
        return "https://github.com/etcd-io/etcd/releases"
    parts = urlsplit(source)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl() if parts.scheme else source


def _recovery_steps(snapshot_id: str, has_ca_key: bool) -> str:
    ca_step = (
        "Put ca.crt and ca.key (0600) into the directory of pki.state_dir (0700)."
        if has_ca_key
        else "Put ca.crt, if it is here, into the directory of pki.state_dir (0700). The CA's key was not on the\n"
        "    machine that made this. If the key is lost, leave ca.crt out: a new CA is made, and all clients need new\n"
        "    certificates."
    )
    restore = Command("bootstrap-cluster", "--from-snapshot", snapshot_id, cluster="cluster.yaml")
    return f"""\
 1. Install etcd-flows on a machine that can reach the new hosts and the store.
 2. Put cluster.yaml there; set the hosts' new addresses in it, if they changed.
 3. {ca_step}
 4. Restore this snapshot, or `latest`: {restore!s}"""


def _recovery_steps_for_external_cluster(snapshot_id: str) -> str:
    """Return the steps for a cluster that another tool manages."""
    fetch = Command("snapshots fetch", snapshot_id, "snapshot.db", cluster="cluster.yaml")
    return f"""\
 1. Install etcd-flows on a machine that can reach the store, and put cluster.yaml there.
 2. Download this snapshot, or `latest`: {fetch!s}
 3. Restore that file with the tool that manages the cluster, or with `etcdutl snapshot restore` on each member."""


def _recovery_steps_for_control_plane(snapshot_id: str) -> str:
    restore = Command("bootstrap-cluster", "--from-snapshot", snapshot_id, cluster="cluster.yaml")
    return f"""\
 1. Install a container runtime, kubeadm, kubelet and kubectl on new machines. Do not run kubeadm.
 2. Install etcd-flows on a machine that can reach them and the store.
 3. Put cluster.yaml there; set the new hosts in it, and the paths of the client certificate in this bundle.
 4. Restore the control plane with this snapshot, or `latest`: {restore!s}

That command reads the CAs and keys of Kubernetes from the store. For a recovery by hand, they are in the directory
kubernetes of the bundle: age -d -i KEY {recovery_bundle_key(snapshot_id)} | tar xv"""


_MISSING_KUBERNETES_KEYS = """\
 - Kubernetes: the EncryptionConfiguration of the kube-apiservers with its keys, or access to their KMS. Without it
   the Secrets in this etcd can't be read by anyone. Also the cluster's own CA and service account keys
   (/etc/kubernetes/pki)."""
_MISSING_KUBERNETES_PARTS = " - Kubernetes: a KMS and its plugin, other static pods, and the load balancer of the API."


def _render_readme(facts: dict[str, Any], steps: str, *, has_kubernetes_keys: bool) -> str:
    secrets = "\n".join(f"    {reference}" for reference in facts["secrets"]) or "    (none)"
    pinned = f", SHA-256 {facts['etcd_sha256']}" if facts["etcd_sha256"] else ""
    return f"""\
Recovery bundle of the etcd cluster {facts["cluster"]!r} (without its data), as of {facts["made"]}.
Made by etcd-flows {facts["tool_version"]} together with snapshot {facts["snapshot"]}.

To restore the cluster when all of its hosts are lost:

{steps}

etcd is {facts["etcd_version"]} from {facts["etcd_source"]}{pinned}.
The cluster's UUID is {facts["cluster_uuid"] or "not known"}.
Anyone who can write to the store can create a file like this; `snapshots bundle` verifies that it is yours.

What is NOT in this bundle and must come from elsewhere:

 - The secrets that the cluster file refers to:
{secrets}
 - The key that signs manifests. It is not needed: the next backup makes a new key. Make sure that
   snapshots.signing.trusted_keys has the public keys of your machines, and none that you have removed since.
{_MISSING_KUBERNETES_PARTS if has_kubernetes_keys else _MISSING_KUBERNETES_KEYS}
 - The hosts' operating systems, and the SSH keys to log in to them.
"""


# --- recover ----------------------------------------------------------------------------------------------------------


def read_intact_bundle(entry: CatalogEntry, store: SnapshotStore) -> bytes:
    """Read a snapshot's bundle, still encrypted, and compare it with the signed manifest.

    Raises:
        ManifestError: It is missing, or differs from the manifest.
        StoreError: It can't be read.
    """
    key, sha256 = recovery_bundle_key(entry.id), entry.manifest.bundle_sha256
    try:
        data = read_confirmed(store, key, MAX_BUNDLE_BYTES, lambda data: hashlib.sha256(data).hexdigest() == sha256)
    except StoreMissing:
        raise ManifestError("the recovery bundle is missing", remedy="use another store, or another snapshot") from None
    check_bundle_checksum(data, sha256)
    return data


def open_intact_bundle(
    stores: Mapping[str, SnapshotStore], keys: DecryptionKeys | None, entries: Sequence[CatalogEntry]
) -> tuple[CatalogEntry, RecoveryBundle]:
    """Open the first of these snapshots' bundles that can be opened, and warn of those before it.

    Args:
        entries: At least one snapshot. The caller has made sure that each of their bundles will do.

    Raises:
        SnapshotError: None can be opened.
        StoreUnavailable: None can be opened, and the store of the first does not respond.
    """
    errors, unavailable_stores = list[EtcdFlowsError](), set[str]()
    for index, entry in enumerate(entries):
        if entry.store in unavailable_stores:
            continue
        try:
            data = read_intact_bundle(entry, stores[entry.store])
            bundle = open_recovery_bundle(data, entry.manifest.bundle_sha256, keys)
        except (SnapshotError, StoreError) as error:
            errors.append(error)
            if isinstance(error, StoreUnavailable):
                unavailable_stores.add(entry.store)
            continue
        if errors:
            skipped = Message(_describe_unusable_bundles(entries[:index]), ": ", errors[0].message)
            emit("warning", Message(skipped, f"; that of {entry.id} in {entry.store} is used instead"))
        return entry, bundle
    if isinstance(errors[0], StoreUnavailable):
        raise errors[0]
    raise SnapshotError(_describe_unusable_bundles(entries)).caused_by(errors[0])


def _describe_unusable_bundles(entries: Sequence[CatalogEntry]) -> str:
    first, *others = entries
    other_count = f" (and {plural(len(others), 'other')})" if others else ""
    return f"the bundle of {first.id} in {first.store}{other_count} can't be used"
