"""Which names of segments in a store are believed, without reading all segments.

Anyone who can add objects can invent a name. But the recorder's segments fit together: each starts at the revision and
at the millisecond at which the one before it ends. An invented name lies beyond the end of such a run, or overlaps it;
either way, there is a place where two neighbours do not fit. So the signatures on both sides of each such place are
verified, until all runs start and end with a signed segment. For an undisturbed lineage, that takes two reads.

A segment within a run may still be damaged, or have been invented to fill a real gap. Both are noticed when it is read:
by the recorder when it packs that hour, by verify-snapshots, and by a restore.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice, pairwise

from tasks.base.messages import Wording
from tasks.data.snapshots.format.signing import SIGNATURE_LINE_BYTES
from tasks.data.snapshots.segments.chains import SegmentIndex
from tasks.data.snapshots.segments.files import (
    SEGMENT_KEY_PREFIX,
    ChangeSegment,
    parse_segment_listing,
    read_signed_segment_bytes,
)
from tasks.data.snapshots.stores.base import MAX_LISTED_OBJECTS, SnapshotStore, VersionHistory
from tasks.errors import ManifestError, StoreCorrupt, StoreError, StoreMissing
from tasks.machines.parallel import ContextThreadPool

#: Segments to verify in parallel; each is read into memory.
_PARALLEL_READS = 4


@dataclass(frozen=True)
class IgnoredSegment:
    """An object with the name of a segment that no trusted key is known to have signed.

    Args:
        is_unread: Whether the store has refused to return it, so that it may be intact.
    """

    segment: ChangeSegment
    reason: Wording
    remedy: Wording
    is_unread: bool = False


@dataclass(frozen=True)
class SegmentListing:
    """The stored changes of a store.

    Args:
        segments: The segments whose names are believed, in the order of the store's listing.
        has_vanished_segments: Whether some were removed after they were listed.
        is_complete: False if the store has too many; the listing then has only the first ones, by their keys.
    """

    segments: SegmentIndex
    ignored: tuple[IgnoredSegment, ...] = field(default=(), repr=False)
    has_vanished_segments: bool = False
    is_complete: bool = True


def read_segment_listing(store: SnapshotStore, trusted: str | None) -> SegmentListing:
    """List the segments of a store, and verify those on which the others depend.

    Args:
        trusted: Public keys that may sign them, separated by spaces; None if none is known.

    Raises:
        StoreError: The store can't be listed, or does not respond.
    """
    listing = _list_and_verify(store, trusted)
    if listing.has_vanished_segments:  # they were packed, and the listing may have missed the pack
        return _list_and_verify(store, trusted)
    return listing


def _list_and_verify(store: SnapshotStore, trusted: str | None) -> SegmentListing:
    # Unlike other listings, one that is too long is no error: snapshots stay usable, and the recorder can pack these.
    objects = list(islice(store.list(SEGMENT_KEY_PREFIX), MAX_LISTED_OBJECTS + 1))
    segments = parse_segment_listing(store.name, objects, trusted)
    return verify_segment_names(store, segments, is_complete=len(objects) <= MAX_LISTED_OBJECTS)


def verify_segment_names(
    store: SnapshotStore | VersionHistory, segments: Sequence[ChangeSegment], *, is_complete: bool = True
) -> SegmentListing:
    """Separate the segments whose names are believed from the others, by the rule in the module's docstring.

    Raises:
        StoreError: The store does not respond.
    """
    verifier = _SignatureVerifier(store)
    ordered = sorted(segments, key=lambda segment: (segment.lineage, segment.after, segment.until, segment.began))
    with ContextThreadPool(_PARALLEL_READS, thread_name_prefix="changes") as readers:
        list(readers.map(verifier.is_signed, _find_ends_of_runs(ordered)))  # usually all that are needed below

    believed = list[ChangeSegment]()
    for segment in ordered:
        while believed and not _fit_together(believed[-1], segment) and not verifier.is_signed(believed[-1]):
            believed.pop()
        continues_run = believed and _fit_together(believed[-1], segment) and not verifier.was_rejected(segment)
        if continues_run or verifier.is_signed(segment):
            believed.append(segment)
    while believed and not verifier.is_signed(believed[-1]):
        believed.pop()

    believed_keys = {segment.key for segment in believed}
    return SegmentListing(
        SegmentIndex(segment for segment in segments if segment.key in believed_keys),
        tuple(verifier.ignored[segment.key] for segment in segments if segment.key in verifier.ignored),
        has_vanished_segments=bool(verifier.vanished_keys),
        is_complete=is_complete,
    )


def _fit_together(earlier: ChangeSegment, later: ChangeSegment) -> bool:
    """Whether one segment continues the other exactly, and the listing shows nothing wrong with either."""
    is_adjacent = (earlier.lineage, earlier.until, earlier.ended) == (later.lineage, later.after, later.began)
    return is_adjacent and _is_plausible(earlier) and _is_plausible(later)


def _is_plausible(segment: ChangeSegment) -> bool:
    """One without a duration, or that goes backwards, would fit between any two."""
    goes_forward = segment.began < segment.ended and segment.after <= segment.until
    return goes_forward and segment.bytes > SIGNATURE_LINE_BYTES and not segment.is_untrusted


def _find_ends_of_runs(ordered: Sequence[ChangeSegment]) -> Iterable[ChangeSegment]:
    ends = {*ordered[:1], *ordered[-1:]}
    for neighbours in pairwise(ordered):
        if not _fit_together(*neighbours):
            ends.update(neighbours)
    return [segment for segment in ends if not segment.is_untrusted and segment.bytes > SIGNATURE_LINE_BYTES]


class _SignatureVerifier:
    """Verifies the signature of each segment at most once, and collects the failures."""

    def __init__(self, store: SnapshotStore | VersionHistory) -> None:
        self._store = store
        self._signed_keys = set[str]()
        self.vanished_keys = set[str]()
        self.ignored = dict[str, IgnoredSegment]()

    def was_rejected(self, segment: ChangeSegment) -> bool:
        return segment.key in self.vanished_keys or segment.key in self.ignored

    def is_signed(self, segment: ChangeSegment) -> bool:
        if segment.key not in self._signed_keys and not self.was_rejected(segment):
            self._verify(segment)
        return segment.key in self._signed_keys

    def _verify(self, segment: ChangeSegment) -> None:
        if segment.is_untrusted:
            self.ignored[segment.key] = IgnoredSegment(segment, _UNTRUSTED_REASON, _UNTRUSTED_REMEDY)
            return
        if segment.bytes <= SIGNATURE_LINE_BYTES:
            self.ignored[segment.key] = IgnoredSegment(segment, "it is too short to have a signature", "")
            return
        try:
            read_signed_segment_bytes(segment, self._store)
        except StoreMissing:
            self.vanished_keys.add(segment.key)
        except (ManifestError, StoreCorrupt) as error:
            self.ignored[segment.key] = IgnoredSegment(segment, error.message, error.remedy or "")
        except StoreError as error:  # for example archived, or owned by another user: others may be readable
            if error.transient:
                raise
            self.ignored[segment.key] = IgnoredSegment(segment, error.message, error.remedy or "", is_unread=True)
        else:
            self._signed_keys.add(segment.key)


_UNTRUSTED_REASON = "signed by a key that is not trusted here"
_UNTRUSTED_REMEDY = (
    "if a machine of yours has stored them, add its key (`snapshots key` prints it there) to "
    "snapshots.signing.trusted_keys in the cluster file"
)
