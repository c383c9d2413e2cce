"""Whether retention may delete a snapshot. Pure.

Backups and prune-snapshots delete only what :func:`assess_snapshots` and ``decide_retention`` allow. They allow it if
both of these are true; ``max_age`` and ``--remove`` override only the second:

1. **The inventory does not need it.** It needs:

   * each snapshot that was seen to differ from the cluster, also an outvoted one, until the operator has decided;
   * each head, since no other snapshot contains it, not even presumably;
   * the evidence: a backup without which other snapshots would count, since it shows a lower revision, a restore or a
     confirmation.

   That is so for the store alone, which may be the only one that survives, and for all stores together.
2. **No rule keeps it**: see :mod:`.retention_rules`, which also lists those that nothing overrides, such as pins.

Stored changes expire by their age, but not while the operator has to decide between copies: they may be a head.

If the result is most of a store, nothing is deleted until the operator has accepted that: see :mod:`.mass_removal`.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import pairwise

from tasks.base.config.snapshots import RetentionSettings
from tasks.base.copy_id import CopyId, parse_snapshot_id_time
from tasks.data.copies.change_retention import find_possible_base_snapshot_ids
from tasks.data.copies.containment import Purpose, contains
from tasks.data.copies.inventory import Inventory
from tasks.data.copies.retention_rules import RetentionCandidate, decide_retention
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.copies.witnesses import find_uncompared_ids, find_witnessed_ids
from tasks.data.snapshots.catalog import Catalog, IgnoredManifest
from tasks.data.snapshots.verify.drills import DrillRecord


def assess_snapshots(
    catalog: Catalog,
    other_catalogs: Sequence[Catalog],
    settings: RetentionSettings,
    now: datetime,
    named: Collection[str] = (),
    restore_source_ids: Collection[str] = (),
) -> list[RetentionCandidate]:
    """Return the snapshots of a store, with what the inventory says of each, for ``decide_retention``.

    Args:
        other_catalogs: The catalogs of the other stores that could be read.
        named: Ids that the operator wants to remove.
        restore_source_ids: Ids that unfinished restores start from.
    """
    views = _list_views(catalog, other_catalogs)
    stored_views = [list_stored_copies(catalogs) for catalogs in views]
    inventories = [stored.take_inventory(now) for stored in stored_views]
    reasons = dict[str, str]()
    for inventory in inventories:
        reasons |= _find_undecided_differences(inventory)
    last_ids = set(_find_ends_of_histories(catalog, inventories[-1]))
    uncompared_ids = set(find_uncompared_ids(inventories[-1], stored_views[-1], now))
    candidates = [
        replace(
            candidate,
            ends_history=candidate.id in last_ids,
            is_uncompared=candidate.id in uncompared_ids,
            is_restore_source=candidate.id in restore_source_ids,
            inventory_reason=reasons.get(candidate.id, ""),
        )
        for candidate in list_retention_candidates(catalog)
    ]
    oldest_first = decide_retention(candidates, settings, now, named).ids_to_remove[::-1]
    needed_ids = _find_heads_and_evidence(views, oldest_first, now)
    return [
        replace(candidate, inventory_reason="needed to keep, or to find, the newest data")
        if candidate.id in needed_ids
        else candidate
        for candidate in candidates
    ]


def may_expire_changes(catalog: Catalog, other_catalogs: Sequence[Catalog], now: datetime) -> bool:
    """Whether old changes may be removed from a store: not while those of an abandoned history may be a head."""
    for catalogs in _list_views(catalog, other_catalogs):
        inventory = list_stored_copies(catalogs).take_inventory(now)
        if len(inventory.heads) > 1 or any(head.difference for head in inventory.heads):
            return False
    return True


def list_retention_candidates(catalog: Catalog) -> list[RetentionCandidate]:
    """Return the snapshots of a store, also those whose manifests are ignored, without comparing them."""
    base_ids = find_possible_base_snapshot_ids(catalog)
    last_drill = next(iter(DrillRecord.list_in([catalog])), None)
    candidates = [
        RetentionCandidate(
            entry.id,
            entry.taken_at,
            entry.kind,
            entry.verified,
            entry.invalid_reason,
            entry.pinned,
            has_reason=bool(entry.manifest.reason),
            is_base_snapshot=entry.id in base_ids,
            last_drill_at=last_drill.ended_at if last_drill and entry.id == last_drill.snapshot_id else None,
        )
        for entry in catalog.entries
    ]
    return candidates + [_describe_ignored_manifest(catalog, ignored) for ignored in catalog.ignored if ignored.id]


def _describe_ignored_manifest(catalog: Catalog, ignored: IgnoredManifest) -> RetentionCandidate:
    """A snapshot whose manifest is ignored can only be removed by its id. Any pin counts: its unpin was not read."""
    return RetentionCandidate(
        ignored.id,
        parse_snapshot_id_time(ignored.id),
        "manual",
        invalid_reason="its manifest can't be used",
        pinned=bool(catalog.list_pin_keys(ignored.id)),
    )


def _list_views(catalog: Catalog, other_catalogs: Sequence[Catalog]) -> list[list[Catalog]]:
    """The store alone; and then all stores, if there are others."""
    return [[catalog], [catalog, *other_catalogs]] if other_catalogs else [[catalog]]


def _find_undecided_differences(inventory: Inventory) -> dict[str, str]:
    """Why the snapshots that differ from the cluster are kept, by id."""
    return {
        copy.name.snapshot_id: f"kept until you have decided which data is right: {copy.difference.explanation}"
        for copy in inventory.undecided
        if copy.difference
    }


def _find_ends_of_histories(catalog: Catalog, inventory: Inventory) -> Iterator[str]:
    """Yield the id of each backup that the next one does not contain."""
    backups = [inventory.find(entry.id) for entry in catalog.entries if entry.is_regular_backup]
    for later, earlier in pairwise(filter(None, backups)):
        if not contains(later, earlier, Purpose.PASS_OVER):
            yield earlier.name


def _find_heads_and_evidence(
    views: Sequence[Sequence[Catalog]], removable_ids: Sequence[str], now: datetime
) -> set[str]:
    """Return those of the snapshots without which an inventory would have other heads, differences or witnesses.

    The witnesses of backups that a confirmation has given up are revoked, so those backups must not count again.

    Args:
        removable_ids: The snapshots' ids, in the order in which they are given up.
    """

    def list_what_counts(without_ids: Collection[str]) -> tuple[list[tuple[set[CopyId], set[str]]], set[str]]:
        results, witnessed_ids = [], set[str]()
        for catalogs in views:
            remaining = [replace(catalog, objects={}).without_snapshots(without_ids) for catalog in catalogs]
            stored = list_stored_copies(remaining)
            inventory = stored.take_inventory(now)
            results.append(({head.name for head in inventory.heads}, set(_find_undecided_differences(inventory))))
            witnessed_ids |= find_witnessed_ids(inventory, stored)
        return results, witnessed_ids

    if not removable_ids:
        return set()
    expected, known_witnessed_ids = list_what_counts(())
    removed_ids, groups = set[str](), [removable_ids]
    while groups:  # usually, all can go at once; otherwise the group is halved until the needed ones are found
        group = groups.pop()
        results, witnessed_ids = list_what_counts({*removed_ids, *group})
        if results == expected and witnessed_ids <= known_witnessed_ids:
            removed_ids.update(group)
        elif len(group) > 1:
            groups += [group[len(group) // 2 :], group[: len(group) // 2]]
    return set(removable_ids) - removed_ids
