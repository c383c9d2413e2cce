"""The keys of Kubernetes in recovery bundles, and whether they fit a snapshot. For drills, and after a total loss."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.data.kubernetes.encryption import (
    IDENTITY,
    EncryptionConfig,
    StoredValue,
    find_unreadable_values,
    parse_encryption_config,
    sample_stored_values,
)
from tasks.data.snapshots import Repository
from tasks.errors import SnapshotError
from tasks.machines.hosts.control_plane_files import ControlPlaneFiles
from tasks.machines.hosts.node_files import check_node_files_render


class StoredKeys(NamedTuple):
    """The files of a control plane that can read a snapshot.

    Args:
        snapshot_id: The id of the backup whose bundle has them.
        evidence: What was verified, as a sentence.
    """

    files: ControlPlaneFiles
    snapshot_id: str
    evidence: str


def find_stored_keys(repository: Repository, as_of: float, samples: Sequence[StoredValue]) -> StoredKeys | None:
    """Find the stored keys that decrypt these samples of a database.

    The last keys that were stored up to the time of the data are tried, then the first after it: stored changes may be
    encrypted with a key that was added since their snapshot.

    Args:
        as_of: Unix time of the data.

    Returns:
        None if no backup has keys.

    Raises:
        SnapshotError: No bundle can be opened, its keys can't decrypt the data, or no node can be set up from the
            stored files.
        StoreUnavailable: A store does not respond.
    """
    entries = [entry for catalog in repository.catalogs for entry in catalog.entries]
    entries = [entry for entry in entries if entry.manifest.has_kubernetes_keys]
    if not entries:
        return None
    entries.sort(key=lambda entry: entry.as_of)
    earlier = [entry for entry in reversed(entries) if entry.as_of <= as_of]
    later = [entry for entry in entries if entry.as_of > as_of]
    problems, bundle_errors = list[str](), list[SnapshotError]()
    for candidates in filter(None, (earlier, later)):
        try:
            entry, bundle = repository.open_bundle(candidates)
        except SnapshotError as error:
            emit("warning", error.message)
            bundle_errors.append(error)
            continue
        files = ControlPlaneFiles.from_bundle(bundle.files)
        unreadable = find_unreadable_values(_parse_stored_config(files), samples)
        if not unreadable:
            check_node_files_render(files, repository.cluster)
            return StoredKeys(files, entry.id, f"the Kubernetes keys in {entry.id} {describe_samples(samples)}")
        kinds = dict.fromkeys(f"{value.resource} ({value.label})" for value in unreadable)
        problems.append(f"the Kubernetes keys in {entry.id} can't decrypt {', '.join(kinds)}")
    if not problems:
        raise SnapshotError("the keys of Kubernetes can't be read", state="nothing was changed").caused_by(
            *bundle_errors
        )
    raise SnapshotError(
        problems[0],
        state="nothing was changed; a control plane that is restored from this backup would not work",
        remedy="make sure that the EncryptionConfiguration on all nodes has all keys that are in use, and take a new "
        "backup; if the nodes are lost, restore another snapshot",
    )


def expects_stored_keys(repository: Repository) -> bool:
    """Whether a drill verifies the keys: if the cluster file asks for them; by default, if a backup has some."""
    cluster = repository.cluster
    if cluster.snapshots.kubernetes_keys is not None:
        return cluster.snapshots.kubernetes_keys
    is_stored = any(entry.manifest.has_kubernetes_keys for catalog in repository.catalogs for entry in catalog.entries)
    return is_stored and cluster.snapshots.encryption.enabled and any(host.is_kubeadm_node for host in cluster.hosts)


def verify_stored_keys(repository: Repository, as_of: float, database: Path) -> str:
    """Find the keys for a drill, as :func:`find_stored_keys` does, and return what was verified.

    There have to be keys.
    """
    keys = find_stored_keys(repository, as_of, sample_stored_values(database))
    if keys is None:
        raise SnapshotError(
            "snapshots.kubernetes_keys is set, but no backup has the keys of Kubernetes",
            state="the snapshot itself is valid",
            remedy=Message("take a new backup: ", Command("snapshot-backup", cluster=repository.cluster)),
        )
    return keys.evidence


def _parse_stored_config(files: ControlPlaneFiles) -> EncryptionConfig | None:
    """Parse the stored encryption configuration; None if it is missing or invalid, and so has no usable keys."""
    path = files.encryption_config_path
    try:
        return parse_encryption_config(files.files[path], path)
    except KeyError, ValueError:
        return None


def describe_samples(samples: Sequence[StoredValue]) -> str:
    """Say what it shows that keys can read these samples; the result follows the words "the keys". Pure."""
    encrypted = [value for value in samples if value.label != IDENTITY]
    kms_labels = dict.fromkeys(value.label for value in encrypted if value.label.startswith("kms"))
    kinds = dict.fromkeys(f"{value.resource} ({value.label})" for value in encrypted if value.label not in kms_labels)
    parts = [f"decrypt {', '.join(kinds)}"] if kinds else []
    if kms_labels:
        parts.append(f"name the provider {', '.join(kms_labels)}, whose own keys are neither stored nor verified")
    return ", and ".join(parts) or "can be read; no value is encrypted at rest"
