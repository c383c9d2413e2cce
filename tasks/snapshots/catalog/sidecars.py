"""Small signed notes next to a snapshot, added after its manifest was written: verifications and pins (rule 19).

Marks are only ever added, each with its own name (``marks/ID/pin-20261124T143000Z-5d1c.json``), so that none is lost if
two people work at the same time, buckets with object lock accept them, and there is a record of who did what. A pin is
ended by an unpin that names it, not by a time.

Whether a mark counts depends on who signed it:

* A verification, passed or failed, and an unpin count only if signed by a trusted key: a forged "verified" could make
  retention remove valid snapshots.
* A pin always counts, by its name: whoever can overwrite it must not be able to make retention remove the snapshot.

A mark contains the SHA-256 of the stored bytes: it does not count for other data.
"""

from __future__ import annotations

import getpass
import socket
from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import datetime
from importlib.metadata import version as installed_version
from typing import Annotated, Any, Literal

from pydantic import Field

from tasks.errors import ManifestError
from tasks.hosts.json_records import JsonRecordFormat
from tasks.snapshots.format.manifest import Manifest, new_snapshot_id
from tasks.snapshots.format.signing import SigningKey, sign_json
from tasks.snapshots.stores.base import SnapshotStore

#: How far a snapshot is verified, the weakest first (rule 16): its trailer was checked during the capture; the stored
#: bytes were checked; it was opened as a database; it was restored in a drill.
VerificationLevel = Literal["stream", "stored", "opened", "restored"]
VERIFICATION_LEVELS: tuple[VerificationLevel, ...] = ("stream", "stored", "opened", "restored")

SidecarKind = Literal["verification", "pin", "unpin"]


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

    id: str  # of the mark, unique; the last part of its key
    kind: SidecarKind
    snapshot: str
    object_sha256: str  # of the snapshot's stored bytes, from its manifest
    at: Annotated[float, Field(allow_inf_nan=False)]  # Unix time
    by: str  # who, as claimed: `ops@bastion`
    reason: str = ""  # as claimed; for a failed verification: what is wrong
    level: VerificationLevel = "stream"  # of a verification: how far it went
    ok: bool = True
    contents: VerifiedContents | None = None
    seconds: float = 0.0
    ends: tuple[str, ...] = ()  # of an unpin: ids of the pins that it ends
    tool_version: str = ""


_FORMAT = JsonRecordFormat("etcd-flows-mark/1", Sidecar, strict=True)


@dataclass(frozen=True)
class StoredSidecar:
    """A mark as found in a store."""

    key: str
    mark: Sidecar | None  # None if no trusted key signed it, or it is damaged
    ignored: str = ""  # why it does not count; empty if it does


@dataclass(frozen=True)
class VerificationStatus:
    """How far a snapshot is verified, and its pins, according to its manifest and marks."""

    level: VerificationLevel
    verified_at: float | None = None  # Unix time of the latest successful verification; None if there was none
    bad: str = ""  # why the latest verification failed, empty if it passed
    pins: tuple[str, ...] = ()  # ids of the active pins


def make_verification_sidecar(
    manifest: Manifest,
    level: VerificationLevel,
    now: datetime,
    *,
    bad: str = "",
    contents: VerifiedContents | None = None,
    seconds: float = 0.0,
) -> Sidecar:
    """Create the mark of a verification."""
    mark = _mark("verification", manifest, now, bad)
    return replace(mark, level=level, ok=not bad, contents=contents, seconds=round(seconds, 3))


def make_pin_sidecar(manifest: Manifest, now: datetime, reason: str) -> Sidecar:
    """Create a mark that keeps a snapshot, whatever the retention rules are."""
    return _mark("pin", manifest, now, reason)


def make_unpin_sidecar(manifest: Manifest, now: datetime, ends: Iterable[str], reason: str) -> Sidecar:
    """Create a mark that ends pins."""
    return replace(_mark("unpin", manifest, now, reason), ends=tuple(ends))


def write_sidecar(store: SnapshotStore, mark: Sidecar, key: SigningKey) -> str:
    """Sign a mark and store it; returns its key."""
    where = sidecar_key(mark.snapshot, mark.id)
    store.put(where, sign_json(where, _FORMAT.to_data(mark), key), only_new=True)
    return where


def sidecar_key_prefix(snapshot_id: str) -> str:
    """Prefix of a snapshot's marks in the store."""
    return f"marks/{snapshot_id}/"


def sidecar_key(snapshot_id: str, mark_id: str) -> str:
    """Key of a mark in the store."""
    return f"{sidecar_key_prefix(snapshot_id)}{mark_id}.json"


def parse_sidecar(payload: Any) -> Sidecar:
    """Read the payload of a mark.

    Raises:
        ManifestError: It is not a mark.
    """
    try:
        return _FORMAT.from_data(payload)
    except ValueError as error:
        raise ManifestError(f"damaged: {error}") from None


def match_sidecar_to_manifest(key: str, mark: Sidecar, manifest: Manifest) -> StoredSidecar:
    """Check whether one of a snapshot's marks counts."""
    same = (mark.snapshot, mark.object_sha256) == (manifest.id, manifest.object_sha256)
    return StoredSidecar(key, mark, "" if same else "it belongs to different data")


def derive_verification_status(manifest: Manifest, marks: Iterable[StoredSidecar]) -> VerificationStatus:
    """Evaluate a snapshot's manifest and marks."""
    marks = tuple(marks)
    counted = [seen.mark for seen in marks if seen.mark and not seen.ignored]
    level: VerificationLevel = "stored" if manifest.proof in ("checksum", "read back") else "stream"
    at, bad, bad_level = None, "", level
    for mark in sorted((m for m in counted if m.kind == "verification"), key=lambda m: (m.at, m.id)):
        if not mark.ok:
            bad, bad_level = mark.reason or "it failed verification", mark.level
            continue
        # All levels compare the stored bytes with the manifest's SHA-256, so an earlier, higher level remains valid.
        level, at = max(level, mark.level, key=VERIFICATION_LEVELS.index), mark.at
        if mark.level in (bad_level, "opened", "restored"):  # `opened` starts a member as well, as a drill does
            bad = ""
    ended = {pin_id for mark in counted if mark.kind == "unpin" for pin_id in mark.ends}
    pins = {_name(seen.key) for seen in marks if _name(seen.key).startswith("pin-")} - ended
    return VerificationStatus("stream" if bad else level, None if bad else at, bad, tuple(sorted(pins)))


def current_user_at_host() -> str:
    """The user who runs this, as claimed: ``ops@bastion``."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # no such user in the user database, as in some containers
        user = "?"
    return f"{user}@{socket.gethostname()}"


def _mark(kind: SidecarKind, manifest: Manifest, now: datetime, reason: str) -> Sidecar:
    return Sidecar(
        f"{kind}-{new_snapshot_id(now)}",
        kind,
        manifest.id,
        manifest.object_sha256,
        now.timestamp(),
        current_user_at_host(),
        reason=reason,
        tool_version=installed_version("etcd-flows"),
    )


def _name(key: str) -> str:
    return key.rpartition("/")[2].removesuffix(".json")
