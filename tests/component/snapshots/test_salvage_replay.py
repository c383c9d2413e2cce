"""A salvage gives back what the write-ahead log has, compared with what real members of etcd 3.4 to 3.7 had."""

import hashlib
import random
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from itertools import pairwise
from pathlib import Path

import pytest

from tasks.data.snapshots.database.contents import read_database_contents
from tasks.data.snapshots.replay import records
from tasks.data.snapshots.salvage.snapshot import salvage_database
from tasks.errors import ReleaseError
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.support.etcd.members import raw_client
from tests.support.snapshots.manual_tricks import try_manual_tricks
from tests.support.snapshots.real_databases import (
    RealDatabase,
    list_log_files,
    read_keys,
    run_etcd,
    run_restored_etcd,
    write_real_database,
)
from tests.support.snapshots.salvage_trials import (
    DAMAGES,
    PAGE_BYTES,
    VERSIONS,
    DamageableFile,
    SalvageTrial,
    find_mistakes,
    get_release,
    measure_log,
    overwrite_log,
    write_input,
)

pytestmark = pytest.mark.component

GetTruth = Callable[..., RealDatabase]
OLDER_DATABASE = "an older copy of the database"
ALL_VERSIONS = [
    pytest.param(version, marks=() if version == DEFAULT_ETCD_VERSION else pytest.mark.extended) for version in VERSIONS
]


@pytest.fixture(scope="module")
def get_truth(tmp_path_factory: pytest.TempPathFactory) -> GetTruth:
    @cache
    def write_truth(version: str = DEFAULT_ETCD_VERSION, *, purges_log: bool = False) -> RealDatabase:
        return write_real_database(version, tmp_path_factory.mktemp("truth"), changes=400, purges_log=purges_log)

    return write_truth


def write_damaged_directory(truth: RealDatabase, damage: str, directory: Path, seed: int = 0) -> Path:
    disk = DamageableFile(truth.database, truth.older_files, random.Random(seed))
    if damage:
        DAMAGES[damage](disk)
    return write_input(truth, "directory", bytes(disk.data), directory)


def hash_files(directory: Path) -> dict[Path, bytes]:
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in directory.rglob("*") if path.is_file()}


def find_entry_offsets(data_dir: Path) -> list[int]:
    all_records = records.read_records(list_log_files(data_dir)[-1])
    return [
        record.offset
        for record in all_records
        if isinstance(record, records.LogRecord) and record.kind == records.ENTRY_RECORD
    ]


@pytest.mark.parametrize("version", ALL_VERSIONS)
@pytest.mark.parametrize("damage", [OLDER_DATABASE, "the last 10% of the pages zeroed", "empty", "missing"])
def test_a_complete_log_gives_back_everything_and_the_input_is_unchanged(
    get_truth: GetTruth, version: str, damage: str, tmp_path: Path
) -> None:
    truth = get_truth(version)
    if damage in DAMAGES:
        source = write_damaged_directory(truth, damage, tmp_path)
    else:
        source = write_input(truth, "directory", b"", tmp_path)
    if damage == "missing":
        (source / MEMBER_DB_PATH).unlink()
    files = hash_files(source)
    trial = SalvageTrial.salvage_input(truth, source)
    assert (trial.salvage.verdict, trial.salvage.certain_keys, trial.doubts) == ("exact", len(truth.keys), {})
    assert (trial.read_keys(), trial.find_false_claims()) == (truth.keys, [])
    assert trial.salvage.damage
    contents, true_contents = read_database_contents(trial.snapshot), read_database_contents(truth.database)
    assert (contents.leases, contents.users) == (true_contents.leases, true_contents.users)
    assert contents.members == true_contents.members, "a restore recognizes the cluster by them"
    assert hash_files(source) == files
    assert sorted(path.name for path in tmp_path.iterdir()) == ["input", "salvaged.db"]


@pytest.mark.parametrize("version", ALL_VERSIONS)
@pytest.mark.parametrize("damage", [OLDER_DATABASE, "the root page zeroed"])
def test_a_purged_log_is_replayed_onto_the_newest_intact_state(
    get_truth: GetTruth, version: str, damage: str, tmp_path: Path
) -> None:
    truth = get_truth(version, purges_log=True)
    trial = SalvageTrial.run(truth, "directory", damage, 0, tmp_path / "trial")
    assert (trial.salvage.verdict, trial.salvage.origin) == ("unverified", "database-and-log")
    assert 0 < trial.salvage.certain_keys < len(truth.keys)
    with run_restored_etcd(version, trial.snapshot) as client:
        assert read_keys(client) == truth.keys


