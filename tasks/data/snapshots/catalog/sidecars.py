"""Small signed notes next to a snapshot, added after its manifest was written: verifications and pins.

Sidecars are never changed. Each has its own name (``marks/ID/pin-20261124T143000Z-5d1c.json``), so that none is lost
if two people work at the same time, buckets with object lock accept them, and there is a record of who did what. A pin
is ended by an unpin that names it, not by a time. Only verify-snapshots removes any: its own, when it has repeated one.
See design.md#manifests.

Whether a sidecar counts depends on who signed it:

* A verification, passed or failed, and an unpin count only if signed by a trusted key: a forged "verified" could make
  retention remove valid snapshots.
* A pin always counts, by its name: whoever can overwrite it must not be able to make retention remove the snapshot.
* Any other sidecar that can't be verified, and may be bad news, counts as a pin, too, and is reported until an unpin
  ends it.

A `split` says that the cluster was seen to lack data of the snapshot, and an `equal` that a cluster was seen to have
all of it (:mod:`tasks.data.copies.marks`); release 0.1.0 called the latter `continued`. An `equal` with the revision 0
says only that a later backup does not contradict the snapshot. A `failed-drill` records a drill whose failure says
nothing about the snapshot. Nor do a `damaged-bundle` and a `damaged-changes`
(:mod:`tasks.data.snapshots.catalog.damage`). They have to be signed, too.

A sidecar contains the SHA-256 of the stored bytes: it does not count for other data.
"""

from __future__ import annotations

import getpass
import math
import re
import socket
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from importlib.metadata import version as installed_version
from typing import Annotated, Any, Literal, get_args

from pydantic import Field

from tasks.base.messages import Wording
from tasks.base.untrusted_input import to_printable_text
from tasks.data.snapshots.catalog.backup_age import is_future_dated
from tasks.data.snapshots.format.manifest import Manifest, new_snapshot_id
from tasks.data.snapshots.format.signing import SigningKey, read_claimed_signer, sign_json, verify_signed_json
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.errors import ManifestError
from tasks.machines.hosts.json_records import JsonRecordFormat

#: How far a snapshot is verified, the weakest first (design.md#verification): its trailer was checked during the
#: capture; the stored bytes were checked; it was opened as a database; it was restored in a drill.
VerificationLevel = Literal["stream", "stored", "opened", "restored"]
VERIFICATION_LEVELS: tuple[VerificationLevel, ...] = ("stream", "stored", "opened", "restored")

SidecarKind = Literal[
    "verification",
    "failed-drill",
    "unreadable",
    "damaged-bundle",
    "damaged-changes",
    "pin",
    "unpin",
    "split",
    "equal",
    "continued",
]
_SIDECAR_KEY_PATTERN = re.compile(rf"marks/[^/.]+/((?:{'|'.join(get_args(SidecarKind))})-[^/]+)\.json")
#: The kinds that record damage which leaves a snapshot valid. A store may refuse to return it only to one machine, or
#: only for a while, so an `unreadable` one just does not count as verified. Release 0.1.0 ignores these kinds.
DAMAGE_KINDS: tuple[SidecarKind, ...] = ("unreadable", "damaged-bundle", "damaged-changes")
_BAD_NEWS_KINDS: tuple[SidecarKind, ...] = ("failed-drill", "split", *DAMAGE_KINDS)
#: The kinds that record the result of a comparison with the cluster.
COMPARISON_KINDS: tuple[SidecarKind, ...] = ("split", "equal", "continued")
#: The proof in a `split`; see :class:`tasks.data.copies.data_copy.Difference`.
RecordedDifferenceKind = Literal["hash", "revision", "outvoted"]
#: Start of the id of a pin that stands in for a `split`, so that machines which don't trust its signer know its reason.
DIFFERENCE_PIN_PREFIX = "pin-difference-"


@dataclass(frozen=True)
class VerifiedContents:
    """The contents of the database when it was opened; see the cluster file's ``verify``."""

    revision: int
    compact_revision: int  # up to which it was compacted; -1 if never
    hash: int  # hash-kv at that revision
    keys: int | None  # live keys; None if they could not be counted


