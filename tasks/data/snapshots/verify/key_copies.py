"""Whether the key of the backups would survive the machine that takes them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.data.snapshots.catalog import CatalogEntry


def is_key_known_elsewhere(cluster: Cluster, entries: Sequence[CatalogEntry]) -> bool:
    """Whether the operator has confirmed a copy of a key of these backups, or a second machine has decrypted one. Pure.

    A further recipient is no evidence: its secret key may be lost, or on this machine. Nor is it that another signing
    key has taken them: that may be an earlier one of this machine, or that of another account here.
    """
    recipients = {recipient for entry in entries for recipient in entry.manifest.recipients}
    is_confirmed = not recipients.isdisjoint(cluster.snapshots.encryption.copied_keys)
    return is_confirmed or any(map(_was_opened_elsewhere, entries))


def key_copy_findings(
    cluster: Cluster, check: str, entries: Sequence[CatalogEntry], own_keys: Collection[str]
) -> Iterator[Finding]:
    """Yield a warning unless :func:`is_key_known_elsewhere`.

    Args:
        check: The name of the check.
        entries: The backups that no other keys decrypt than those of the newest one.
        own_keys: The recipients of the newest backup whose secret keys this machine has.
    """
    if is_key_known_elsewhere(cluster, entries):
        return
    text = f"the age key of the backups, {cluster.snapshots.encryption.identity}, is not known to exist elsewhere"
    remedy = Message(
        "copy it to a safe place outside your data centre, and confirm that below snapshots.encryption, with "
        f"`copied_keys: [{', '.join(own_keys)}]`; or, on a second machine whose signing key is listed, run: ",
        Command("restore-drill", cluster=cluster),
    )
    yield Finding("warning", check, text, None, remedy)


def _was_opened_elsewhere(entry: CatalogEntry) -> bool:
    """Whether another machine than the one that has taken a backup has decrypted it. Each has its own signing key."""
    openings = {mark.id for mark in entry.passed_verifications if mark.is_opening and not mark.is_for_copy}
    return any(mark.id in openings and mark.signer != entry.signer for mark in entry.marks)
