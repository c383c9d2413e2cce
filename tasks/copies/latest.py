"""What ``latest`` means. Pure.

``latest`` is the newest backup in the only head of the stores' inventory, without the copies on hosts. With several
heads, the operator has to choose. An outvoted copy is never ``latest``; for other selectors, see
:attr:`~tasks.snapshots.catalog.model.CatalogEntry.is_selectable`.

A newer safety snapshot is passed over, unless the head has no backup, or no host has data: it has the data from which
the operator wanted to get away, and an interrupted command must restore the same data when it is run again.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from tasks.copies.data_copy import DataCopy
from tasks.copies.inventory import Inventory, explain_candidate
from tasks.copies.stored_copies import list_stored_copies
from tasks.errors import Refused
from tasks.messages import Message, Options, join_messages
from tasks.snapshots.catalog.find import check_nothing_newer_deleted, find_named_snapshot, no_snapshot_error
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.newer_data import UnusableNewerData, newer_data_errors


def find_snapshot(
    catalogs: Sequence[Catalog], selector: str, *, damaged: bool = False, now: datetime | None = None
) -> CatalogEntry:
    """Like :func:`~tasks.snapshots.catalog.find.find_named_snapshot`, but the selector may be ``latest``, too.

    Raises:
        InputError: No snapshot matches, or more than one.
        Refused: The snapshot is damaged, a newer one was deleted, or it is unclear which is the latest.
    """
    if selector == "latest":
        return find_latest_stored_state(catalogs, now, with_changes=False)
    return find_named_snapshot(catalogs, selector, damaged=damaged)


def find_stored_state(catalogs: Sequence[Catalog], selector: str, now: datetime | None = None) -> CatalogEntry:
    """Like :func:`find_snapshot`, but ``latest`` includes all later changes."""
    if selector == "latest":
        return find_latest_stored_state(catalogs, now)
    return find_named_snapshot(catalogs, selector)


def find_latest_stored_state(
    catalogs: Sequence[Catalog],
    now: datetime | None = None,
    *,
    with_changes: bool = True,
    is_data_lost: bool = False,
    option: str = "",
) -> CatalogEntry:
    """Find ``latest``.

    Args:
        with_changes: Whether to include the changes after it, from the store that has the newest ones.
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
    newest_backup = stored.entries[select_newest_backup(inventory, head, with_changes=with_changes).name]
    check_nothing_newer_deleted(catalogs, newest_backup)
    return stored.entries[head.name] if is_data_lost else newest_backup


def select_newest_backup(inventory: Inventory, head: DataCopy, *, with_changes: bool = True) -> DataCopy:
    """Return the newest scheduled or manual backup that a head contains; the head itself if there is none."""
    backups = [copy for copy in inventory.contained_in(head) if copy.kind == "backup"]
    return next((copy for copy in backups if with_changes or not copy.is_replayed), head)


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


def list_unusable_newer_data(catalogs: Sequence[Catalog]) -> list[UnusableNewerData]:
    """Return the signs of data that is newer than the most recent backup which can be used, even if there is none."""
    stored = list_stored_copies(catalogs)
    inventory = stored.take_inventory(datetime.now(UTC))
    heads = inventory.heads or inventory.outvoted
    newest = stored.entries[select_newest_backup(inventory, heads[0]).name] if heads else None
    return newer_data_errors(catalogs, newest)
