"""Decide what happens to each key when parts of a snapshot are restored into the running cluster, and store the plan.

By default, keys that are not in the snapshot, or have another value there, are left unchanged, since they were written
later. Keys with a lease are locks, registrations or events: restored without their lease, they would never expire.
"""

import base64
import contextlib
import hashlib
import json
import re
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, BinaryIO, Literal

from tasks.base.config.etcd import PkiSettings
from tasks.base.local.durable import rename_durably
from tasks.base.local.state_dir import make_private_dir
from tasks.base.messages import Command, Message, Options, Wording
from tasks.data.cluster.keyspace import KeyRange, OldAndNewKey
from tasks.data.kubernetes.allocations import is_allocator_record
from tasks.data.kubernetes.keys import DEFAULT_KUBERNETES_PREFIX, parse_kubernetes_metadata
from tasks.data.kubernetes.writers import hash_desired_state
from tasks.errors import InputError
from tasks.machines.etcd.rpc import KeyValue
from tasks.operations.undo.outcomes import KEY_OUTCOMES, KEY_WRITE_KINDS, KeyOutcome, KeyWriteKind
from tasks.operations.undo.volumes import parse_volume_claim

ConflictPolicy = Literal["skip", "overwrite", "fail"]


@dataclass(frozen=True)
class KeyRestorePolicy:
    """The operator's choices."""

    # What happens to keys that have another value now: they are left unchanged (``skip``), get the snapshot's value
    # (``overwrite``), or the whole plan is refused (``fail``).
    on_conflict: ConflictPolicy = "skip"
    delete_extra: bool = False  # whether selected keys that are not in the snapshot are deleted
    with_leased: bool = False  # whether keys with a lease are treated like others; they are restored without it
    accept: tuple[str, ...] = ()  # safety checks to override


@dataclass(frozen=True)
class PlannedWrite:
    """One key to write or delete."""

    key: bytes
    what: KeyWriteKind
    # The revision of its last change, 0 if it did not exist; if that has changed, the key is not written.
    mod_revision: int
    sha256: str  # the SHA-256 of the new value; empty if the key is deleted
    size: int  # bytes of the new value; of the current one if the key is deleted
    # The hash of an object's desired state (hash_desired_state). As long as it stays the same, a later change was only
    # a status report.
    current_state: str = ""

    def follow_status_report(self, current_item: KeyValue | None) -> PlannedWrite | None:
        """The same write for the current version of an object; None if more than its status was changed."""
        if current_item and self.current_state and hash_desired_state(current_item.value) == self.current_state:
            return replace(self, mod_revision=current_item.mod_revision)
        return None


def decide_key_outcome(
    pair: OldAndNewKey, policy: KeyRestorePolicy, was_changed_again: bool | None = None
) -> KeyOutcome:
    """Decide what happens to one key.

    Args:
        pair: The key in the snapshot, and the key now.
        was_changed_again: To undo changes, whether the key was changed again since; None to restore the snapshot's
            state.
    """
    old_item, current_item = pair
    if old_item is not None and current_item is not None and old_item.value == current_item.value:
        return "unchanged"
    if any(side is not None and is_allocator_record(side, exists=current_item is not None) for side in pair):
        return "allocator"
    if old_item is not None and (parse_kubernetes_metadata(old_item.value).terminating or _is_released(old_item)):
        return "terminating"
    if not policy.with_leased and any(side is not None and side.lease for side in pair):
        return "leased"
    if was_changed_again and policy.on_conflict != "overwrite":
        return "conflict"
    if old_item is None:
        return "extra" if was_changed_again is None and not policy.delete_extra else "delete"
    if current_item is None:
        return "add"
    return "conflict" if was_changed_again is None and policy.on_conflict != "overwrite" else "overwrite"


def _is_released(item: KeyValue) -> bool:
    claim = parse_volume_claim(item.key, item.value)
    return claim is not None and claim.released


def plan_key_write(pair: OldAndNewKey, outcome: KeyOutcome) -> PlannedWrite | None:
    """The write or deletion that follows from a decision; None if the key is left unchanged."""
    old_item, current_item = pair
    mod_revision = current_item.mod_revision if current_item else 0
    current_state = hash_desired_state(current_item.value) if current_item and outcome in KEY_WRITE_KINDS else ""
    if old_item is not None and (outcome == "add" or outcome == "overwrite"):
        value = old_item.value
        return PlannedWrite(old_item.key, outcome, mod_revision, hash_value(value), len(value), current_state)
    if current_item is not None and outcome == "delete":
        return PlannedWrite(current_item.key, outcome, mod_revision, "", len(current_item.value), current_state)
    return None


