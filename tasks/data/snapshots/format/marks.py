"""Marks: small signed objects next to a snapshot, with what was learned after its manifest was written.

Marks are never changed. Each has its own name (``marks/ID/pin-20261124T143000Z-5d1c.json``), so that none is lost
if two people work at the same time, buckets with object lock accept them, and there is a record of who did what. A pin
is ended by an unpin that names it, not by a time. Only verify-snapshots removes any: its own, when it has repeated one.
See design.md#manifests; :mod:`tasks.data.snapshots.catalog.status` derives what they mean together.
"""

import math
import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from datetime import datetime
from importlib.metadata import version as installed_version
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import Field

from tasks.base.copy_id import new_snapshot_id
from tasks.base.local.user import describe_local_user
from tasks.base.output.units import plural
from tasks.base.untrusted_input import to_printable_text
from tasks.data.snapshots.format.manifest import LeaseId, Manifest
from tasks.data.snapshots.format.signing import SigningKey, sign_json
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.errors import ManifestError
from tasks.machines.hosts.json_records import JsonRecordFormat

#: How far a snapshot is verified, the weakest first (design.md#verification): its trailer was checked during the
#: capture; the stored bytes were checked; it was opened as a database; it was restored in a drill.
VerificationLevel = Literal["stream", "stored", "opened", "restored"]
VERIFICATION_LEVELS: tuple[VerificationLevel, ...] = ("stream", "stored", "opened", "restored")
DamageKind = Literal["unreadable", "damaged-bundle", "damaged-changes"]
#: The proof in a split; see :class:`tasks.data.copies.data_copy.Difference`.
RecordedDifferenceKind = Literal["hash", "revision", "outvoted"]
#: Start of the id of a pin that stands in for a split, so that machines which don't trust its signer know its reason.
DIFFERENCE_PIN_PREFIX = "pin-difference-"
#: What an unpin ends to accept that the key of a snapshot is missing.
MISSING_KEY_ID = "missing-key"

_UnixTime = Annotated[float, Field(allow_inf_nan=False)]


@dataclass(frozen=True)
class VerifiedContents:
    """The contents of the database when it was opened; see the cluster file's ``verify``."""

    revision: int
    compact_revision: int  # up to which it was compacted; -1 if never
    hash: int  # hash-kv at that revision
    keys: int | None  # live keys; None if they could not be counted

    def __str__(self) -> str:
        keys = "keys not counted" if self.keys is None else plural(self.keys, "key")
        return f"revision {self.revision}, {keys}, hash {self.hash}"


@dataclass(frozen=True, kw_only=True)
class Mark:
    """What all kinds of marks have."""

    kind: ClassVar[str]

    id: str  # unique; the last part of its key
    snapshot: str
    object_sha256: str  # of the snapshot's stored bytes; the mark does not count for other data
    at: _UnixTime
    by: str  # who made it, not authenticated: `ops@bastion`
    reason: str = ""  # free text; of a failure: what is wrong
    tool_version: str = ""

    @classmethod
    def create(cls, snapshot: Manifest | str, now: datetime, reason: str = "", **own_fields: Any) -> Self:
        """Create a new mark for a snapshot; for one whose manifest is ignored, give its id."""
        return cls(
            id=f"{cls.kind}-{new_snapshot_id(now)}",
            snapshot=snapshot if isinstance(snapshot, str) else snapshot.id,
            object_sha256="" if isinstance(snapshot, str) else snapshot.object_sha256,
            at=now.timestamp(),
            by=to_printable_text(describe_local_user()),
            reason=to_printable_text(reason),
            tool_version=installed_version("etcd-flows"),
            **own_fields,
        )

    @property
    def key(self) -> str:
        """Its key in a store."""
        return f"{mark_key_prefix(self.snapshot)}{self.id}.json"

    def to_json(self) -> dict[str, Any]:
        """Return the data that is signed and stored, which has the fields of all kinds, in this order."""
        return {
            **dict.fromkeys(("format", "id")),
            "kind": self.kind,
            **dict.fromkeys(("snapshot", "object_sha256", "at", "by", "reason")),
            "level": "restored" if isinstance(self, FailedDrill) else "stream",
            "ok": not isinstance(self, FailedDrill | Damage),
            "contents": None,
            "seconds": 0.0,
            "is_for_copy": False,
            "reader": "",
            "has_key": False,
            "ends": [],
            "is_for_lost_keys": False,
            "is_for_uncompared_data": False,
            "cluster_id": "",
            "revision": 0,
            "difference": "hash",
            "since": 0.0,
            "compared_with": "",
            "is_lease_missing": False,
            "witness_lease": "",
        } | _FORMAT_BY_KIND[self.kind].to_data(self)

    @property
    def summary(self) -> str:
        """What it records, in a few words, without its reason."""
        return self.kind


@dataclass(frozen=True, kw_only=True)
class Verification(Mark):
    """The snapshot was verified. After a failure, it is invalid until a later verification passes."""

    kind = "verification"

    level: VerificationLevel = "stream"  # how far it went
    ok: bool = True
    contents: VerifiedContents | None = None
    seconds: float = 0.0
    is_for_copy: bool = False  # whether it only passes on the level of the original in another store
    reader: str = ""  # the public key that signs it, if it has passed in verify-snapshots
    has_key: bool = False  # whether that machine could decrypt the snapshot
    ends: tuple[str, ...] = ()  # ids of the marks of damage that is repaired

    @property
    def is_opening(self) -> bool:
        """Whether it has decrypted the snapshot, and opened its database."""
        return self.level in ("opened", "restored")

    @property
    def summary(self) -> str:
        """Its level and its result."""
        contents = f", {self.contents}" if self.contents else ""
        return f"{self.level}: passed{contents}" if self.ok else f"{self.level}: FAILED"


