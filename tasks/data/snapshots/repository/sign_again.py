"""Sign again, with this machine's key, all that another key has signed, so that the other key can be removed.

Only signatures change, so the age key is not needed. A manifest or a mark is replaced under its name, in one atomic
write. The name of a segment contains its signer: it is stored under a new name, and the previous object is removed
after all were signed, and the new one was read back. While both keys are trusted, every state in between is valid, and
another run does what is left. See design.md#any-machine.

This is the only change of a signed object. So in a versioned bucket, the original is the first version with a trusted
signature.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from hashlib import sha256

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import is_snapshot_id
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit, report_if_slow
from tasks.base.output.units import format_time, plural
from tasks.data.snapshots.format.signing import (
    SigningKey,
    format_line_to_add,
    format_public_key,
    is_signed_by,
    load_or_create_signing_key,
    sign_object,
    verify_signed_object,
)
from tasks.data.snapshots.repository import Repository
from tasks.data.snapshots.segments.files import MAX_SEGMENT_BYTES, parse_segment_key, short_signer_id
from tasks.data.snapshots.stores.base import MAX_SMALL_OBJECT_BYTES, ObjectInfo, SnapshotStore, collect_listing
from tasks.data.snapshots.stores.cluster_stores import run_on_stores
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.stores.phase import StorePhase
from tasks.errors import EtcdFlowsError, InputError, Refused, StoreError, StoreMissing
from tasks.machines.parallel import ContextThreadPool
from tasks.machines.plans.model import PlainAction, Plan, Step, make_plan

#: Objects that have no signature of their own: a manifest has their checksum.
_UNSIGNED_PREFIXES = ("data/", "bundles/")
#: Objects to read in parallel; fewer than for a catalog, since a segment may be large.
_PARALLEL_READS = 4
#: Names of the steps that are not about one snapshot; the others have its id.
_CHANGES_STEP, _OTHER_STEP = "changes", "other"


@dataclass(frozen=True)
class SignedObject:
    """An object in a store whose signature was verified, or that can't be read."""

    key: str
    sha256: str  # the SHA-256 of the stored bytes, in hex; empty if they can't be read
    modified: datetime  # when it was written, according to the store


@dataclass(frozen=True)
class ReplaceSignatures(PlainAction):
    """Sign these objects again; in the second phase, remove those that have got a new name."""

    objects: tuple[SignedObject, ...]


class SignatureReplacement:
    """Reads the stores, and plans to replace the signatures of a key. Raises what :func:`check_can_sign_again` does.

    Attributes:
        errors: The error of each store that may still need that key, by name.
    """

    def __init__(self, repository: Repository, previous_key: str) -> None:
        cluster, signing_key = repository.cluster, load_or_create_signing_key(repository.cluster)
        check_can_sign_again(cluster, previous_key, signing_key)
        self._repository = repository = repository.read()
        repository.check_any_store_readable()
        self._previous_key = previous_key
        self.errors = find_incomplete_stores(repository, previous_key) | dict(repository.failed)
        self.plan = plan_sign_again(cluster.name, self._find_objects(repository.failed), previous_key, signing_key)

    def apply(self) -> dict[str, list[str]]:
        """Sign, and check that nothing is left. Return the names of the steps that were applied, by store."""
        results = self._repository.apply(self.plan)
        self.errors |= results.errors
        for name, remaining in self._find_objects(self.errors).items():
            if remaining:
                self.errors[name] = StoreError(
                    f"store {name} still has {plural(len(remaining), 'object')} of that key, such as "
                    f"{remaining[-1].key}",
                    state="the objects in the plan were signed",
                    remedy="stop the machine that still signs with that key, or revoke its access; then review a new "
                    "plan",
                )
        return results.changed

    def _find_objects(self, skipped_stores: Collection[str]) -> dict[str, list[SignedObject]]:
        stores = {name: store for name, store in self._repository.stores.items() if name not in skipped_stores}
        objects_by_store, errors = run_on_stores(stores, partial(find_signed_objects, public_key=self._previous_key))
        self.errors |= errors
        return objects_by_store


