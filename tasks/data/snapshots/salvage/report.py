"""Salvage data into a new file, list the keys that may be wrong next to it, and report how far it can be trusted."""

import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TextIO, get_args

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import FALLBACK_LEASE_TTL_SECONDS
from tasks.base.config.release import load_default_release
from tasks.base.local.output_files import check_name_unused
from tasks.base.messages import Command, Wording
from tasks.base.output.blocks import Block, CommandLine, Headline, Notes, Table, Text, Tone, truncate_rows
from tasks.base.output.keys import KeyName
from tasks.base.output.report import NamedKeys, RenderOnly, Report, ReportPart
from tasks.base.output.units import plural
from tasks.data.snapshots.database.contents import SalvageVerdict
from tasks.data.snapshots.salvage.index import Doubt
from tasks.data.snapshots.salvage.snapshot import salvage_database
from tasks.data.snapshots.salvage.source import open_salvage_source
from tasks.data.snapshots.salvage.verdict import Origin, Risk
from tasks.errors import InputError
from tasks.machines.timelines.record import MIN_REVISION_BUMP

#: Returns the kind and the namespace of a key, by which doubtful ones are counted.
KeyClassifier = Callable[[bytes], tuple[str, str]]

_MAX_SHOWN_GAPS = 10
_VERDICT_TEXTS: Mapping[SalvageVerdict, tuple[str, Tone]] = {
    "exact": ("EXACT", "ok"),
    "unverified": ("NO LOSS FOUND, BUT NOT VERIFIED", "warning"),
    "inexact": ("NOT EXACT", "warning"),
}
_ORIGIN_TEXTS: Mapping[Origin, str] = {
    "log": "was rebuilt from the write-ahead log, without the database",
    "database-and-log": "has the database, and the later writes from the write-ahead log",
    "database": "has what can be read in the database",
}
_DOUBT_TEXTS: Mapping[Doubt, str] = {
    "damaged": "the newest value is damaged, so the key has an older value or is missing",
    "log": "the write-ahead log has another last write, so the key is wrong unless etcd has rejected that write",
    "zeros": "the value has a block of zeros, which may be damage",
    "lease": f"the key's lease is lost; it was replaced by one that expires after {FALLBACK_LEASE_TTL_SECONDS} s",
    "unreferenced": "the key is from a page that may be outdated, so it may be stale or may have been deleted",
    "gap": "no sign of damage, but a revision that could not be read may have changed or deleted the key",
}
_RISK_TEXTS: Mapping[Risk, str] = {
    "missing-keys": "keys that were written in revisions which could not be read may be missing",
    "transactions": "of a revision that changed several keys, such as the deletion of a prefix, a part may be missing",
    "values": "keys and values may contain garbage: the database has no checksums ({unverified_values} not verified)",
    "outdated-pages": "if the disk has returned an older version of a page, any key may be missing, stale or deleted",
    "later-writes": "writes after revision {revision} are missing, if there were any",
    "access": "leases, users, roles and the authentication setting may be outdated or missing",
    "metadata": "nothing confirms leases, users, roles, the authentication setting, version and revision numbers, "
    "or the revision of the last compaction",
}


class UnreadRevisions(ReportPart):
    """Revisions that could not be read, or only in part."""

    first: int
    last: int | None
    """Null if it is unknown where they end."""

    @property
    def text(self) -> str:
        """The range in words."""
        if self.last is None:
            return f"{self.first} and later, if there were any"
        return str(self.first) if self.first == self.last else f"{self.first} to {self.last}"


class DoubtfulKey(KeyName):
    """A line in the list of keys that may be wrong."""

    reason: Doubt


class DoubtfulGroup(ReportPart):
    """The keys that may be wrong, of one kind of Kubernetes objects in one namespace."""

    resource: str
    """The Kubernetes resource; empty for keys that are not Kubernetes objects."""
    namespace: str
    counts: dict[Doubt, int]
    """Number of keys for each reason."""


