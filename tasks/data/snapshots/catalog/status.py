"""What the marks of a backup mean together: how far it is verified, its pins, and all its problems. Pure.

Whether a mark counts depends on who signed it:

* A pin always counts, by its name: whoever can overwrite it must not be able to make retention remove the snapshot.
* Any other counts only if a trusted key signed it: a forged "verified" could make retention remove valid snapshots.
* One that can't be verified, and may be bad news, counts as a pin, and is a problem.

A problem is reported until it is repaired, the backup is removed, or the operator accepts it with ``snapshots
acknowledge``. That only adds an unpin, so it also works under object lock.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Literal, get_args

from tasks.base.config.backup_age import CLOCK_SKEW_TOLERANCE
from tasks.base.messages import Wording
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.format.marks import (
    DIFFERENCE_PIN_PREFIX,
    MISSING_KEY_ID,
    VERIFICATION_LEVELS,
    Damage,
    DamageKind,
    Equal,
    Mark,
    Pin,
    Unpin,
    Unreadable,
    Verification,
    VerificationLevel,
    mark_from_json,
    parse_mark_id,
)
from tasks.data.snapshots.format.signing import read_claimed_signer, verify_signed_json
from tasks.errors import ManifestError

#: With the first two, the snapshot is invalid: the listing shows that, or a verification.
ProblemKind = Literal["missing-data", "failed-verification", DamageKind, "unverified-mark", "missing-key"]
INVALID_KINDS: tuple[ProblemKind, ...] = ("missing-data", "failed-verification")
DAMAGE_KINDS: tuple[ProblemKind, ...] = get_args(DamageKind)


@dataclass(frozen=True)
class StoredMark:
    """A mark as it was found in a store."""

    key: str
    content: Mark | None  # None if no trusted key signed it, or it is damaged
    ignored: Wording = ""  # why it does not count; empty if it does
    may_be_bad_news: bool = False  # without content: whether it may say that something has failed, or differs
    signer: str = ""  # with content: the public key that has signed it

    @property
    def id(self) -> str:
        """The mark's id, from its name."""
        return parse_mark_id(self.key)


@dataclass(frozen=True)
class BackupProblem:
    """Something that is wrong with one copy of a backup."""

    kind: ProblemKind
    id: str  # what an unpin ends to accept it
    reason: str


@dataclass(frozen=True)
class BackupStatus:
    """The state of one copy of a backup."""

    level: VerificationLevel
    verified_at: float | None = None  # Unix time of the latest successful verification; None if there was none
    pins: tuple[str, ...] = ()  # ids of the active pins
    problems: tuple[BackupProblem, ...] = ()  # including accepted ones
    ended_ids: frozenset[str] = frozenset()  # of the pins that were ended, and the problems that were accepted

    def with_missing_key(self) -> BackupStatus:
        """Return the status once no age key is known to decrypt it; that it was opened no longer counts."""
        problem = BackupProblem("missing-key", MISSING_KEY_ID, "age key missing")
        return replace(self, level=_limit_to_stored(self.level), problems=(*self.problems, problem))


def read_mark(key: str, data: bytes, trusted: str | None) -> StoredMark:
    """Verify and parse the object of a mark; the result has no content if no trusted key has signed it."""
    signer = read_claimed_signer(data)
    try:
        return StoredMark(key, mark_from_json(verify_signed_json(key, data, trusted)), signer=signer or "")
    except ManifestError as error:
        reason = error.message
    # A colleague's machine may not be listed. What it says is not believed, but needs attention only if it is bad.
    with suppress(ManifestError, ValueError, RecursionError):
        unverified = mark_from_json(verify_signed_json(key, data, signer))
        if parse_mark_id(key).startswith(f"{unverified.kind}-"):  # otherwise it has taken the place of another kind
            return StoredMark(key, None, reason, _is_bad_news(unverified))
    return describe_unreadable_mark(key, reason)


def _is_bad_news(mark: Mark) -> bool:
    if isinstance(mark, Verification):
        return not mark.ok
    if isinstance(mark, Pin):
        return mark.is_for_lost_keys or mark.is_for_uncompared_data
    return not isinstance(mark, Unpin | Equal)