@dataclass(frozen=True)
class Sidecar:
    """A signed note about one snapshot."""

    id: str  # unique; the last part of its key
    kind: SidecarKind
    snapshot: str
    object_sha256: str  # the SHA-256 of the snapshot's stored bytes, from its manifest
    at: Annotated[float, Field(allow_inf_nan=False)]  # Unix time
    by: str  # who made it, not authenticated: `ops@bastion`
    reason: str = ""  # free text; for a failed verification: what is wrong
    level: VerificationLevel = "stream"  # how far a verification went
    ok: bool = True
    contents: VerifiedContents | None = None
    seconds: float = 0.0
    is_for_copy: bool = False  # whether a verification only passes on the level of the original
    reader: str = ""  # the public key that signs a verification that has passed in verify-snapshots
    has_key: bool = False  # whether the machine of such a verification could decrypt the snapshot
    # Ids of what it ends. Of an unpin: pins and warnings; of an `equal`: `split`s; of a verification: repaired damage.
    ends: tuple[str, ...] = ()
    is_for_lost_keys: bool = False  # whether a backup has set this pin, see tasks.data.snapshots.catalog.lost_keys
    is_for_uncompared_data: bool = False  # whether this pin is for a rebuilt member whose writes may be lost
    cluster_id: str = ""  # the etcd cluster that has the data, according to an `equal`
    # The cluster has the data up to this revision; changes may be stored after the snapshot. 0 if hashes differ.
    revision: int = 0
    difference: RecordedDifferenceKind = "hash"  # what differs, according to a `split`
    # Copies from before this time of a `split` may contain the snapshot.
    since: Annotated[float, Field(allow_inf_nan=False)] = 0.0
    compared_with: str = ""  # id of the later backup that does not contradict the snapshot, according to an `equal`
    tool_version: str = ""

    @property
    def is_opening(self) -> bool:
        """Whether this verification has decrypted the snapshot, and opened its database."""
        return self.level in ("opened", "restored")


_SIDECAR_FORMAT = JsonRecordFormat("etcd-flows-mark/1", Sidecar, strict=True)


@dataclass(frozen=True)
class StoredSidecar:
    """A sidecar as it was found in a store."""

    key: str
    record: Sidecar | None  # None if no trusted key signed it, or it is damaged
    ignored: Wording = ""  # why it does not count; empty if it does
    may_be_bad_news: bool = False  # without a record: whether it may say that something has failed, or differs
    signer: str = ""  # with a record: the public key that has signed it

    @property
    def id(self) -> str:
        """The sidecar's id, from its name."""
        return _sidecar_id_of(self.key)


@dataclass(frozen=True)
class VerificationStatus:
    """How far a snapshot is verified, and its pins, according to its manifest and sidecars."""

    level: VerificationLevel
    verified_at: float | None = None  # Unix time of the latest successful verification; None if there was none
    failure: str = ""  # why the latest verification failed, empty if it passed
    pins: tuple[str, ...] = ()  # ids of the active pins


def make_verification_sidecar(
    manifest: Manifest,
    level: VerificationLevel,
    now: datetime,
    *,
    failure: str = "",
    contents: VerifiedContents | None = None,
    seconds: float = 0.0,
) -> Sidecar:
    """Create the sidecar that records a verification.

    Args:
        failure: Why the verification failed; empty if it passed.
        seconds: How long it took.
    """
    sidecar = _make_sidecar("verification", manifest, now, failure)
    return replace(sidecar, level=level, ok=not failure, contents=contents, seconds=round(seconds, 3))


def make_failed_drill_sidecar(manifest: Manifest, now: datetime, failure: str) -> Sidecar:
    """Create the sidecar that records a failed drill, and leaves the snapshot valid."""
    return replace(_make_sidecar("failed-drill", manifest, now, failure), level="restored", ok=False)


def make_damage_sidecar(kind: SidecarKind, manifest: Manifest, now: datetime, reason: str) -> Sidecar:
    """Create a sidecar of one of the :data:`DAMAGE_KINDS`; it leaves the snapshot valid."""
    return replace(_make_sidecar(kind, manifest, now, reason), ok=False)


def make_pin_sidecar(manifest: Manifest, now: datetime, reason: str, *, is_for_lost_keys: bool = False) -> Sidecar:
    """Create a sidecar that keeps a snapshot, whatever the retention rules are."""
    return replace(_make_sidecar("pin", manifest, now, reason), is_for_lost_keys=is_for_lost_keys)


def make_uncompared_pin_sidecar(manifest: Manifest, now: datetime, member_name: str) -> Sidecar:
    """Create the pin that keeps the data of a rebuilt member; it is also the warning about it, until it is removed."""
    reason = f"UNKNOWN whether {member_name} had writes that the cluster lacks: its data could not be compared"
    return replace(_make_sidecar("pin", manifest, now, reason), is_for_uncompared_data=True)


def make_difference_pin_sidecar(manifest: Manifest, now: datetime, reason: str) -> Sidecar:
    """Create the pin with which a machine whose key is not listed keeps a snapshot that differs from the cluster."""
    return replace(_make_sidecar("pin", manifest, now, reason), id=DIFFERENCE_PIN_PREFIX + new_snapshot_id(now))