def check_can_sign_again(cluster: Cluster, previous_key: str, signing_key: SigningKey) -> None:
    """Check that the cluster file lists both keys, and that they differ.

    Args:
        previous_key: The public key whose signatures are to be replaced.
        signing_key: This machine's key.

    Raises:
        InputError: The previous key is not listed, or is that of this machine.
        Refused: This machine's key is not listed.
    """
    listed_keys, own_key = cluster.snapshots.signing.trusted_keys, format_public_key(signing_key)
    if previous_key == own_key:
        raise InputError(
            "that is the key of this machine", remedy="run this on another machine, or give this one a new key first"
        )
    if previous_key not in listed_keys:
        raise InputError(
            "that key is not in snapshots.signing.trusted_keys, and only what is trusted is signed again",
            remedy="give a key from that list. If you have removed it already, make sure that its owner can't write "
            "to the stores, and list it again until this command has finished",
        )
    if own_key not in listed_keys:
        raise Refused(
            "the cluster file does not list the key of this machine, so no other machine could use the backups",
            remedy=format_line_to_add(cluster, signing_key),
        )


def find_signed_objects(store: SnapshotStore, public_key: str) -> list[SignedObject]:
    """Return all objects of a store that a key has signed, of whatever kind.

    Raises:
        StoreError: The store failed.
    """

    def verify(info: ObjectInfo) -> SignedObject | None:
        try:
            data = _read_if_present(store, info.key)
        except StoreError as error:
            if error.transient:
                raise
            # The others are signed nevertheless. This one counts as left, since it may be of that key.
            emit("warning", Message(f"{info.key} can't be read, and keeps its signature: ", error.message))
            return SignedObject(info.key, "", info.modified)
        if data is None or not is_signed_by(info.key, data, public_key):
            return None
        return SignedObject(info.key, sha256(data).hexdigest(), info.modified)

    candidates = [info for info in collect_listing(store.list("")) if _may_be_signed_by(info, public_key)]
    with (
        report_if_slow(f"reading {plural(len(candidates), 'object')} in store {store.name}"),
        ContextThreadPool(_PARALLEL_READS, thread_name_prefix="signatures") as readers,
    ):
        return [signed for signed in readers.map(verify, candidates) if signed]


def find_incomplete_stores(repository: Repository, public_key: str) -> dict[str, EtcdFlowsError]:
    """Return an error for each store that may have more objects of this key than it lists here and now."""
    errors = dict[str, EtcdFlowsError]()
    state = "only the objects that the store lists can be signed"
    for segment in repository.list_backlog():
        if segment.signer == short_signer_id(public_key):
            errors[segment.store] = Refused(
                f"changes that this key has signed still wait on this machine for store {segment.store}",
                state=state,
                remedy=Message("store them first: ", Command("continuous-backup", "--minutes", "1")),
            )
    for catalog in repository.catalogs:
        if catalog.state == "deleted":
            errors[catalog.store] = Refused(
                Message(f"store {catalog.store}: ", catalog.lost_snapshots_text),
                state=state,
                remedy=Message("recover them first: ", catalog.lost_snapshots_remedy),
            )
        elif catalog.state == "empty" and isinstance(repository.stores[catalog.store], DirectoryStore):
            errors[catalog.store] = Refused(
                f"store {catalog.store}: {catalog.where} has no backups on this machine",
                state=state,
                remedy=Message(
                    "run this on the machine that has them; if the store is new, take a backup first: ",
                    Command("snapshot-backup"),
                ),
            )
    return errors


def plan_sign_again(
    cluster_name: str,
    objects_by_store: Mapping[str, Sequence[SignedObject]],
    previous_key: str,
    signing_key: SigningKey,
) -> Plan:
    """Plan the new signatures; each step is a snapshot, or all changes, and its host is the store. Pure.

    Args:
        objects_by_store: The results of :func:`find_signed_objects`.
        previous_key: The public key that has signed them.
    """
    steps = [step for store, objects in objects_by_store.items() for step in _list_signing_steps(store, objects)]
    removals = [
        Step(step.host, step.name, "remove the previous files, after the new ones were read back", step.action)
        for step in steps
        if step.name == _CHANGES_STEP
    ]
    keys = _KeyChange(previous_key, signing_key)
    phases = [
        StorePhase("sign-objects", "sign with this machine's key", tuple(steps), partial(_sign_in_store, keys)),
        StorePhase("remove-renamed", "remove renamed changes", tuple(removals), partial(_remove_renamed, keys)),
    ]
    notes = [f"{store} has nothing of that key" for store, objects in objects_by_store.items() if not objects]
    return make_plan("sign-again", cluster_name, phases, notes)


