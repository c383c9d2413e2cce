"""Disks that Kubernetes would delete because of restored, overwritten or deleted keys. Pure.

A PersistentVolume refers to its claim by name and UID. If Kubernetes finds no such claim, neither in its cache nor in
the API, it releases the volume and applies the reclaim policy: with ``Delete``, the usual one of dynamic volumes, the
disk and its data are deleted (syncVolume in pkg/controller/volume/persistentvolume/pv_controller.go). A claim without
its volume only becomes ``Lost``, and ``Bound`` again when the volume exists (syncBoundClaim). So claims are written
first. The disk of a volume that is already ``Released`` is deleted without another look at its claim (shouldDelete in
sig-storage-lib-external-provisioner), so such a volume is never written.
"""

import re
import shlex
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from pydantic_core import from_json

from tasks.base.messages import Command, Message, Options
from tasks.base.output.keys import format_key, format_key_argument
from tasks.base.output.units import plural
from tasks.base.protobuf_fields import iter_protobuf_fields
from tasks.data.cluster.keyspace import KeyRange, OldAndNewKey, prefix_key_range
from tasks.data.kubernetes.keys import KUBERNETES_PROTOBUF_MAGIC, parse_kubernetes_metadata
from tasks.errors import Refused
from tasks.operations.undo.outcomes import KeyOutcome

_VOLUME = re.compile(rb"(.*/)persistentvolumes/[^/]+", re.DOTALL)
_CLAIM = re.compile(rb"(.*/)persistentvolumeclaims/[^/]+/[^/]+", re.DOTALL)

#: Fields by their names in JSON and their numbers in protobuf (k8s.io/api: core/v1/generated.proto).
_CLAIM_NAMESPACE = {"spec": 2, "claimRef": 4, "namespace": 2}
_CLAIM_NAME = {"spec": 2, "claimRef": 4, "name": 3}
_CLAIM_UID = {"spec": 2, "claimRef": 4, "uid": 4}
_POLICY = {"spec": 2, "persistentVolumeReclaimPolicy": 5}
_PHASE = {"status": 3, "phase": 1}
_VOLUME_NAME = {"spec": 2, "volumeName": 3}

#: Stands for the UID of an object that can't be read, but is the same as in the snapshot.
_UNCHANGED_UID = "same"


@dataclass(frozen=True)
class VolumeClaimRef:
    """The claim that a volume is bound to."""

    key: bytes = b""  # empty if the volume can't be read, for instance because it is encrypted
    uid: str = ""
    deletes: bool = True  # whether Kubernetes deletes the disk if this claim does not exist
    released: bool = False  # whether Kubernetes is already deleting the disk


def parse_volume_claim(key: bytes, value: bytes) -> VolumeClaimRef | None:
    """The claim of a volume; None if it has none, or if the key is not a volume."""
    match = _VOLUME.fullmatch(key)
    if not match:
        return None
    try:
        uid, policy, phase = (_read_text_field(value, path) for path in (_CLAIM_UID, _POLICY, _PHASE))
        path = "/".join(_read_text_field(value, part) for part in (_CLAIM_NAMESPACE, _CLAIM_NAME))
    except ValueError, AttributeError:
        return VolumeClaimRef()
    if not uid:
        return None
    deletes = policy not in ("", "Retain")
    released = deletes and phase in ("Released", "Failed")
    return VolumeClaimRef(b"%bpersistentvolumeclaims/%b" % (match[1], path.encode()), uid, deletes, released)


def _read_text_field(value: bytes, path: Mapping[str, int]) -> str:
    """A text field of an object; empty if it is not set.

    Raises:
        ValueError: The value is neither JSON nor protobuf.
        AttributeError: The JSON has another structure than expected.
    """
    if not value.startswith(KUBERNETES_PROTOBUF_MAGIC):
        node = from_json(value)
        for name in path:
            node = node.get(name) or {}
        return str(node or "")
    messages = [value[len(KUBERNETES_PROTOBUF_MAGIC) :]]
    for number in (2, *path.values()):
        messages = [part for message in messages for field, _, part in iter_protobuf_fields(message) if field == number]
    return messages[-1].decode() if messages else ""


