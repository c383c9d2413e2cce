"""Finding the recovery bundle from which the cluster file and the CA are recovered.

An older bundle may have a cluster file and a CA that still give access to someone who has left. So it is opened only
if the operator names its snapshot. Whether the data of a snapshot is intact, or is the right one to restore, does not
matter here: its signed manifest identifies the bundle, and the most recent cluster file and CA fit all data.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

from tasks.base.config.backup_age import is_future_dated
from tasks.base.messages import Message, Options, offer
from tasks.base.output.progress import emit
from tasks.data.snapshots.bundle.recovery_bundle import (
    OUTDATED_CLUSTER_FILE,
    RecoveryBundle,
    open_recovery_bundle,
    read_intact_bundle,
)
from tasks.data.snapshots.catalog import (
    CatalogEntry,
    find_named_snapshot,
    newer_bundle_errors,
    no_snapshot_error,
)
from tasks.data.snapshots.repository import Repository
from tasks.errors import EtcdFlowsError, InputError, ManifestError, Refused, StoreError

_OLDER_FILES_STATE = (
    "nothing was written. An older bundle may have an outdated CA, and a cluster file that encrypts backups for "
    "someone who has left"
)
_UNTRUSTED_BUNDLE_REMEDY = (
    "a cluster file and a CA need the signer's whole public key from your own records, in "
    "snapshots.signing.trusted_keys or as --signer; never take a key from the store. Without it, write the cluster "
    "file yourself: a restore then says how to use only the data"
)


def find_recovery_bundle(repository: Repository, selector: str) -> tuple[CatalogEntry, RecoveryBundle]:
    """Open the bundle of the selected snapshot, from the first store that has an intact copy of it.

    Args:
        selector: ``latest``, or see :func:`tasks.data.snapshots.catalog.find.find_named_snapshot`.

    Returns:
        The snapshot that the bundle belongs to, and the bundle.

    Raises:
        InputError: There is no such snapshot, or neither it nor an older one has a bundle.
        Refused: Its bundle is missing or damaged; or, for ``latest``, there may be a newer one.
        DecryptionError: The key is wrong.
    """
    entries = [entry for catalog in repository.catalogs for entry in catalog.entries]
    entries.sort(key=lambda entry: entry.taken_at, reverse=True)
    if not entries and any(catalog.ignored for catalog in repository.catalogs):
        error = no_snapshot_error(repository.catalogs)
        error.remedy = _UNTRUSTED_BUNDLE_REMEDY
        raise error
    if selector == "latest":
        selected = _select_newest_backup(repository, entries)
    else:
        selected = find_named_snapshot(repository.catalogs, selector, damaged=True)
    copy, bundle = _open_bundle(repository, selected, entries)
    if "cluster.yaml" in bundle.files or OUTDATED_CLUSTER_FILE not in bundle.files:
        return copy, bundle
    # Its CA and its keys of Kubernetes are still the newest ones.
    files, outdated = dict(bundle.files), f"{selected.id} was taken with an outdated cluster file"
    earlier = [entry for entry in entries if entry.taken_at <= selected.taken_at and entry.manifest.has_bundle]
    current = next((entry for entry in earlier if not entry.manifest.has_outdated_file), None)
    # A file with a further recipient may be the one that encrypts for someone who has left.
    if current and selector == "latest" and set(current.manifest.recipients) <= set(selected.manifest.recipients):
        try:
            files["cluster.yaml"] = _open_bundle(repository, current, entries)[1].files.get("cluster.yaml", b"")
            emit("warning", f"{outdated}, so the cluster file is that of {current.id}")
        except EtcdFlowsError as error:  # as after the age key was replaced
            emit("warning", Message(f"the cluster file of {current.id} can't be read: ", error.message))
    if "cluster.yaml" not in files:
        emit("warning", f"{outdated}: review it before you use it")
        files["cluster.yaml"] = files.pop(OUTDATED_CLUSTER_FILE)
    return copy, replace(bundle, files=files)


def _open_bundle(
    repository: Repository, selected: CatalogEntry, entries: Sequence[CatalogEntry]
) -> tuple[CatalogEntry, RecoveryBundle]:
    errors = list[EtcdFlowsError]()
    for copy in (entry for entry in entries if entry.id == selected.id and entry.manifest.has_bundle):
        try:
            data = read_intact_bundle(copy, repository.stores[copy.store])
            return copy, open_recovery_bundle(data, copy.manifest.bundle_sha256, repository.decryption_keys)
        except (StoreError, ManifestError) as error:
            errors.append(error)
    raise _build_unusable_bundle_error(selected, entries, errors)


def _select_newest_backup(repository: Repository, entries: Sequence[CatalogEntry]) -> CatalogEntry:
    """Return the newest backup among the entries, which start with the newest; refuse if there may be a newer one."""
    now = datetime.now(UTC)
    # If all are dated in the future, it is this machine's clock that is wrong.
    dated_entries = [entry for entry in entries if not is_future_dated(entry.taken_at, now)] or entries
    captures = [entry for entry in dated_entries if not entry.manifest.is_imported]
    if not captures:
        raise no_snapshot_error(repository.catalogs)
    # The bundle of a safety snapshot lacks the files of Kubernetes.
    newest = next((entry for entry in captures if entry.kind != "safety"), captures[0])
    _check_nothing_newer(repository, newest)
    if captures[0].id != newest.id:
        choice = offer("; for its cluster file, use ", Options("--snapshot", captures[0].id))
        emit("warning", Message(f"a safety snapshot is newer than {newest.id}", choice))
    return newest


def _check_nothing_newer(repository: Repository, newest: CatalogEntry) -> None:
    """Refuse if a store can't be read, or has any trace of a newer snapshot that no store has a usable manifest of."""
    choice = offer("; to recover the older files: ", Options("--snapshot", newest.id))
    if repository.failed:
        title = f"store {', '.join(repository.failed)} is unavailable, and may have a newer bundle than {newest.id}"
        remedy = Message("make the store available", choice)
        raise Refused(title, state=_OLDER_FILES_STATE, remedy=remedy).caused_by(*repository.failed.values())
    if errors := newer_bundle_errors(repository.catalogs, newest):
        remedy = Message(
            "try another store. If another machine of yours took it, trust that machine's key, too",
            offer(" (with ", Options("--from"), ": a second ", Options("--signer"), ")"),
            choice,
        )
        raise Refused(errors[0].message, state=_OLDER_FILES_STATE, remedy=remedy)
    for catalog in repository.catalogs:
        if problem := catalog.version_listing_error:
            emit("warning", Message(f"it is unknown whether newer bundles were deleted in {catalog.store}: ", problem))


def _build_unusable_bundle_error(
    selected: CatalogEntry, entries: Sequence[CatalogEntry], errors: Sequence[EtcdFlowsError]
) -> EtcdFlowsError:
    older_entries = (entry for entry in entries if entry.taken_at < selected.taken_at)
    older = next((entry for entry in older_entries if entry.bundle and entry.manifest.has_bundle), None)
    problem = f"{selected.id} has no {'usable ' if errors else ''}recovery bundle"
    if older is None:
        return InputError(
            f"{problem}, and no older snapshot has one",
            remedy="only encrypted backups have bundles; take the cluster file and CA from your other backups, then "
            "create the cluster from the snapshot",
        ).caused_by(*errors)
    remedy = Message("try another store", offer("; to recover the older files: ", Options("--snapshot", older.id)))
    return Refused(problem, state=_OLDER_FILES_STATE, remedy=remedy).caused_by(*errors)