def hash_value(value: bytes) -> str:
    """The checksum by which a plan refers to a value."""
    return hashlib.sha256(value).hexdigest()


#: Raise it with the format, and with every rule that refuses or changes plans: a saved plan may break the new rule.
_FORMAT = 9
_STARTED_SUFFIX = ".begun"
_SHORT_DIGEST_LENGTH = 12  # characters of the digest that operators type
_RETENTION_SECONDS = 14 * 86400.0  # seconds for which a plan is kept


# Plans of restore-keys on the operator's disk: what was decided for each key, without its value.
#
# A plan may have as many lines as the cluster has keys, so it is written and applied line by line. Its digest is that
# of the file: confirming the digest confirms every line.


@dataclass(frozen=True)
class KeyPlanHeader:
    """The cluster, snapshot and options of a plan."""

    cluster: str
    cluster_id: str  # etcd's own id, which every restore of the cluster changes: revisions can't be compared after that
    snapshot: str
    words: tuple[str, ...]  # the selection and the rules, as command-line options
    spans: tuple[KeyRange, ...]
    undo: str = ""  # the revisions whose changes are undone; empty if keys are compared with a snapshot
    omitted: tuple[str, ...] = ()  # keys that were changed together with the selected ones, but are not restored
    registry: str = DEFAULT_KUBERNETES_PREFIX

    def build_command(self, *further_words: str) -> Command:
        """The command that creates such a plan again, with further options."""
        source = ("--undo", self.undo) if self.undo else ("--from", self.snapshot)
        return Command("restore-keys", *source, *self.words, *further_words)


@dataclass(frozen=True)
class SavedKeyPlan:
    """A plan on disk."""

    header: KeyPlanHeader
    path: Path
    digest: str
    counts: Mapping[KeyOutcome, tuple[int, int]]  # keys and bytes of each outcome
    warnings: tuple[Wording, ...]
    revisions: tuple[int, int]  # the snapshot's, and the cluster's when it was compared
    # The wave in which each key is written; 0 if it is not listed. Kubernetes objects follow their owners, and volumes
    # their claims.
    waves: Mapping[bytes, int] = field(default_factory=dict, repr=False)
    # The namespaces, definitions and owners in the cluster that written objects rely on, with their UIDs.
    prerequisites: Mapping[bytes, str] = field(default_factory=dict, repr=False)
    delayed_wave: int = 0  # the wave that waits until Kubernetes watches a restored definition; 0 for none

    @property
    def short(self) -> str:
        """The digest as operators type it."""
        return self.digest[:_SHORT_DIGEST_LENGTH]

    @property
    def started_marker(self) -> Path:
        """The file that exists once a run may have written some of the keys."""
        return self.path.with_suffix(_STARTED_SUFFIX)

    @property
    def write_count(self) -> int:
        """Number of keys to write or delete."""
        return sum(self.counts[outcome][0] for outcome in KEY_WRITE_KINDS)

    def iter_writes(self) -> Iterator[PlannedWrite]:
        """The planned changes, in the order of the keys."""
        with self.path.open("rb") as file:
            file.readline()
            for line in file:
                record = json.loads(line)
                if "key" not in record:
                    return
                yield PlannedWrite(base64.b64decode(record.pop("key")), **record)


class KeyPlanWriter:
    """Writes a plan line by line."""

    def __init__(self, file: BinaryIO, header: KeyPlanHeader) -> None:
        self._file = file
        self._header = header
        self._hash = hashlib.sha256()
        spans = [
            [_encode_base64(span.start), None if span.end is None else _encode_base64(span.end)]
            for span in header.spans
        ]
        self._write_line({"format": _FORMAT, **asdict(header), "spans": spans})

    def add(self, write: PlannedWrite) -> None:
        """Add one key."""
        self._write_line({**asdict(write), "key": _encode_base64(write.key)})

    def finish(
        self,
        counts: Mapping[KeyOutcome, tuple[int, int]],
        warnings: tuple[Wording, ...],
        revisions: tuple[int, int],
        directory: Path,
        waves: Mapping[bytes, int],
        prerequisites: Mapping[bytes, str],
        delayed_wave: int,
    ) -> SavedKeyPlan:
        """Write the last line, sync the file to disk, and rename it so that :func:`load_key_plan` finds it."""
        encoded_waves = {_encode_base64(key): wave for key, wave in waves.items()}
        self._write_line(
            {
                "counts": dict(counts),
                "warnings": [Message(warning).to_data() for warning in warnings],
                "revisions": revisions,
                "waves": encoded_waves,
                "delayed_wave": delayed_wave,
                "prerequisites": {_encode_base64(key): uid for key, uid in prerequisites.items()},
            }
        )
        self._file.flush()
        digest = self._hash.hexdigest()
        path = directory / f"{digest}.plan"
        rename_durably(Path(self._file.name), path)
        return SavedKeyPlan(
            self._header, path, digest, counts, warnings, revisions, dict(waves), dict(prerequisites), delayed_wave
        )

    def _write_line(self, content: Mapping[str, Any]) -> None:
        line = json.dumps(content, sort_keys=True).encode() + b"\n"
        self._hash.update(line)
        self._file.write(line)