@dataclass
class VolumeTracker:
    """Collects the volumes and claims of a plan, to find the disks that Kubernetes would delete because of it."""

    volumes: dict[bytes, VolumeClaimRef] = field(default_factory=dict)  # volumes that are written and have a claim
    claims: dict[bytes, str] = field(default_factory=dict)  # UIDs of the snapshot's; empty if they will not exist
    _replaced: dict[bytes, bytes] = field(default_factory=dict)

    def record_key(self, pair: OldAndNewKey, outcome: KeyOutcome) -> None:
        """Process one key and what was decided about it."""
        old_item, current_item = pair
        if (
            old_item is not None
            and outcome in ("add", "overwrite")
            and (claim := parse_volume_claim(old_item.key, old_item.value))
        ):
            self.volumes[old_item.key] = claim
        key = old_item.key if old_item else current_item.key if current_item else b""
        if not _CLAIM.fullmatch(key):
            return
        is_same_object = _is_same_object(pair)
        if old_item is not None:
            stays = (
                is_same_object
                and current_item is not None
                and not parse_kubernetes_metadata(current_item.value).terminating
            )
            restored = stays or outcome in ("add", "overwrite")
            self.claims[key] = (parse_kubernetes_metadata(old_item.value).uid or _UNCHANGED_UID) if restored else ""
        if current_item is not None and not is_same_object and outcome in ("overwrite", "delete"):
            self._replaced[key] = current_item.value

    def record_collected(self, keys: Iterable[bytes], get: Callable[[bytes], bytes | None]) -> None:
        """Process the objects that Kubernetes will delete, because the plan deletes or replaces their owners."""
        self._replaced |= {key: value for key in keys if _CLAIM.fullmatch(key) and (value := get(key))}

    def find_unclaimed_volumes(
        self, get: Callable[[bytes], bytes | None], selected_ranges: Sequence[KeyRange]
    ) -> dict[bytes, VolumeClaimRef]:
        """Volumes to write whose disks Kubernetes would delete, because their claims will not exist.

        Args:
            selected_ranges: Ranges of selected keys.
        """

        def exists(volume: bytes, claim: VolumeClaimRef) -> bool:
            if not claim.key:  # it may be any claim
                claims = prefix_key_range(volume.rpartition(b"persistentvolumes/")[0] + b"persistentvolumeclaims/")
                return all(self.claims.values()) and any(_covers(span, claims) for span in selected_ranges)
            uid = self.claims.get(claim.key)
            if uid is None:
                metadata = parse_kubernetes_metadata(get(claim.key) or b"")
                uid = "" if metadata.terminating else metadata.uid
            return uid in (claim.uid, _UNCHANGED_UID)

        return {key: claim for key, claim in self.volumes.items() if claim.deletes and not exists(key, claim)}

    def find_replaced_claims(self, get: Callable[[bytes], bytes | None]) -> dict[bytes, bytes]:
        """Claims that the plan deletes or replaces, with their volumes whose disks Kubernetes would then delete.

        The volume is empty if the claim can't be read.
        """
        volumes_by_claim = {}
        for key, value in self._replaced.items():
            try:
                name = _read_text_field(value, _VOLUME_NAME)
            except ValueError, AttributeError:
                volumes_by_claim[key] = b""
                continue
            volume = key.rpartition(b"persistentvolumeclaims/")[0] + b"persistentvolumes/" + name.encode()
            claim = parse_volume_claim(volume, get(volume) or b"{}") if name else None
            if claim and claim.deletes and claim.uid in ("", parse_kubernetes_metadata(value).uid):
                volumes_by_claim[key] = volume
        return volumes_by_claim


def is_volume_safe_to_write(
    claim: VolumeClaimRef, get: Callable[[bytes], bytes | None], unwritten: Collection[bytes]
) -> bool:
    """Whether a volume with this claim can be written now, so that Kubernetes keeps its disk."""
    if not claim.deletes:
        return True
    if not claim.key:
        return not any(_CLAIM.fullmatch(key) for key in unwritten)
    metadata = parse_kubernetes_metadata(get(claim.key) or b"")
    stays = metadata.uid == claim.uid and not metadata.terminating
    return stays or bool(metadata.encrypted and claim.key not in unwritten)


