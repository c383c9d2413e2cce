"""What ``latest`` means, in all commands.

``latest`` is the newest backup in the only head of the stores' inventory, with the stored changes after it, and without
the copies on hosts. With several heads, the operator has to choose. An outvoted copy is never ``latest``; for other
selectors, see :attr:`~tasks.data.snapshots.catalog.model.CatalogEntry.is_selectable`.

A newer safety snapshot is passed over, unless the head has no backup, or no host has data: it has the data from which
the operator wanted to get away, and an interrupted command must restore the same data when it is run again.
"""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from tasks.base.messages import Message, Options, join_messages
from tasks.base.output.progress import emit
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.inventory import Inventory, explain_candidate
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.snapshots.catalog import (
    Catalog,
    CatalogEntry,
    check_nothing_newer_deleted,
    find_named_snapshot,
    newer_data_errors,
    no_snapshot_error,
)
from tasks.data.snapshots.format.manifest import CORRUPT_ALARM_NOTE
from tasks.data.snapshots.repository import Repository
from tasks.errors import EtcdFlowsError, Refused, UnusableNewerData, join_remedies

_RESTORE_BY_ID_HINT = "restore it by its id if you need its data"
#: Kinds that are restored only by their id, and why.
_RESTORE_BY_ID_ONLY_REASONS = {
    "safety": f"taken before data was replaced or discarded; {_RESTORE_BY_ID_HINT}",
    "imported": f"imported; {_RESTORE_BY_ID_HINT}",
    "salvaged": f"salvaged from a damaged database; {_RESTORE_BY_ID_HINT}",
}


def find_snapshot(
    catalogs: Sequence[Catalog], selector: str, *, damaged: bool = False, now: datetime | None = None
) -> CatalogEntry:
    """Like :func:`~tasks.data.snapshots.catalog.find.find_named_snapshot`, but the selector may be ``latest``, too.

    Raises:
        InputError: No snapshot matches, or more than one.
        Refused: The snapshot is damaged, a newer one was deleted, or it is unclear which is the latest.
    """
    if selector == "latest":
        return find_latest_stored_state(catalogs, now)
    return find_named_snapshot(catalogs, selector, damaged=damaged)


def select_stored_state(repository: Repository, selector: str, option: str = "") -> CatalogEntry:
    """Find the state whose data is to be read, and refuse an older one than a restore would. Warns of what is skipped.

    Args:
        option: The one with which the operator names a snapshot; empty if it is an argument.

    Raises:
        InputError, Refused: See :func:`find_snapshot`; or the stores may have newer data that can't be used.
        StoreError, MultipleErrors: No store can be read.
    """
    repository.check_any_store_readable()
    if (selector == "latest" or selector.startswith("before ")) and repository.unavailable_store_error:
        raise repository.unavailable_store_error
    for name, error in repository.failed.items():
        emit("warning", Message(f"store {name} is unavailable: ", error.message))
    if selector != "latest":
        return find_named_snapshot(repository.catalogs, selector)
    entry = find_latest_stored_state(repository.catalogs, option=option)
    if newer_data := newer_data_errors(repository.catalogs, entry):
        older_state = Options(option, entry.name) if option else f"give {entry.name}"
        remedy = Message(join_remedies(newer_data), "; to use the older state: ", older_state)
        raise Refused("", remedy=remedy).caused_by(*newer_data)
    for skipped, reason in find_skipped_newer_snapshots(repository.catalogs, entry):
        emit("warning", f"skipped: {skipped.id} in {skipped.store}: {reason}")
    return entry


def find_latest_stored_state(
    catalogs: Sequence[Catalog],
    now: datetime | None = None,
    *,
    is_data_lost: bool = False,
    option: str = "",
) -> CatalogEntry:
    """Find ``latest``, with the changes after it from the store that has the newest ones.

    Args:
        is_data_lost: Whether no host has data, so that a safety snapshot is not passed over.
        option: The one with which the operator names a snapshot; empty if it is an argument.

    Raises:
        InputError: There is no valid backup.
        Refused: The operator has to choose, or a newer snapshot was deleted.
    """
    stored = list_stored_copies(catalogs)
    inventory = stored.take_inventory(now or datetime.now(UTC))
    if not inventory.heads and not inventory.outvoted:
        raise no_snapshot_error(catalogs)
    if len(inventory.heads) != 1:
        raise _build_choice_error(inventory, option)
    (head,) = inventory.heads
    newest_backup = stored.entries[select_newest_backup(inventory, head).name]
    check_nothing_newer_deleted(catalogs, newest_backup)
    return stored.entries[head.name] if is_data_lost else newest_backup