class FailedDrill(Mark):
    """A drill has failed, which says nothing about the snapshot."""

    kind = "failed-drill"


class Damage(Mark):
    """Damage that leaves the snapshot valid. Release 0.1.0 ignores these kinds."""

    kind: ClassVar[DamageKind]


class Unreadable(Damage):
    """The store has refused to return the snapshot; perhaps only to one machine, or only for a while."""

    kind = "unreadable"


class DamagedBundle(Damage):
    """The snapshot's recovery bundle is damaged or missing."""

    kind = "damaged-bundle"


class DamagedChanges(Damage):
    """Changes that are read with the snapshot are damaged or missing."""

    kind = "damaged-changes"


@dataclass(frozen=True, kw_only=True)
class Pin(Mark):
    """The snapshot is kept, whatever the retention rules are. With either flag, the pin is also a warning."""

    kind = "pin"

    is_for_lost_keys: bool = False  # see tasks.data.copies.lost_keys
    is_for_uncompared_data: bool = False  # it is the data of a rebuilt member, whose writes may be lost


@dataclass(frozen=True, kw_only=True)
class Unpin(Mark):
    """The operator has ended pins, or accepted problems."""

    kind = "unpin"

    ends: tuple[str, ...] = ()  # their ids; of ignored manifests, the keys


@dataclass(frozen=True, kw_only=True)
class Split(Mark):
    """The cluster lacks data of the snapshot, or of the changes after it (:mod:`tasks.data.copies.marks`)."""

    kind = "split"

    difference: RecordedDifferenceKind = "hash"
    revision: int = 0  # the cluster has the data up to this one; 0 if hashes differ
    since: _UnixTime = 0.0  # copies from before this time may contain the snapshot
    is_lease_missing: bool = False  # whether the only sign is a missing witness; earlier releases read it as a hash


@dataclass(frozen=True, kw_only=True)
class Equal(Mark):
    """A cluster was seen to have the snapshot's data; or, without a revision, a later backup continues its history.

    The latter has no kind of its own, since release 0.2.0 takes a kind that it does not know for a warning and a pin.
    """

    kind = "equal"

    cluster_id: str = ""  # the etcd cluster that has the data
    revision: int = 0  # up to this one; changes may be stored after the snapshot
    ends: tuple[str, ...] = ()  # ids of the splits that this refutes, up to that revision
    compared_with: str = ""  # id of that later backup
    witness_lease: LeaseId = ""  # its witness, if it has one


class Continued(Equal):
    """What release 0.1.0 has written instead of an :class:`Equal`."""

    kind = "continued"


MARK_TYPES = (Verification, FailedDrill, Unreadable, DamagedBundle, DamagedChanges, Pin, Unpin, Split, Equal, Continued)
_FORMAT_BY_KIND = {
    mark_type.kind: JsonRecordFormat[Mark]("etcd-flows-mark/1", mark_type, strict=True) for mark_type in MARK_TYPES
}
_MARK_KEY_PATTERN = re.compile(rf"marks/[^/.]+/((?:{'|'.join(_FORMAT_BY_KIND)})-[^/]+)\.json")


def mark_from_json(data: Any) -> Mark:
    """Read the result of :meth:`Mark.to_json`.

    Raises:
        ManifestError: The data is not a mark of a known kind.
    """
    record_format = _FORMAT_BY_KIND.get(str(data.get("kind"))) if isinstance(data, dict) else None
    if record_format is None:
        raise ManifestError("damaged, or of a kind that only a newer release knows")
    try:
        return record_format.from_data(data)
    except ValueError as error:
        raise ManifestError(f"damaged: {error}") from None


def make_verification_mark(
    manifest: Manifest,
    level: VerificationLevel,
    now: datetime,
    *,
    failure: str = "",
    contents: VerifiedContents | None = None,
    seconds: float = 0.0,
) -> Verification:
    """Create the mark of a verification that has taken so many seconds; ``failure`` is empty if it has passed."""
    verification = Verification.create(manifest, now, failure)
    return replace(verification, level=level, ok=not failure, contents=contents, seconds=round(seconds, 3))


def list_splits(marks: Collection[Mark], revision: float = math.inf) -> list[Split]:
    """Return the splits of a snapshot that apply to its state at a revision.

    A cluster may have a snapshot's data, and lack the changes that are stored after it. So a split applies only above
    its own revision, which an :class:`Equal` raises.
    """
    splits = []
    for split in (mark for mark in marks if isinstance(mark, Split)):
        equal_revisions = (mark.revision for mark in marks if isinstance(mark, Equal) and split.id in mark.ends)
        splits.append(replace(split, revision=max([split.revision, *equal_revisions])))
    return [split for split in splits if split.revision < revision]


def write_mark(store: SnapshotStore, mark: Mark, key: SigningKey) -> str:
    """Sign a mark and store it; return its object key."""
    store.put(mark.key, sign_json(mark.key, mark.to_json(), key), only_new=True)
    return mark.key


def mark_key_prefix(snapshot_id: str) -> str:
    """Return the key prefix of a snapshot's marks: ``marks/ID/``."""
    return f"marks/{snapshot_id}/"


def parse_mark_id(key: str) -> str:
    """Return the id in a mark's key. Any other key is its own id: an unpin that ends it must not end anything else."""
    match = _MARK_KEY_PATTERN.fullmatch(key)
    return match[1] if match else key