def test_nothing_is_replayed_onto_a_damaged_database(get_truth: GetTruth, tmp_path: Path) -> None:
    truth = get_truth(purges_log=True)
    source = write_damaged_directory(truth, OLDER_DATABASE, tmp_path)
    revision = read_database_contents(source / MEMBER_DB_PATH).revision
    disk = DamageableFile(source / MEMBER_DB_PATH, [], random.Random(0))
    disk.zero(disk.leaves[1])
    (source / MEMBER_DB_PATH).write_bytes(disk.data)
    salvage = SalvageTrial.salvage_input(truth, source).salvage
    assert (salvage.verdict, salvage.origin, salvage.revision) == ("inexact", "database", revision)


def test_nothing_is_replayed_onto_the_database_of_another_cluster(get_truth: GetTruth, tmp_path: Path) -> None:
    other_dir = tmp_path / "other"
    with run_etcd(DEFAULT_ETCD_VERSION, other_dir, "--initial-cluster-token=other") as client:
        for _ in range(250):  # until the purged log continues its index
            client.put(b"/other", b"x")
    truth = get_truth(purges_log=True)
    trial = SalvageTrial.run_on(truth, "directory", (other_dir / MEMBER_DB_PATH).read_bytes(), tmp_path / "trial")
    assert (trial.salvage.verdict, list(trial.read_keys())) == ("inexact", [b"/other"])


def test_the_last_write_of_a_killed_member_is_kept(tmp_path: Path) -> None:
    truth = RealDatabase(DEFAULT_ETCD_VERSION, tmp_path / "killed", tmp_path / "none.db")
    with run_etcd(truth.version, tmp_path / "data") as client:
        raw_client(client).put(b"/lock", b"x", lease=raw_client(client).lease(90_000))
        client.put(b"/last", b"acknowledged, but not marked as committed")
        truth.keys = read_keys(client)
        shutil.copytree(tmp_path / "data/member/wal", truth.data_dir / "member/wal", ignore=lambda *_: ["0.tmp"])
    trial = SalvageTrial.salvage_input(truth, truth.data_dir)
    assert (trial.salvage.verdict, trial.read_keys()) == ("exact", truth.keys)


@pytest.mark.parametrize("message", ["crc mismatch", "max entry size limit exceeded", "cannot use none as id"])
def test_damage_in_the_log_before_the_database_is_reported_and_loses_nothing(
    get_truth: GetTruth, message: str, tmp_path: Path
) -> None:
    truth = get_truth()
    source = write_damaged_directory(truth, OLDER_DATABASE, tmp_path)
    offsets = find_entry_offsets(source)
    offset, garbage = {
        "crc mismatch": (offsets[50] + 30, b"\xaa\xaa"),
        "max entry size limit exceeded": (offsets[50] + 4, b"\xaa"),
        "cannot use none as id": (0, bytes(4096)),
    }[message]
    overwrite_log(source, offset, garbage)
    trial = SalvageTrial.salvage_input(truth, source)
    assert (trial.salvage.verdict, trial.read_keys()) == ("unverified", truth.keys)
    assert f"the write-ahead log is damaged in 1 place of {list_log_files(source)[0].name}" in trial.salvage.damage


@pytest.mark.parametrize(("garbage", "verdict"), [(b"\xaa", "inexact"), (b"\0", "unverified")])
def test_a_log_whose_end_is_lost_confirms_no_key(
    get_truth: GetTruth, garbage: bytes, verdict: str, tmp_path: Path
) -> None:
    """Zeros in the last record are what a power cut leaves of a write that was never acknowledged."""
    truth = get_truth()
    source = write_input(truth, "directory", b"", tmp_path)
    for raft_snapshot in source.glob("member/snap/*.snap"):  # the newest one may be later than the damage
        raft_snapshot.unlink()
    offsets = find_entry_offsets(source)
    last_large_entry = max(start for start, end in pairwise(offsets) if end - start > 1400)
    overwrite_log(source, last_large_entry + 100, garbage * (measure_log(source) - last_large_entry))
    trial = SalvageTrial.salvage_input(truth, source)
    assert (trial.salvage.verdict, trial.salvage.origin, trial.salvage.certain_keys) == (verdict, "log", 0)
    assert trial.find_false_claims() == []