class SalvageReport(Report):
    """Output of ``salvage``."""

    snapshot: str
    verdict: SalvageVerdict
    """`exact`: etcd has rebuilt all data from a write-ahead log with every write of the member. `unverified`: no loss
    was found. `inexact`: data is lost or wrong, or may be."""
    origin: Origin
    """Where the data is from: the write-ahead log alone, that log replayed onto the database, or the database alone."""
    revision: int
    key_count: NamedKeys[int]
    certain_keys: int
    """Number of `keys` whose value the write-ahead log confirms as the member's last one."""
    unverified_keys: int
    """Number of `keys` that are not confirmed, but show no sign of damage. The remaining ones may be wrong."""
    unverified_values: int
    leases: int
    users: int
    roles: int
    auth_enabled: bool
    auth_turned_off: bool
    """Whether authentication was enabled, but is off in the snapshot, since no user with the role root is left."""
    has_history: bool
    """Whether the history is kept. If it is not, all revisions before the newest are marked as compacted."""
    damage: list[str]
    unread_revisions: list[UnreadRevisions]
    doubtful_keys: list[DoubtfulGroup]
    doubtful_keys_file: str | None
    """Has one JSON object for each of these keys, with `key`, `key_base64` and `reason`; null if there are none."""
    unlisted_risks: list[Risk]
    """What can be wrong without being listed."""
    restore_command: RenderOnly[Wording]

    def render(self) -> Iterator[Block]:
        """Yield the verdict, the damage, what may be wrong, and the next step."""
        verdict, tone = _VERDICT_TEXTS[self.verdict]
        yield Headline(f"{verdict}: {self._describe_certainty()}", tone)
        if self.auth_turned_off:
            yield Text(
                "AUTHENTICATION IS TURNED OFF in the snapshot: no user with the role root is left, so nobody could "
                "have logged in to repair that. Keep clients away from the restored cluster until you have added the "
                "lost users and roles, and have run `etcdctl auth enable`."
            )
        yield Text(f"{self.snapshot} is at revision {self.revision}, and {_ORIGIN_TEXTS[self.origin]}.")
        yield Text(
            f"It has {plural(self.leases, 'lease')}, {plural(self.users, 'user')} and {plural(self.roles, 'role')}. "
            f"Authentication is {'enabled' if self.auth_enabled else 'off'}."
            + ("" if self.has_history else " Older revisions are not kept.")
        )
        yield Notes(self.damage or ["none was found"], "Damage in the input:")
        gaps = [gap.text for gap in self.unread_revisions[-_MAX_SHOWN_GAPS:]]
        if earlier_gaps := len(self.unread_revisions) - len(gaps):
            gaps.insert(0, f"{plural(earlier_gaps, 'earlier range')} (--json shows all)")
        yield Notes(gaps, "Revisions that could not be read, or only in part:")
        yield from self._render_doubts()
        numbers = {"revision": self.revision, "unverified_values": self.unverified_values}
        risks = [_RISK_TEXTS[risk].format_map(numbers) for risk in self.unlisted_risks]
        yield Notes(risks, "What can be wrong without being listed:")
        yield Text("Keep the damaged data. Restore this snapshot only if no intact member or backup is good enough.")
        if self.restore_command:
            yield CommandLine(self.restore_command, "to plan the restore")
        else:
            yield from self._render_manual_restore()

    def _describe_certainty(self) -> str:
        parts = [f"{self.certain_keys} of {plural(self.key_count, 'key')} certainly right"]
        if self.unverified_keys:
            parts.append(f"{self.unverified_keys} without a sign of damage")
        if doubtful_keys := self.key_count - self.certain_keys - self.unverified_keys:
            parts.append(f"{doubtful_keys} doubtful")
        listed_keys = sum(sum(group.counts.values()) for group in self.doubtful_keys)
        if absent_keys := listed_keys - doubtful_keys:
            parts.append(f"{absent_keys} more may be missing")
        return ", ".join(parts)

    def _render_manual_restore(self) -> Iterator[Block]:
        words = ["etcdutl", "snapshot", "restore", self.snapshot, "--data-dir", f"{self.snapshot}.etcd"]
        words += ["--bump-revision", str(MIN_REVISION_BUMP), "--mark-compacted"]
        yield CommandLine(shlex.join(words), "to restore it into a new directory")
        yield Text("To replace a member's data, add its --name, --initial-advertise-peer-urls and --initial-cluster.")

    def _render_doubts(self) -> Iterator[Block]:
        doubts = [doubt for doubt in get_args(Doubt) if any(doubt in group.counts for group in self.doubtful_keys)]
        rows = [
            (group.resource or "(other keys)", group.namespace, *(group.counts.get(doubt, "") for doubt in doubts))
            for group in self.doubtful_keys
        ]
        title = f"Keys that may be wrong, by reason; {self.doubtful_keys_file} lists each one:"
        yield Table.of(("kind", "namespace", *doubts), truncate_rows(rows), title=title)
        yield Notes([f"{doubt}: {_DOUBT_TEXTS[doubt]}" for doubt in doubts], "Reasons:")