def key_plans_dir(settings: PkiSettings) -> Path:
    """Where plans are kept: with the operator's other private files."""
    return settings.state_dir / "restore-keys"


@contextmanager
def open_key_plan_writer(directory: Path, header: KeyPlanHeader) -> Iterator[KeyPlanWriter]:
    """Write a plan; its file is removed unless the plan was finished. Plans older than two weeks are removed too.

    Raises:
        InputError: The plan can't be written to this directory.
    """
    try:
        make_private_dir(directory)
        for old in directory.glob("*"):
            with contextlib.suppress(FileNotFoundError):
                if time.time() - old.stat().st_mtime > _RETENTION_SECONDS:
                    old.unlink()
        with tempfile.NamedTemporaryFile(dir=directory, suffix=".part", delete=False) as file:
            try:
                yield KeyPlanWriter(file.file, header)  # type: ignore[arg-type]
            finally:
                Path(file.name).unlink(missing_ok=True)
    except OSError as error:
        raise InputError(
            f"could not write the plan to {directory}: {error.strerror or error}",
            remedy="free up disk space, or correct the permissions of the directory",
        ) from error


def load_key_plan(directory: Path, digest: str) -> SavedKeyPlan:
    """Find the plan that the operator confirmed.

    Args:
        digest: The plan's digest, or at least its first twelve characters.

    Raises:
        InputError: The plan is not on this machine, its file was changed, or another version created it.
    """
    paths = (
        list(directory.glob(f"{digest}*.plan"))
        if re.fullmatch(rf"[0-9a-f]{{{_SHORT_DIGEST_LENGTH},64}}", digest)
        else []
    )
    if len(paths) != 1:
        raise InputError(
            f"there is no plan {digest[:64]!r} in {directory}",
            remedy=Message(
                "plans are kept for two weeks on the machine that created them: apply this one there (if there are "
                "several workers, repeat the run until the worker on that machine picks it up), or create a new one "
                "without ",
                Options("--apply"),
            ),
        )
    try:
        return _read_plan(paths[0])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise InputError(
            f"{paths[0]} is not a plan, or was modified: {error}",
            remedy=Message("delete it and create a new plan: run the command without ", Options("--apply")),
        ) from error


def iter_started_plans(directory: Path, cluster_id: str) -> Iterator[SavedKeyPlan]:
    """Yield the readable plans that were applied to this etcd cluster, completely or not."""
    for marker in directory.glob(f"*{_STARTED_SUFFIX}"):
        try:
            plan = load_key_plan(directory, marker.stem)
        except InputError:
            continue
        if plan.header.cluster_id == cluster_id:
            yield plan


def _read_plan(path: Path) -> SavedKeyPlan:
    digest, first, last = hashlib.sha256(), b"", b""
    with path.open("rb") as file:
        for line in file:
            digest.update(line)
            first, last = first or line, line
    if digest.hexdigest() != path.stem:
        raise ValueError("its SHA-256 differs")
    head, tail = json.loads(first), json.loads(last)
    if head.pop("format") != _FORMAT:
        raise InputError(
            f"plan {path.stem[:_SHORT_DIGEST_LENGTH]} was created by another version of etcd-flows, with "
            "other safety checks",
            remedy=Message("create a new plan: run the command without ", Options("--apply")),
        )
    spans = tuple(
        KeyRange(base64.b64decode(start), None if end is None else base64.b64decode(end))
        for start, end in head.pop("spans")
    )
    header = KeyPlanHeader(**{**head, "words": tuple(head["words"]), "omitted": tuple(head["omitted"])}, spans=spans)
    counts: dict[KeyOutcome, tuple[int, int]] = {outcome: tuple(tail["counts"][outcome]) for outcome in KEY_OUTCOMES}
    revisions = (int(tail["revisions"][0]), int(tail["revisions"][1]))
    waves = {base64.b64decode(key): int(wave) for key, wave in tail["waves"].items()}
    prerequisites = {base64.b64decode(key): str(uid) for key, uid in tail["prerequisites"].items()}
    return SavedKeyPlan(
        header,
        path,
        path.stem,
        counts,
        tuple(map(Message.from_data, tail["warnings"])),
        revisions,
        waves,
        prerequisites,
        int(tail["delayed_wave"]),
    )


def _encode_base64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()