def test_a_raft_snapshot_shows_that_a_log_has_lost_its_end_without_a_trace(get_truth: GetTruth, tmp_path: Path) -> None:
    source = write_input(get_truth(), "directory", b"", tmp_path)
    overwrite_log(source, find_entry_offsets(source)[200], bytes(measure_log(source)))
    salvage = SalvageTrial.salvage_input(get_truth(), source).salvage
    assert (salvage.verdict, salvage.origin, salvage.certain_keys) == ("inexact", "log", 0)


def test_a_record_in_the_database_shows_that_a_log_has_lost_its_end(get_truth: GetTruth, tmp_path: Path) -> None:
    truth = get_truth()
    disk = DamageableFile(truth.database, [], random.Random(0))
    pages = {page: disk.data[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] for page in range(disk.meta.pages)}
    roots = [page for page, content in pages.items() if b"consistent_index" in content]
    disk.zero(*roots, *disk.leaves[-12:-2])
    source = write_input(truth, "directory", bytes(disk.data), tmp_path)
    for raft_snapshot in source.glob("member/snap/*.snap"):
        raft_snapshot.unlink()
    overwrite_log(source, find_entry_offsets(source)[-10], bytes(measure_log(source)))
    salvage = SalvageTrial.salvage_input(truth, source).salvage
    assert (salvage.verdict, salvage.origin, salvage.certain_keys) == ("inexact", "log", 0)


def test_garbage_in_the_unused_end_of_pages_costs_no_key(get_truth: GetTruth, tmp_path: Path) -> None:
    truth = get_truth(purges_log=True)
    disk = DamageableFile(truth.database, [], random.Random(0))
    page_ends = [(page + 1) * PAGE_BYTES for page in (disk.meta.root, *disk.leaves)]
    unused_ends = [end for end in page_ends if not any(disk.data[end - 200 : end])]
    assert len(unused_ends) > 10
    for end in unused_ends:
        disk.data[end - 100 : end] = disk.rng.randbytes(100)
    trial = SalvageTrial.salvage_input(truth, write_input(truth, "directory", bytes(disk.data), tmp_path))
    assert trial.find_mistakes() == {}


def test_a_salvage_without_etcd_is_refused_instead_of_losing_what_the_log_has(
    get_truth: GetTruth, tmp_path: Path
) -> None:
    source = write_damaged_directory(get_truth(), OLDER_DATABASE, tmp_path)
    release = replace(get_release(), source=str(source), cache=tmp_path / "cache")
    with pytest.raises(ReleaseError) as refusal:
        salvage_database(source, tmp_path / "salvaged.db", release, lambda *_: None)
    assert "ETCD_FLOWS_RELEASES" in str(refusal.value.remedy)
    assert not (tmp_path / "salvaged.db").exists()


@pytest.mark.extended  # it starts etcd hundreds of times
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("log", ["complete", "purged", "damaged"])
def test_a_salvage_is_never_worse_than_stock_etcd_with_a_manual_trick(
    get_truth: GetTruth, version: str, log: str, tmp_path: Path
) -> None:
    truth, working_tricks = get_truth(version, purges_log=log == "purged"), 0
    for seed, damage in enumerate(["", *DAMAGES]):
        directory = tmp_path / "trial"
        directory.mkdir()
        source, rng = write_damaged_directory(truth, damage, directory, seed), random.Random(seed)
        if log == "damaged":
            overwrite_log(source, rng.randrange(measure_log(source)), rng.choice([bytes(4096), rng.randbytes(8)]))
        trial = SalvageTrial.salvage_input(truth, source, damage)
        assert trial.find_false_claims() == [], (damage, trial.salvage)
        for trick, keys in try_manual_tricks(version, source):
            own_mistakes, manual_mistakes = trial.find_mistakes(), find_mistakes(keys, truth)
            assert len(own_mistakes) <= len(manual_mistakes), (damage, trick, own_mistakes, manual_mistakes)
            working_tricks += 1
        shutil.rmtree(directory)
    assert working_tricks