def describe_unreadable_mark(key: str, reason: Wording) -> StoredMark:
    """Describe a mark of which only the name is known. To lose one that ends a pin or a difference is safe."""
    is_good_news = parse_mark_id(key).startswith(("unpin-", "equal-", "continued-"))
    return StoredMark(key, None, reason, may_be_bad_news=not is_good_news)


def select_marks[M: Mark](marks: Iterable[StoredMark], mark_type: type[M]) -> list[M]:
    """Return the contents of the marks of one type that count."""
    return [stored.content for stored in marks if isinstance(stored.content, mark_type) and not stored.ignored]


def derive_status(manifest: Manifest, marks: Sequence[StoredMark], stored_bytes: int | None) -> BackupStatus:
    """Derive the status of a copy from its marks, and from the listed size of its data; None if that is not listed."""
    verifications = _sort_verifications(select_marks(marks, Verification))
    level, verified_at, failure = _replay_verifications(manifest, verifications)
    # Named after the last verification that has passed, so that damage after a repair is reported again.
    damage_id = "damage-after-" + max((passed.id for passed in verifications if passed.ok), default="upload")
    problems = list[BackupProblem]()
    if stored_bytes != manifest.object_bytes:
        size = "is missing" if stored_bytes is None else f"has {stored_bytes} bytes instead of {manifest.object_bytes}"
        problems.append(BackupProblem("missing-data", damage_id, f"its data {size}"))
    elif failure:
        problems.append(BackupProblem("failed-verification", damage_id, f"failed verification: {failure}"))
    repaired_ids = {ended for verification in verifications for ended in verification.ends}
    for damage in select_marks(marks, Damage):
        if damage.id not in repaired_ids:
            problems.append(BackupProblem(damage.kind, damage.id, damage.reason))
            level = _limit_to_stored(level) if isinstance(damage, Unreadable) else level

    ended_ids = frozenset(ended for unpin in select_marks(marks, Unpin) for ended in unpin.ends)
    pins = sorted({stored.id for stored in marks if stored.may_be_bad_news or stored.id.startswith("pin-")} - ended_ids)
    # A machine whose key is not listed sets a pin with each split, and that pin is a warning itself.
    has_difference_pin = any(pin.startswith(DIFFERENCE_PIN_PREFIX) for pin in pins)
    for stored in marks:
        if stored.may_be_bad_news and not (has_difference_pin and stored.id.startswith("split-")):
            problems.append(BackupProblem("unverified-mark", stored.id, str(stored.ignored)))
    return BackupStatus(level, verified_at, tuple(pins), tuple(problems), ended_ids)


def _replay_verifications(
    manifest: Manifest, verifications: Iterable[Verification]
) -> tuple[VerificationLevel, float | None, str]:
    """The level, the time of the last success, and the failure that still counts; from verifications in their order."""
    level: VerificationLevel = "stored" if manifest.proof in ("checksum", "read back") else "stream"
    verified_at, failure, failed_level = None, "", level
    for verification in verifications:
        if not verification.ok:
            failure, failed_level = verification.reason or "it failed verification", verification.level
            continue
        # All levels compare the stored bytes with the manifest's SHA-256, so an earlier, higher level remains valid.
        level, verified_at = max(level, verification.level, key=VERIFICATION_LEVELS.index), verification.at
        if verification.level == failed_level or verification.is_opening:  # that starts a member, as a drill does
            failure = ""
    return ("stream", None, failure) if failure else (level, verified_at, "")


def _limit_to_stored(level: VerificationLevel) -> VerificationLevel:
    return min(level, "stored", key=VERIFICATION_LEVELS.index)


def _sort_verifications(verifications: Iterable[Verification]) -> list[Verification]:
    """Oldest first. One that has passed "in the future" comes first, or it would hide all damage until then."""
    latest_plausible_time = (datetime.now(UTC) + CLOCK_SKEW_TOLERANCE).timestamp()
    return sorted(
        verifications, key=lambda mark: (0.0 if mark.ok and mark.at > latest_plausible_time else mark.at, mark.id)
    )