@dataclass(frozen=True)
class _KeyChange:
    """The public key that has signed, and the key that signs instead."""

    previous_key: str
    signing_key: SigningKey

    def sign(self, key: str, data: bytes) -> tuple[str, bytes]:
        """Verify an object, and return the key and the bytes of its replacement."""
        content, new_key = verify_signed_object(key, data, self.previous_key), key
        if segment := parse_segment_key("", key):
            # Only the previous key can compute this fingerprint. With it, the recorder would see another history.
            new_key = key.replace(f"-{segment.fingerprint}.{segment.signer}.", f".{segment.signer}.")
            own_signer = short_signer_id(format_public_key(self.signing_key))
            new_key = new_key.replace(f".{segment.signer}.", f".{own_signer}.")
        return new_key, sign_object(new_key, content, self.signing_key)


def _may_be_signed_by(info: ObjectInfo, public_key: str) -> bool:
    if info.key.startswith(_UNSIGNED_PREFIXES) or info.bytes > _get_size_limit(info.key):
        return False
    segment = parse_segment_key("", info.key)
    return segment is None or segment.signer == short_signer_id(public_key)


def _get_size_limit(key: str) -> int:
    return MAX_SEGMENT_BYTES if parse_segment_key("", key) else MAX_SMALL_OBJECT_BYTES


def _read_if_present(store: SnapshotStore, key: str) -> bytes | None:
    """Return an object's bytes; None if it was pruned or packed since the listing."""
    try:
        return read_confirmed(store, key, _get_size_limit(key))
    except StoreMissing:
        return None


def _list_signing_steps(store: str, objects: Iterable[SignedObject]) -> Iterator[Step]:
    objects_by_step = dict[str, list[SignedObject]]()
    for signed in objects:
        objects_by_step.setdefault(_choose_step_name(signed.key), []).append(signed)
    for name, step_objects in sorted(objects_by_step.items()):
        summary = f"sign {_describe_objects(name, step_objects)}"
        # The operator can compare this with the day on which the key's owner has left.
        why = f"last written {format_time(max(signed.modified for signed in step_objects))}"
        yield Step(store, name, summary, ReplaceSignatures(tuple(step_objects)), why=why)


def _choose_step_name(key: str) -> str:
    if parse_segment_key("", key):
        return _CHANGES_STEP
    snapshot_id = key.partition("/")[2].partition("/")[0].removesuffix(".json")
    return snapshot_id if is_snapshot_id(snapshot_id) else _OTHER_STEP


def _describe_objects(step_name: str, objects: Sequence[SignedObject]) -> str:
    if step_name == _CHANGES_STEP:
        return f"{plural(len(objects), 'file')} with changes"
    if step_name == _OTHER_STEP:
        return plural(len(objects), "other object")
    mark_count = sum(not signed.key.startswith("manifests/") for signed in objects)
    parts = ["the manifest"] if mark_count < len(objects) else []
    parts += [plural(mark_count, "record")] if mark_count else []
    return f"{' and '.join(parts)} of snapshot {step_name}"


def _sign_in_store(keys: _KeyChange, store: SnapshotStore, steps: tuple[Step, ...]) -> Iterator[str]:
    for step in steps:
        for key, data in _read_unchanged_objects(store, step):
            store.put(*keys.sign(key, data))
        yield step.name


def _remove_renamed(keys: _KeyChange, store: SnapshotStore, steps: tuple[Step, ...]) -> Iterator[str]:
    for step in steps:
        for key, data in _read_unchanged_objects(store, step):
            new_key, new_data = keys.sign(key, data)
            if _read_if_present(store, new_key) == new_data:
                store.delete(key)
        yield step.name


def _read_unchanged_objects(store: SnapshotStore, step: Step) -> Iterator[tuple[str, bytes]]:
    """Yield key and bytes of a step's objects, except those that were replaced or removed since the plan was made."""
    assert isinstance(step.action, ReplaceSignatures)  # noqa: S101 - plans of this module have no other
    for signed in step.action.objects:
        data = _read_if_present(store, signed.key) if signed.sha256 else None
        if data is not None and sha256(data).hexdigest() == signed.sha256:
            yield signed.key, data