class _DoubtList:
    """Writes the keys that may be wrong to a file, and counts them by kind and namespace."""

    def __init__(self, file: TextIO, classify: KeyClassifier) -> None:
        self._file, self._classify = file, classify
        self._counts = defaultdict[tuple[str, str], Counter[Doubt]](Counter)

    def add(self, key: bytes, doubt: Doubt) -> None:
        """Add a key."""
        self._file.write(DoubtfulKey(**KeyName.from_bytes(key).model_dump(), reason=doubt).model_dump_json() + "\n")
        self._counts[self._classify(key)][doubt] += 1

    def list_groups(self) -> list[DoubtfulGroup]:
        """Return the groups, those with the most keys for the strongest reasons first."""
        groups = [
            DoubtfulGroup(resource=resource, namespace=namespace, counts=counts)
            for (resource, namespace), counts in self._counts.items()
        ]
        return sorted(groups, key=lambda group: [-group.counts.get(doubt, 0) for doubt in get_args(Doubt)])


def salvage_to_file(source: str, snapshot: Path, cluster: Cluster | None, classify: KeyClassifier) -> SalvageReport:
    """Salvage a path, or ``HOST:PATH`` of the cluster. For errors, see :func:`~.snapshot.salvage_database`."""
    keys_path = snapshot.with_name(f"{snapshot.name}.keys.jsonl")
    _check_new_files(Path(source), snapshot, keys_path)
    release = cluster.release if cluster else load_default_release()
    with open_salvage_source(source, cluster) as local_source, _create_key_list(keys_path, classify) as doubt_list:
        salvage = salvage_database(local_source, snapshot, release, doubt_list.add)
    groups = doubt_list.list_groups()
    return SalvageReport(
        snapshot=str(snapshot),
        verdict=salvage.verdict,
        origin=salvage.origin,
        revision=salvage.revision,
        key_count=salvage.keys,
        certain_keys=salvage.certain_keys,
        unverified_keys=salvage.keys - salvage.certain_keys - salvage.doubtful_keys,
        unverified_values=salvage.unverified_values,
        leases=salvage.leases,
        users=salvage.users,
        roles=salvage.roles,
        auth_enabled=salvage.auth_enabled,
        auth_turned_off=salvage.auth_turned_off,
        has_history=salvage.has_history,
        damage=salvage.damage,
        unread_revisions=[UnreadRevisions(first=gap.first, last=gap.last) for gap in salvage.gaps],
        doubtful_keys=groups,
        doubtful_keys_file=str(keys_path) if groups else None,
        unlisted_risks=salvage.risks,
        restore_command=Command("disaster-restore", "--file", str(snapshot), "--plan") if cluster else "",
    )


def _check_new_files(source: Path, *paths: Path) -> None:
    for path in paths:
        check_name_unused(path, "remove it, or choose another name for the new file")
        if path.resolve().is_relative_to(source.resolve()):
            raise InputError(f"{path} is inside {source}, which must not change", remedy="choose another directory")


@contextmanager
def _create_key_list(path: Path, classify: KeyClassifier) -> Iterator[_DoubtList]:
    """The file is only kept if the block succeeds, and has added a key."""
    try:
        path.touch(0o600, exist_ok=False)
    except OSError as error:
        raise InputError(f"could not write {path}: {error.strerror}", remedy="choose another directory") from error
    is_needed = False
    try:
        with path.open("w", encoding="utf-8") as file:
            yield _DoubtList(file, classify)
        is_needed = path.stat().st_size > 0
    finally:
        if not is_needed:
            path.unlink()
