"""Damage a real database, salvage it, and compare the result and its report with the truth.

``python -m tests.support.snapshots.salvage_trials`` prints the table of which docs/sizes.md has some rows.
"""

import random
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from itertools import product
from pathlib import Path
from typing import Literal, get_args

import pytest

from tasks.base.config.release import RELEASES_VARIABLE, ReleaseSpec
from tasks.base.protobuf_fields import iter_protobuf_fields, read_varint
from tasks.data.snapshots.database.bolt_file import BUCKET_HEADER, BoltFile
from tasks.data.snapshots.database.contents import read_compacted_revision
from tasks.data.snapshots.salvage.index import Doubt
from tasks.data.snapshots.salvage.items import get_revision
from tasks.data.snapshots.salvage.snapshot import salvage_database
from tasks.data.snapshots.salvage.verdict import Risk, Salvage
from tasks.machines.etcd.rpc import KeyValue
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tests.lab import releases
from tests.support.etcd import debian_etcd
from tests.support.snapshots.real_databases import OLDER_FILES, RealDatabase, list_log_files, write_real_database

VERSIONS = (debian_etcd.VERSION, *NEWEST_ETCD_VERSIONS.values())
PAGE_BYTES = 4096
#: A data directory, its database alone, or a snapshot.
InputKind = Literal["directory", "database", "snapshot"]
Mistake = Literal["missing", "stale", "garbage", "returned"]