def make_split_sidecar(manifest: Manifest, now: datetime, difference: RecordedDifferenceKind, reason: str) -> Sidecar:
    """Create the sidecar that records that a snapshot is no earlier state of the cluster."""
    return replace(_make_sidecar("split", manifest, now, reason), difference=difference)


def make_equal_sidecar(
    manifest: Manifest, now: datetime, cluster_id: str, revision: int, ends: Iterable[str]
) -> Sidecar:
    """Create the sidecar that records that an etcd cluster has a snapshot's data, up to a revision.

    Args:
        ends: Ids of the `split`s that this refutes, up to that revision.
    """
    sidecar = _make_sidecar("equal", manifest, now, f"the cluster {cluster_id} has its data, up to revision {revision}")
    return replace(sidecar, cluster_id=cluster_id, revision=revision, ends=tuple(ends))


def make_compared_sidecar(manifest: Manifest, now: datetime, later_id: str) -> Sidecar:
    """Create the sidecar that records that a later backup does not contradict a snapshot.

    It is an `equal` for no revision, since release 0.2.0 takes a kind that it does not know for a warning and a pin.
    """
    sidecar = _make_sidecar("equal", manifest, now, f"the later backup {later_id} does not contradict it")
    return replace(sidecar, compared_with=later_id)


def list_valid_records(sidecars: Iterable[StoredSidecar]) -> list[Sidecar]:
    """Return the contents of the sidecars that count."""
    return [stored.record for stored in sidecars if stored.record and not stored.ignored]


def list_splits(records: Collection[Sidecar], revision: float = math.inf) -> list[Sidecar]:
    """Return the `split`s of a snapshot that apply to its state at a revision.

    A cluster may have a snapshot's data, and lack the changes that are stored after it. So a `split` applies only above
    its own revision, which an `equal` raises.
    """
    equal_records = [record for record in records if record.kind == "equal"]
    splits = []
    for split in (record for record in records if record.kind == "split"):
        equal_revisions = (equal.revision for equal in equal_records if split.id in equal.ends)
        splits.append(replace(split, revision=max([split.revision, *equal_revisions])))
    return [split for split in splits if split.revision < revision]


def find_continuing_clusters(records: Iterable[Sidecar], revision: int) -> set[str]:
    """Return the ids of the etcd clusters that were seen to have a snapshot's data up to this revision."""
    equal_records = (record for record in records if record.kind in ("equal", "continued"))
    return {record.cluster_id for record in equal_records if record.revision >= revision}


def make_unpin_sidecar(manifest: Manifest, now: datetime, ends: Iterable[str], reason: str) -> Sidecar:
    """Create a sidecar that ends the pins with the ids in ``ends``."""
    return replace(_make_sidecar("unpin", manifest, now, reason), ends=tuple(ends))


def make_acceptance_sidecar(snapshot_id: str, now: datetime, manifest_keys: Iterable[str], reason: str) -> Sidecar:
    """Create the unpin, next to an ignored manifest, that ends the warning about the manifests with these keys."""
    return replace(_make_sidecar_for("unpin", snapshot_id, "", now, reason), ends=tuple(manifest_keys))


def write_sidecar(store: SnapshotStore, sidecar: Sidecar, key: SigningKey) -> str:
    """Sign a sidecar and store it; return its object key."""
    object_key = sidecar_key(sidecar.snapshot, sidecar.id)
    store.put(object_key, sign_json(object_key, _SIDECAR_FORMAT.to_data(sidecar), key), only_new=True)
    return object_key


def sidecar_key_prefix(snapshot_id: str) -> str:
    """Return the key prefix of a snapshot's sidecars: ``marks/ID/``."""
    return f"marks/{snapshot_id}/"


def sidecar_key(snapshot_id: str, sidecar_id: str) -> str:
    """Return the key of a sidecar: ``marks/SNAPSHOT_ID/SIDECAR_ID.json``."""
    return f"{sidecar_key_prefix(snapshot_id)}{sidecar_id}.json"


def parse_sidecar(payload: Any) -> Sidecar:
    """Parse the verified JSON payload of a sidecar.

    Raises:
        ManifestError: The payload is not a sidecar.
    """
    try:
        return _SIDECAR_FORMAT.from_data(payload)
    except ValueError as error:
        raise ManifestError(f"damaged: {error}") from None


