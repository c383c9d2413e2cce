"""Versions of a store and of its objects, so that a release which is too old says so, and does no harm.

A release that writes what earlier ones would misread, or delete too early, first adds ``version/READ-REMOVE-ID.json``.
A store without such an object has version 1, so this release writes none. ``docs/store-format.md`` has the format.

Only one with a trusted signature counts, and it stops a release from reading only in the store that it names: whoever
can only add objects must not be able to prevent a restore, not even with a copy from another store
(design.md#unverified-objects).
"""

import re
from importlib.metadata import version as installed_version
from typing import Any

from tasks.data.snapshots.format.signing import verify_signed_json
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.errors import ManifestError, StoreError, StoreUnavailable
from tasks.machines.parallel import ContextThreadPool

#: The highest version of a store that this release can read, and remove objects from.
STORE_VERSION = 1
UPGRADE_REMEDY = "upgrade etcd-flows on this machine"

_VERSION_KEY_PATTERN = re.compile(r"version/([0-9]{1,9})-([0-9]{1,9})-[^/]+\.json")
#: A store has one for each change of its format, but forged ones must not delay a restore more than manifests can.
_PARALLEL_READS = 16


def check_store_version(store: SnapshotStore, cluster_name: str, trusted: str | None) -> None:
    """Check that this release can read a store; make the store refuse removals if they need a newer one.

    Args:
        trusted: Public keys that may sign, separated by spaces; None if none is known.

    Raises:
        StoreError: It needs a newer release, or does not respond.
    """
    try:
        matches = [match for info in store.list("version/") if (match := _VERSION_KEY_PATTERN.fullmatch(info.key))]
    except StoreUnavailable:
        raise
    except StoreError as error:
        store.removal_error = StoreError(f"the version of store {store.name} is unknown").caused_by(error)
        return
    newer = [match for match in matches if max(int(match[1]), int(match[2])) > STORE_VERSION]
    with ContextThreadPool(_PARALLEL_READS, thread_name_prefix="version") as readers:
        records = list(readers.map(lambda match: _read_signed_record(store, match[0], trusted), newer))
    signed = [
        (match, record) for match, record in zip(newer, records, strict=True) if record.get("cluster") == cluster_name
    ]
    store.removal_error = _build_too_old_error(store, "remove anything from it") if signed else None
    if any(int(match[1]) > STORE_VERSION and record.get("store") == store.name for match, record in signed):
        raise _build_too_old_error(store, "read it")


def _read_signed_record(store: SnapshotStore, key: str, trusted: str | None) -> dict[str, Any]:
    """Empty if no trusted key is known to have signed it."""
    try:
        record: dict[str, Any] = verify_signed_json(key, read_confirmed(store, key), trusted)
    except StoreUnavailable:
        raise
    except ManifestError, StoreError:
        return {}
    return record


def _build_too_old_error(store: SnapshotStore, action: str) -> StoreError:
    return StoreError(
        f"store {store.name} has a newer format: etcd-flows {installed_version('etcd-flows')} is too old to {action}",
        state="nothing is removed there; new backups are still added",
        remedy=UPGRADE_REMEDY,
    )


def check_object_format(subject: str, stored_format: object, known_format: str) -> None:
    """Check the format that an authenticated object names.

    Args:
        stored_format: Such as ``etcd-flows-bundle/1``; None if it names none, which means version 1.

    Raises:
        ManifestError: It is another one.
    """
    if stored_format not in (None, known_format):
        raise ManifestError(
            f"{subject} has the format {str(stored_format)[:40]!r}, which only a newer release can read",
            state="it is not damaged, and was only read",
            remedy=UPGRADE_REMEDY,
        )