def select_newest_backup(inventory: Inventory, head: DataCopy) -> DataCopy:
    """Return the newest scheduled or manual backup that a head contains; the head itself if there is none."""
    return next((copy for copy in inventory.contained_in(head) if copy.kind == "backup"), head)


def _build_choice_error(inventory: Inventory, option: str) -> Refused:
    reason = "each of several has writes that the others lack" if inventory.heads else "there is only outvoted data"
    candidates = [
        Message(Options(option, copy.name) if option else copy.name, f" ({explain_candidate(copy, inventory)})")
        for copy in (*inventory.heads, *inventory.outvoted)
    ]
    return Refused(
        f"it is unclear which snapshot is the latest, since {reason}",
        remedy=Message("choose one: ", join_messages("; or ", candidates)),
    )


class NewestStored(NamedTuple):
    """The most recent head in the stores, and the newest backup in it; both are None if there are problems.

    Args:
        unreadable: The errors about data that may be newer, and can't be used here.
    """

    entry: CatalogEntry | None
    head: DataCopy | None
    problems: tuple[EtcdFlowsError, ...]
    unreadable: tuple[EtcdFlowsError, ...]


def assess_newest_backup(repository: Repository) -> NewestStored:
    """Like ``latest``, but refuse nothing: of several heads, take the most recent. Pure."""
    catalogs, store_errors = repository.catalogs, tuple(repository.failed.values())
    if store_errors and not catalogs:
        return NewestStored(None, None, store_errors, store_errors)
    entry, head = _find_most_recent(catalogs)
    try:
        if entry is None:
            raise no_snapshot_error(catalogs)
        check_nothing_newer_deleted(catalogs, entry)
    except EtcdFlowsError as error:
        problems = (error, *store_errors)
        is_incomplete = bool(store_errors) or any(catalog.state in ("deleted", "missing") for catalog in catalogs)
        return NewestStored(None, None, problems, problems if is_incomplete else ())
    store_error = repository.unavailable_store_error
    unreadable = (*(store_error.causes if store_error else ()), *newer_data_errors(catalogs, entry))
    return NewestStored(entry, head, (), unreadable)


def _find_most_recent(catalogs: Sequence[Catalog]) -> tuple[CatalogEntry | None, DataCopy | None]:
    stored = list_stored_copies(catalogs)
    inventory = stored.take_inventory(datetime.now(UTC))
    head = next(iter(inventory.heads or inventory.outvoted), None)
    return stored.entries[select_newest_backup(inventory, head).name] if head else None, head


def list_unusable_newer_data(catalogs: Sequence[Catalog]) -> list[UnusableNewerData]:
    """Return the signs of data that is newer than the most recent backup which can be used, even if there is none."""
    newest, _ = _find_most_recent(catalogs)
    return newer_data_errors(catalogs, newest)


def find_skipped_newer_snapshots(catalogs: Iterable[Catalog], chosen: CatalogEntry) -> list[tuple[CatalogEntry, str]]:
    """List the snapshots newer than the chosen one that were skipped, each with the reason; newest first."""
    skipped = {}
    for catalog in catalogs:
        for entry in catalog.entries:
            if entry.manifest.started > chosen.as_of and (reason := _skip_reason(entry, chosen)):
                skipped[entry.store, entry.id] = (entry, reason)
    return sorted(skipped.values(), key=lambda pair: pair[0].taken_at, reverse=True)


def _skip_reason(entry: CatalogEntry, chosen: CatalogEntry) -> str:
    """Explain why a newer snapshot does not count as the latest; empty if it could."""
    if entry.invalid_reason:
        return entry.invalid_reason
    if entry.manifest.alarm:
        return f"{CORRUPT_ALARM_NOTE}; {_RESTORE_BY_ID_HINT}"
    if entry.kind in _RESTORE_BY_ID_ONLY_REASONS:
        return _RESTORE_BY_ID_ONLY_REASONS[entry.kind]
    if entry.manifest.revision_max < chosen.manifest.revision_min:
        return (
            f"has a newer time, but an older revision than {chosen.id}: its member had no quorum, or a clock was wrong"
        )
    return ""