class DamageableFile:
    """The contents of a database file, which can be damaged, and the pages that it had in use before."""

    def __init__(self, path: Path, older_files: list[bytes], rng: random.Random) -> None:
        self.data, self.rng, self._older_files = bytearray(path.read_bytes()), rng, older_files
        self.branches, self.leaves, self.overflow_pages = list[int](), list[int](), list[int]()
        with BoltFile(path) as file:
            self.meta = file.meta
            pending = [BUCKET_HEADER.unpack_from(file.buckets()[b"key"])[0]]
            while pending:
                page = pending.pop()
                children = file.child_pages(page)
                (self.leaves if children is None else self.branches).append(page)
                pending += [child for _, child in reversed(children or ())]
                overflow = int.from_bytes(file.data[page * PAGE_BYTES + 12 : page * PAGE_BYTES + 16], "little")
                self.overflow_pages += range(page + 1, page + 1 + overflow)
        self.used_pages = [self.meta.root, *self.branches, *self.leaves, *self.overflow_pages]

    def zero(self, *pages: int) -> None:
        for page in pages:
            self.data[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = bytes(PAGE_BYTES)

    def scramble(self, *pages: int, size: int = PAGE_BYTES) -> None:
        """Write ``size`` bytes of garbage into each page."""
        for page in pages:
            start = page * PAGE_BYTES + self.rng.randrange(PAGE_BYTES // size) * size
            self.data[start : start + size] = self.rng.randbytes(size)

    def revert(self, *pages: int) -> None:
        """Lose writes: give each page one of its earlier contents."""
        for page in pages:
            part = slice(page * PAGE_BYTES, (page + 1) * PAGE_BYTES)
            versions = {file[part].ljust(PAGE_BYTES, b"\0") for file in self._older_files} - {bytes(self.data[part])}
            self.data[part] = self.rng.choice(sorted(versions) or [bytes(PAGE_BYTES)])

    def revert_all(self) -> None:
        """Put back the file from after half of the changes, which is older than the newest raft snapshot."""
        self.data = bytearray(self._older_files[OLDER_FILES // 2 + 1])

    def lose_last_writes(self) -> None:
        """A power cut with a disk that ignores fsync: each page that was changed recently may have its old contents."""
        older_file = self.rng.choice(self._older_files[-5:]).ljust(len(self.data), b"\0")
        for page in range(self.meta.pages):
            if self.rng.random() < 0.5:
                part = slice(page * PAGE_BYTES, (page + 1) * PAGE_BYTES)
                self.data[part] = older_file[part]

    def truncate(self, share: float) -> None:
        del self.data[int(self.meta.pages * share) * PAGE_BYTES :]

    def sample_pages(self, share: float) -> list[int]:
        return self.rng.sample(range(self.meta.pages), max(1, round(self.meta.pages * share)))


DAMAGES: Mapping[str, Callable[[DamageableFile], None]] = {
    "one meta page zeroed": lambda disk: disk.zero(disk.rng.randrange(2)),
    "both meta pages zeroed": lambda disk: disk.zero(0, 1),
    "the root page zeroed": lambda disk: disk.zero(disk.meta.root),
    "a branch page zeroed": lambda disk: disk.zero(disk.rng.choice(disk.branches)),
    "a leaf page zeroed": lambda disk: disk.zero(disk.rng.choice(disk.leaves)),
    "the newest leaf page zeroed": lambda disk: disk.zero(disk.leaves[-1]),
    "an overflow page zeroed": lambda disk: disk.zero(disk.rng.choice(disk.overflow_pages)),
    "garbage in an overflow page": lambda disk: disk.scramble(disk.rng.choice(disk.overflow_pages)),
    "garbage in 10 sectors": lambda disk: disk.scramble(*disk.rng.sample(disk.used_pages, 10), size=512),
    "an outdated page": lambda disk: disk.revert(disk.rng.choice(disk.used_pages)),
    "an outdated root or branch page": lambda disk: disk.revert(disk.rng.choice([disk.meta.root, *disk.branches[:2]])),
    "half of the last writes lost": DamageableFile.lose_last_writes,
    "1% of all pages zeroed": lambda disk: disk.zero(*disk.sample_pages(0.01)),
    "garbage in 1% of all pages": lambda disk: disk.scramble(*disk.sample_pages(0.01)),
    "the last 10% of the file cut off": lambda disk: disk.truncate(0.9),
    "the last 10% of the pages zeroed": lambda disk: disk.zero(*range(disk.meta.pages * 9 // 10, disk.meta.pages)),
    "an older copy of the database": DamageableFile.revert_all,
}
_OUTDATING_DAMAGES = ("an outdated page", "an outdated root or branch page", "half of the last writes lost")


@cache
def get_release() -> ReleaseSpec:
    """Return the source of etcd for replays: the releases of the tests, and a cache that is kept like them."""
    mirror, cache_dir = releases.ensure_mirror(), releases.cache_dir() / "home/.cache/etcd-flows"
    return ReleaseSpec(DEFAULT_ETCD_VERSION, str(mirror), None, cache_dir, version_set=False)


def use_test_releases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the command ``salvage`` in this process get etcd from :func:`get_release`, without a cluster file."""
    release = get_release()
    monkeypatch.setenv(RELEASES_VARIABLE, release.source)
    monkeypatch.setenv("ETCD_FLOWS_TEST_CACHE", str(releases.cache_dir()))  # by default, it depends on HOME
    monkeypatch.setenv("HOME", str(release.cache.parent.parent))


def write_input(truth: RealDatabase, kind: InputKind, content: bytes, directory: Path) -> Path:
    """Write an input for a salvage with this content of the database; returns its path."""
    if kind != "directory":
        (directory / "input.db").write_bytes(content)
        return directory / "input.db"
    data_dir = directory / "input"
    shutil.copytree(truth.data_dir / "member/snap", data_dir / "member/snap")
    (data_dir / MEMBER_DB_PATH).write_bytes(content)
    (data_dir / "member/wal").mkdir()
    for log_file in list_log_files(truth.data_dir):
        (data_dir / "member/wal" / log_file.name).hardlink_to(log_file)
    return data_dir


def measure_log(data_dir: Path) -> int:
    """Return the number of used bytes in the newest file of a log."""
    return len(list_log_files(data_dir)[-1].read_bytes().rstrip(b"\0"))


def overwrite_log(data_dir: Path, offset: int, content: bytes) -> None:
    """Overwrite a part of the newest file of a log."""
    log_file = list_log_files(data_dir)[-1]
    original = log_file.read_bytes()
    log_file.unlink()  # it may be a link to the truth
    with log_file.open("wb") as file:
        file.write(original.rstrip(b"\0"))
        file.truncate(len(original))
        file.seek(offset)
        file.write(content)


def find_mistakes(keys: Mapping[bytes, KeyValue], truth: RealDatabase) -> dict[bytes, Mistake]:
    """Return the keys that differ from the truth."""
    mistakes = dict[bytes, Mistake]()
    for key in keys.keys() | truth.keys.keys():
        if key not in keys:
            mistakes[key] = "missing"
        elif key not in truth.keys:
            mistakes[key] = "returned"
        elif keys[key] != truth.keys[key]:
            mistakes[key] = "garbage" if keys[key].mod_revision == truth.keys[key].mod_revision else "stale"
    return mistakes


@dataclass(frozen=True)
class SalvageTrial:
    """A salvage, and the file that it has written."""

    truth: RealDatabase
    damage: str
    snapshot: Path
    salvage: Salvage
    doubts: dict[bytes, Doubt]

    @classmethod
    def run(cls, truth: RealDatabase, kind: InputKind, damage: str, seed: int, directory: Path) -> SalvageTrial:
        """Apply one of the :data:`DAMAGES`, or none if ``damage`` is empty, and salvage the result."""
        disk = DamageableFile(
            truth.snapshot if kind == "snapshot" else truth.database, truth.older_files, random.Random(seed)
        )
        if damage:
            DAMAGES[damage](disk)
        return cls.run_on(truth, kind, bytes(disk.data), directory, damage)

    @classmethod
    def run_on(
        cls, truth: RealDatabase, kind: InputKind, content: bytes, directory: Path, damage: str = ""
    ) -> SalvageTrial:
        """Salvage a database with this content, in a directory that is emptied first."""
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        return cls.salvage_input(truth, write_input(truth, kind, content, directory), damage)

    @classmethod
    def salvage_input(cls, truth: RealDatabase, source: Path, damage: str = "") -> SalvageTrial:
        """Salvage an input into a file next to it."""
        doubts, snapshot = dict[bytes, Doubt](), source.with_name("salvaged.db")
        salvage = salvage_database(source, snapshot, get_release(), doubts.__setitem__)
        return cls(truth, damage, snapshot, salvage, doubts)

    def read_keys(self) -> dict[bytes, KeyValue]:
        """Return the keys in the snapshot, without starting etcd."""
        keys = dict[bytes, KeyValue]()
        with BoltFile(self.snapshot) as file:
            for position, record in file.items(b"key"):
                fields = {number: content for number, _, content in iter_protobuf_fields(record)}
                numbers = (read_varint(fields.get(number, b"\0"), 0)[0] for number in (2, 3, 4, 6))
                keys[fields[1]] = KeyValue(fields[1], fields.get(5, b""), *numbers)
                if position[17:] == b"t":
                    del keys[fields[1]]
        return keys

    def find_mistakes(self) -> dict[bytes, Mistake]:
        """Return the keys that differ from the truth."""
        return find_mistakes(self.read_keys(), self.truth)

    def find_false_claims(self) -> list[str]:
        """Return the mistakes that the report neither lists, nor covers by a risk that is their real cause."""
        false_claims = []
        if self.salvage.verdict == "exact" and _read_history(self.snapshot) != _read_history(self.truth.database):
            false_claims.append("the history differs")
        keys, true_keys = self.read_keys(), self.truth.keys
        right_keys = {key for key in keys.keys() & true_keys.keys() if keys[key].value == true_keys[key].value}
        if self.salvage.certain_keys > len(right_keys - self.doubts.keys()):
            false_claims.append(f"fewer than {self.salvage.certain_keys} keys are right")
        for key, mistake in find_mistakes(keys, self.truth).items():
            is_covered = key in self.doubts or not self._find_causes(key, mistake).isdisjoint(self.salvage.risks)
            if self.salvage.verdict == "exact" or not is_covered:
                false_claims.append(f"{key!r} is {mistake}, last changed at {self.truth.last_changes.get(key)}")
        return false_claims

    def _find_causes(self, key: bytes, mistake: Mistake) -> set[Risk]:
        revision, gaps = self.truth.last_changes.get(key, 0), self.salvage.gaps
        is_in_gap = any(gap.first <= revision <= (gap.last or revision) for gap in gaps)
        causes: dict[Risk, bool] = {
            "values": mistake == "garbage",
            "missing-keys": mistake == "missing" and is_in_gap,
            "transactions": revision in self.truth.shared_revisions,
            "later-writes": revision > self.salvage.revision,
            "outdated-pages": self.damage in _OUTDATING_DAMAGES,
        }
        return {risk for risk, is_cause in causes.items() if is_cause}


def _read_history(database: Path) -> list[tuple[bytes, bytes]]:
    """The records of a database, except for deletions that are compacted: etcd 3.4 keeps fewer of those."""
    with BoltFile(database) as file:
        compacted = read_compacted_revision(file)
        return [
            (position, record)
            for position, record in file.items(b"key")
            if position[17:] != b"t" or get_revision(position) > compacted
        ]


def _measure(truths: list[RealDatabase], kind: InputKind, damage: str, seeds: int, directory: Path) -> list[str]:
    """The wrong keys of each kind in an average trial, and how many of all were listed."""
    mistakes, listed_keys = Counter[Mistake](), 0
    for truth, seed in product(truths, range(seeds)):
        trial = SalvageTrial.run(truth, kind, damage, seed, directory)
        assert not trial.find_false_claims(), (truth.version, kind, damage, seed)
        wrong_keys = trial.find_mistakes()
        mistakes.update(wrong_keys.values())
        listed_keys += len(wrong_keys.keys() & trial.doubts.keys())
    if not mistakes:
        return ["0", ""]
    averages = (f"{mistakes[mistake] / (len(truths) * seeds):.1f}" for mistake in get_args(Mistake))
    return [" / ".join(averages), f"{listed_keys} of {mistakes.total()}"]


def main(changes: int = 4000, seeds: int = 1) -> None:
    with tempfile.TemporaryDirectory() as directory:
        young, purged = list[RealDatabase](), list[RealDatabase]()
        for (seed, version), truths in product(enumerate(VERSIONS), (young, purged)):
            member_dir = Path(tempfile.mkdtemp(dir=directory))
            truths.append(write_real_database(version, member_dir, changes, seed, purges_log=truths is purged))
            print(f"etcd {version}: {len(truths[-1].keys)} keys, {truths[-1].snapshot.stat().st_size} bytes")
        print("| damage | complete log | purged log | listed | database alone | listed |")
        for damage in DAMAGES:
            with_log, _ = _measure(young, "directory", damage, seeds, Path(directory, "trial"))
            with_purged_log = _measure(purged, "directory", damage, seeds, Path(directory, "trial"))
            alone = _measure(purged, "database", damage, seeds, Path(directory, "trial"))
            print("|", " | ".join([damage, with_log, *with_purged_log, *alone]), "|", flush=True)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
