"""Whether this machine can use each store, and what it finds there."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.config.snapshots import StoreSettings
from tasks.base.findings import Finding, FindingLevel
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.units import format_age, plural
from tasks.data.snapshots import Catalog, Keyring, Repository, open_repository
from tasks.errors import InputError
from tasks.health.checks.access import BLOCK_NOT_CHECKED, needs_block
from tasks.health.model import Check, doctor_check
from tasks.health.observe import Observation


def store_access_findings(cluster: Cluster, settings: StoreSettings) -> list[Finding]:
    """Whether a store can be read, and the state of its snapshots.

    Raises:
        StoreError: The store can't be read.
    """
    if needs_block(settings):
        return [Finding.ok(f"{settings.name}: {BLOCK_NOT_CHECKED}")]
    with open_repository(cluster, settings.name) as repository:
        repository.check_any_store_readable()
        (catalog,) = repository.catalogs
        findings = [store_catalog_finding(catalog, datetime.now(UTC), Command("snapshots list", cluster=cluster))]
        findings += old_encryption_findings(catalog, cluster)
        if problem := repository.find_lifecycle_problem(settings.name):
            findings.append(Finding.warning(f"{settings.name} ({catalog.where}): {problem.text}", problem.remedy))
    return findings


def store_probe_findings(cluster: Cluster, settings: StoreSettings) -> list[Finding]:
    """Whether everything works that the flows need from a store; tried with test objects."""
    if needs_block(settings):
        return [Finding.ok(f"{settings.name}: {BLOCK_NOT_CHECKED}")]
    with Repository.connect(cluster, settings.name) as repository:
        probe = repository.probe(settings.name)
    findings = []
    if probe.working:
        text = f"{settings.name}: tried with test objects: {', '.join(probe.working)}"
        if "undelete" not in probe.working and not probe.errors:
            text += "; `snapshots undelete` has no earlier versions to recover here"
        findings.append(Finding.ok(text))
    for use, error in probe.errors.items():
        is_needed = use == "restores" or (use == "backups" and _takes_backups(cluster))
        level: FindingLevel = "error" if is_needed else "warning"
        findings.append(Finding.from_error(level, error, f"{use} would fail: "))
    return findings


def _takes_backups(cluster: Cluster) -> bool:
    """Whether this machine is meant to take backups. The credentials of others may be meant only to read."""
    public_key, listed_keys = Keyring(cluster).public_key, cluster.snapshots.signing.trusted_keys
    return public_key in listed_keys if listed_keys else bool(public_key)


def store_catalog_finding(catalog: Catalog, now: datetime, listing: Wording = "") -> Finding:
    """The state of a store's snapshots; ``listing`` is the command that lists them. Pure."""
    store = f"{catalog.store} ({catalog.where})"
    if lost := catalog.lost_snapshots_text:
        level: FindingLevel = "error" if catalog.state == "deleted" else "warning"
        remedy = "" if catalog.state == "unknown" else catalog.lost_snapshots_remedy
        return Finding.of(level, Message(f"{store}: ", lost), remedy)
    if catalog.state == "empty":
        return Finding.ok(f"{store}: readable; no snapshot of this cluster yet")
    if not catalog.entries:
        return Finding.warning(f"{store}: no manifest can be read", listing)
    seconds = (now - catalog.entries[0].taken_at).total_seconds()
    age = "dated in the future" if seconds < 0 else f"{format_age(seconds)} old"
    return Finding.ok(f"{store}: {plural(len(catalog.entries), 'snapshot')}, the newest {age}")


def old_encryption_findings(catalog: Catalog, cluster: Cluster) -> Iterator[Finding]:
    """Snapshots from before encryption was turned on, or from before its key was replaced."""
    plain = [entry.id for entry in catalog.entries if entry.manifest.encryption == "none" and not entry.pinned]
    if plain and cluster.snapshots.encryption.enabled:
        text = f"{catalog.store}: snapshots without encryption: {len(plain)}, the newest is {plain[0]}"
        remedy: Wording = "retention will eventually remove them, except for imported ones; to delete the newest now: "
        remedy += Command("prune-snapshots", "--remove", plain[0], "--plan", cluster=cluster)
        yield Finding("warning", "encryption", text, None, remedy)
    with suppress(InputError):  # reported by encryption_key_finding()
        keys = set(Keyring(cluster).require_age_keys())
        encrypted = [entry.manifest for entry in catalog.entries if entry.manifest.recipients and not entry.pinned]
        if locked := [manifest for manifest in encrypted if keys.isdisjoint(manifest.recipients)]:
            newest = locked[0]
            text = f"{catalog.store}: snapshots that can't be decrypted here: {len(locked)}, the newest is {newest.id}"
            remedy = f"keep their keys; to restore {newest.id}: {newest.missing_key_remedy}"
            yield Finding("warning", "encryption", text, None, remedy)


def _each_store(observation: Observation) -> list[tuple[Cluster, StoreSettings]]:
    return [(observation.cluster, settings) for settings in observation.cluster.snapshots.stores]


CHECKS = (
    doctor_check("store", _each_store, store_access_findings),
    Check("store test", _each_store, store_probe_findings, selections=("doctor",), time_factor=8),
)