#: Maximum number of claims and volumes that a suggested command lists one by one.
_MAX_LISTED_OBJECTS = 10


def volume_deletion_errors(
    disks: VolumeTracker,
    get: Callable[[bytes], bytes | None],
    selected_ranges: Sequence[KeyRange],
    source: str,
    words: Sequence[str],
) -> list[Refused]:
    """Why a plan must not be applied: Kubernetes would delete disks.

    Args:
        source: The state to restore claims from, for ``restore-keys --from``.
        words: The options that select keys and set the rules.
    """
    errors = []
    if unclaimed := disks.find_unclaimed_volumes(get, selected_ranges):
        volume, claims = next(iter(unclaimed)), unclaimed.values()
        missing = sorted({claim.key for claim in claims})
        recreated_keys = [key for key in missing if parse_kubernetes_metadata(get(key) or b"").uid]
        options, restore = (
            _claim_options(recreated_keys or missing, volume),
            partial(Command, "restore-keys", "--from", source),
        )
        why = "do not exist and are not restored"
        selected = {claim.key for claim in claims if claim.key and any(claim.key in span for span in selected_ranges)}
        if absent := sorted(selected - disks.claims.keys()):
            history = Command("history", *map(format_key_argument, absent[:_MAX_LISTED_OBJECTS]))
            remedy = Message("first restore the claims from an earlier state; this prints the command: ", history)
        elif recreated_keys:
            why = "were deleted or created again since the snapshot"
            options += ["--on-conflict", "overwrite"]
            options += [
                word for key in [*unclaimed][:_MAX_LISTED_OBJECTS] for word in ("--key", format_key_argument(key))
            ]
            remedy = Message("restore the old claims and their volumes first: ", restore(*options))
        else:
            remedy = Message("restore the claims too: ", restore(*words, *options))
        errors.append(
            Refused(
                f"Kubernetes would delete the disks of {plural(len(unclaimed), 'restored volume')}: their claims "
                f"{why}. For example {format_key(volume)}",
                remedy=remedy,
            )
        )
    if replaced_claims := disks.find_replaced_claims(get):
        volumes = [volume for volume in replaced_claims.values() if volume][:_MAX_LISTED_OBJECTS]
        errors.append(
            Refused(
                f"Kubernetes would delete the disks of {plural(len(replaced_claims), 'volume')} in use: the "
                "plan deletes or "
                f"replaces their claims, or their owners. For example {format_key(next(iter(replaced_claims)))}",
                remedy=f"keep these disks: {format_retain_command(volumes)}; then run the same command again"
                if volumes
                else Message(
                    "run it without ", Options("--delete-extra"), " and ", Options("--on-conflict", "overwrite")
                ),
            )
        )
    return errors


_RETAIN_PATCH = '{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'


def format_retain_command(volumes: Sequence[bytes]) -> str:
    """The command with which Kubernetes keeps the disks of the volumes with these keys."""
    names = [format_key(volume.rpartition(b"/")[2]) for volume in volumes]
    return shlex.join(["kubectl", "patch", "pv", *names, "-p", _RETAIN_PATCH])


def _claim_options(keys: Sequence[bytes], volume: bytes) -> list[str]:
    """Options that select these claims; all claims, if one is unknown or there are many."""
    if len(keys) > _MAX_LISTED_OBJECTS or b"" in keys:
        return [
            "--prefix",
            format_key_argument(volume.rpartition(b"persistentvolumes/")[0] + b"persistentvolumeclaims/"),
        ]
    return [word for key in keys for word in ("--key", format_key_argument(key))]


def _is_same_object(pair: OldAndNewKey) -> bool:
    """Whether the cluster still has the object of the snapshot, perhaps changed; a re-created one has another UID."""
    old_item, current_item = pair
    if old_item is None or current_item is None:
        return False
    uids = {parse_kubernetes_metadata(item.value).uid for item in (old_item, current_item)}
    return len(uids) == 1 and (uids != {""} or old_item.create_revision == current_item.create_revision)


def _covers(span: KeyRange, inner: KeyRange) -> bool:
    return inner.start in span and (span.end is None or (inner.end is not None and inner.end <= span.end))
