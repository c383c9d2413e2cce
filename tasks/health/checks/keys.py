"""Whether this machine has the keys to sign, encrypt and decrypt backups."""

from __future__ import annotations

from tasks.base.config.cluster import Cluster
from tasks.base.config.encryption import ENCRYPTION_CHOICE_REMEDY
from tasks.base.findings import Finding
from tasks.base.local.state_dir import cluster_state_dir, local_command_lock_path
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.promises import CAN_BE_RESTORED
from tasks.data.snapshots.format.age_keys import load_decryption_keys, load_encryption_keys
from tasks.data.snapshots.format.signing import (
    UNLISTED_KEY_PROBLEM,
    format_line_to_add,
    format_public_key,
    is_listed_machine,
    load_signing_key,
)
from tasks.errors import InputError, UploadWithheld
from tasks.health.model import Check, doctor_check
from tasks.health.observe import cluster_with_stores


def signing_key_finding(cluster: Cluster) -> Finding:
    """Say whether other machines trust what this one signs.

    Raises:
        PkiError, InputError: A key exists, but can't be used.
    """
    key = load_signing_key(cluster)
    if key and not is_listed_machine(cluster):
        return Finding.warning(UNLISTED_KEY_PROBLEM, format_line_to_add(cluster, key))
    if key:
        return Finding.ok(f"this machine signs with {format_public_key(key)}, listed in the cluster file")
    if _has_taken_backups(cluster):
        text = f"the signing key in {cluster.pki.state_dir} is gone, so other machines would ignore the next backups"
        remedy = Message("create one, and add the line that this prints: ", Command("snapshots key", cluster=cluster))
        return Finding.warning(text, remedy)
    return Finding.ok("this machine has no signing key yet: its first backup creates one, and prints its line")


def _has_taken_backups(cluster: Cluster) -> bool:
    """A colleague's machine that only checks and restores needs no listed key."""
    return local_command_lock_path(cluster_state_dir(cluster), "snapshot-backup").exists()


def encryption_key_finding(cluster: Cluster) -> Finding:
    """Whether snapshots are encrypted, and whether this machine can decrypt them."""
    settings = cluster.snapshots.encryption
    if settings.is_turned_off:
        return Finding.ok("snapshots are not encrypted, as the cluster file asks")
    if not settings.enabled:
        text: Wording = "snapshots are not encrypted: anyone who can read a store gets all secrets of the cluster"
        return Finding.warning(text, ENCRYPTION_CHOICE_REMEDY)
    if settings.identity is None:
        text = "this machine can create backups but not read them: no snapshots.encryption.identity"
        remedy = "fine if the secret key is elsewhere; verification, drills and restores need it"
        return Finding.warning(text, remedy)
    try:
        load_encryption_keys(cluster.snapshots)
    except (InputError, UploadWithheld) as error:
        return Finding.from_error("error", error)
    try:
        load_decryption_keys(cluster.snapshots)
    except InputError as error:
        text = Message(error.message, "; without it, nothing can be verified or restored here")
        return Finding.warning(text, error.remedy or "")
    return Finding.ok("new snapshots are encrypted, and their key is available")


CHECKS = (
    doctor_check("signing key", cluster_with_stores, signing_key_finding),
    Check("restore/signing-key", cluster_with_stores, signing_key_finding, warning_breaks=(CAN_BE_RESTORED,)),
    doctor_check("encryption", cluster_with_stores, encryption_key_finding),
)