def read_sidecar(key: str, data: bytes, trusted: str | None) -> StoredSidecar:
    """Verify and parse the object of a sidecar; the result has no record if no trusted key has signed it."""
    try:
        record = parse_sidecar(verify_signed_json(key, data, trusted))
        return StoredSidecar(key, record, signer=read_claimed_signer(data) or "")
    except ManifestError as error:
        reason = error.message
    try:
        # A colleague's machine may not be listed. What it says is not believed, but needs attention only if it is bad.
        unverified = parse_sidecar(verify_signed_json(key, data, read_claimed_signer(data)))
    except (ManifestError, ValueError, RecursionError):
        return describe_unreadable_sidecar(key, reason)
    if not _sidecar_id_of(key).startswith(f"{unverified.kind}-"):  # it has taken the place of another kind
        return describe_unreadable_sidecar(key, reason)
    is_warning = unverified.is_for_lost_keys or unverified.is_for_uncompared_data
    return StoredSidecar(key, None, reason, is_warning or unverified.kind in _BAD_NEWS_KINDS or not unverified.ok)


def describe_unreadable_sidecar(key: str, reason: Wording) -> StoredSidecar:
    """Describe a sidecar of which only the name is known. To lose one that ends a pin or a difference is safe."""
    is_good_news = _sidecar_id_of(key).startswith(("unpin-", "equal-", "continued-"))
    return StoredSidecar(key, None, reason, may_be_bad_news=not is_good_news)


def match_sidecar_to_manifest(stored: StoredSidecar, manifest: Manifest) -> StoredSidecar:
    """Return the sidecar, marked as ignored if it belongs to other data than the manifest's."""
    record = stored.record
    if record is None or (record.snapshot, record.object_sha256) == (manifest.id, manifest.object_sha256):
        return stored
    return replace(stored, ignored="it belongs to different data")


def derive_verification_status(manifest: Manifest, sidecars: Iterable[StoredSidecar]) -> VerificationStatus:
    """Derive a snapshot's verification level and active pins from its manifest and sidecars."""
    sidecars = tuple(sidecars)
    valid_sidecars = list_valid_records(sidecars)
    level: VerificationLevel = "stored" if manifest.proof in ("checksum", "read back") else "stream"
    verified_at, failure, failed_level = None, "", level
    for sidecar in _sort_verifications(valid_sidecars):
        if not sidecar.ok:
            failure, failed_level = sidecar.reason or "it failed verification", sidecar.level
            continue
        # All levels compare the stored bytes with the manifest's SHA-256, so an earlier, higher level remains valid.
        level, verified_at = max(level, sidecar.level, key=VERIFICATION_LEVELS.index), sidecar.at
        if sidecar.level in (failed_level, "opened", "restored"):  # `opened` starts a member as well, as a drill does
            failure = ""
    repaired_ids = {ended for sidecar in valid_sidecars if sidecar.kind == "verification" for ended in sidecar.ends}
    if any(sidecar.kind == "unreadable" and sidecar.id not in repaired_ids for sidecar in valid_sidecars):
        level = min(level, "stored", key=VERIFICATION_LEVELS.index)
    ended_pins = {pin_id for sidecar in valid_sidecars if sidecar.kind == "unpin" for pin_id in sidecar.ends}
    pins = {stored.id for stored in sidecars if stored.id.startswith("pin-") or stored.may_be_bad_news} - ended_pins
    return VerificationStatus(
        "stream" if failure else level, None if failure else verified_at, failure, tuple(sorted(pins))
    )


def _sort_verifications(records: Iterable[Sidecar]) -> list[Sidecar]:
    """Oldest first. One that has passed "in the future" comes first, or it would hide all damage until then."""
    now = datetime.now(UTC)

    def get_sort_key(record: Sidecar) -> tuple[float, str]:
        is_misdated = record.ok and is_future_dated(datetime.fromtimestamp(record.at, UTC), now)
        return 0.0 if is_misdated else record.at, record.id

    return sorted((record for record in records if record.kind == "verification"), key=get_sort_key)


def current_user_at_host() -> str:
    """Return the local user and host name, for the record: ``ops@bastion``."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # no such user in the user database, as in some containers
        user = "?"
    return f"{user}@{socket.gethostname()}"


def _make_sidecar(kind: SidecarKind, manifest: Manifest, now: datetime, reason: str) -> Sidecar:
    return _make_sidecar_for(kind, manifest.id, manifest.object_sha256, now, reason)


def _make_sidecar_for(kind: SidecarKind, snapshot_id: str, object_sha256: str, now: datetime, reason: str) -> Sidecar:
    return Sidecar(
        f"{kind}-{new_snapshot_id(now)}",
        kind,
        snapshot_id,
        object_sha256,
        now.timestamp(),
        to_printable_text(current_user_at_host()),
        reason=to_printable_text(reason),
        tool_version=installed_version("etcd-flows"),
    )


def _sidecar_id_of(key: str) -> str:
    """Any name that no sidecar of ours has is its own id: an unpin that ends it must not end anything else."""
    match = _SIDECAR_KEY_PATTERN.fullmatch(key)
    return match[1] if match else key
