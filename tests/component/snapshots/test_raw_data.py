"""Reading the data directories of members that no longer run."""

import os
import random
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tasks.data.copies.last_writes import get_log_position, list_logged_writes
from tasks.data.snapshots.capture.data_dir_reader import DataDirReader
from tasks.data.snapshots.database import Database
from tasks.data.snapshots.database.bolt_file import META_PAGES_BYTES
from tasks.data.snapshots.database.contents import CHECKSUM_TRAILER_BYTES, SECTOR_BYTES, read_database_contents
from tasks.data.snapshots.replay import records
from tasks.data.snapshots.salvage.index import Doubt
from tasks.data.snapshots.salvage.snapshot import salvage_database
from tasks.errors import SnapshotDamaged
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.install.data_dir_listing import list_local_data_dir, list_remote_data_dir
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tasks.machines.ssh.shell import ScriptOutput
from tests.lab.system import wait_until
from tests.support.config.etcd_specs import make_cluster
from tests.support.etcd.members import Member
from tests.support.snapshots.real_databases import (
    RealDatabase,
    list_log_files,
    read_keys,
    run_etcd,
    write_real_database,
)
from tests.support.snapshots.salvage_trials import (
    DAMAGES,
    DamageableFile,
    SalvageTrial,
    get_release,
    measure_log,
    overwrite_log,
    write_input,
)
from tests.support.ssh.sshd import local_host

pytestmark = pytest.mark.component


@pytest.fixture
def reader(tmp_path: Path) -> DataDirReader:
    (tmp_path / "scratch").mkdir()
    return DataDirReader(replace(make_cluster(), release=get_release()), {}, tmp_path / "scratch")


@pytest.fixture(scope="module")
def truth(tmp_path_factory: pytest.TempPathFactory) -> RealDatabase:
    return write_real_database(DEFAULT_ETCD_VERSION, tmp_path_factory.mktemp("truth"), changes=400)


def read_directory(reader: DataDirReader, data_dir: Path | str) -> Database:
    return reader.copy_and_inspect(reader.cluster.hosts[0], data_dir, is_local=True)


def write_damaged_directory(truth: RealDatabase, damage: str, directory: Path) -> Path:
    disk = DamageableFile(truth.database, truth.older_files, random.Random(0))
    DAMAGES[damage](disk)
    return write_input(truth, "directory", bytes(disk.data), directory)


@pytest.mark.parametrize("damage", ["an older copy of the database", "the last 10% of the pages zeroed", "missing"])
def test_a_member_that_etcd_does_not_start_on_loses_no_write(
    truth: RealDatabase, reader: DataDirReader, damage: str, tmp_path: Path
) -> None:
    if damage == "missing":
        data_dir = write_input(truth, "directory", b"", tmp_path)
        (data_dir / MEMBER_DB_PATH).unlink()
    else:
        data_dir = write_damaged_directory(truth, damage, tmp_path)
    copy = read_directory(reader, data_dir)
    assert (copy.has_whole_log, copy.contents.keys, copy.hashkv) == (True, len(truth.keys), truth.hash)
    assert copy.cluster_id
    storage_versions = {read_database_contents(path).storage_version for path in (copy.path, truth.database)}
    assert len(storage_versions) == 1


def list_copied_sizes(reader: DataDirReader) -> dict[str, int]:
    return {path.name: path.stat().st_size for path in reader.scratch.rglob("*") if path.is_file()}


def test_a_database_without_meta_pages_is_rebuilt_from_the_complete_log_on_its_host(
    truth: RealDatabase, reader: DataDirReader, tmp_path: Path
) -> None:
    data_dir = write_damaged_directory(truth, "both meta pages zeroed", tmp_path)
    copy = reader.copy_and_inspect(local_host(), data_dir)
    assert (copy.has_whole_log, copy.contents.keys, copy.hashkv) == (True, len(truth.keys), truth.hash)


def test_of_a_destroyed_database_with_a_purged_log_only_the_start_is_copied(
    truth: RealDatabase, reader: DataDirReader, tmp_path: Path
) -> None:
    data_dir = write_damaged_directory(truth, "both meta pages zeroed", tmp_path)
    (log_file,) = list_log_files(data_dir)
    log_file.rename(log_file.with_name(f"{1:016x}-{100:016x}.wal"))
    with pytest.raises(SnapshotDamaged, match="is not an etcd database"):
        reader.copy_and_inspect(local_host(), data_dir)
    assert list_copied_sizes(reader) == {"db": META_PAGES_BYTES}
    assert (data_dir / MEMBER_DB_PATH).stat().st_size > META_PAGES_BYTES


def test_a_directory_is_copied_again_only_if_it_has_changed(
    truth: RealDatabase, reader: DataDirReader, tmp_path: Path
) -> None:
    data_dir = write_input(truth, "directory", truth.database.read_bytes(), tmp_path)
    first_copy = read_directory(reader, data_dir)
    (tmp_path / "later").mkdir()
    later_reader = replace(reader, scratch=tmp_path / "later", earlier_copies=[first_copy])
    assert read_directory(later_reader, data_dir) == first_copy
    os.utime(data_dir / MEMBER_DB_PATH, (0, 0))
    assert read_directory(later_reader, data_dir).path.is_relative_to(tmp_path / "later")


def test_a_log_with_a_damaged_end_gives_the_writes_before_it_and_is_not_called_whole(
    truth: RealDatabase, reader: DataDirReader, tmp_path: Path
) -> None:
    data_dir = write_damaged_directory(truth, "an older copy of the database", tmp_path)
    old_revision = read_database_contents(data_dir / MEMBER_DB_PATH).revision
    overwrite_log(data_dir, measure_log(data_dir) - 30_000, b"\xaa" * 30_000)
    copy = read_directory(reader, data_dir)
    assert not copy.has_whole_log
    assert old_revision < copy.contents.revision < max(truth.last_changes.values())


def test_a_damaged_database_with_a_part_of_the_log_is_left_to_a_salvage(
    truth: RealDatabase, reader: DataDirReader, tmp_path: Path
) -> None:
    data_dir = write_damaged_directory(truth, "a leaf page zeroed", tmp_path)
    overwrite_log(data_dir, measure_log(data_dir) // 2, bytes(measure_log(data_dir)))
    with pytest.raises(SnapshotDamaged) as refusal:
        read_directory(reader, data_dir)
    assert "salvage" in str(refusal.value.remedy)


@pytest.mark.extended  # like the other cases of a missing database
@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
@pytest.mark.parametrize("purges_log", [False, True])
def test_the_empty_database_that_etcd_leaves_after_a_failed_start_hides_no_write(
    reader: DataDirReader, version: str, tmp_path: Path, *, purges_log: bool
) -> None:
    truth = write_real_database(version, tmp_path, changes=100, purges_log=purges_log)
    truth.database.unlink()
    with pytest.raises(AssertionError, match="failed to recover v3 backend"), run_etcd(version, truth.data_dir):
        pass
    reader = replace(reader, cluster=replace(reader.cluster, release=replace(get_release(), version=version)))
    copy = read_directory(reader, truth.data_dir)
    assert (copy.has_whole_log, copy.contents.keys) == ((False, 0) if purges_log else (True, len(truth.keys)))


def test_a_copy_with_authentication_has_no_rejected_write_and_still_requires_a_login(
    make_members: Callable[..., list[Member]], reader: DataDirReader
) -> None:
    (member,) = make_members()
    member.start()
    for words in ("put /kept x", "user add root:pw", "user grant-role root root", "user add guest:pw", "auth enable"):
        assert member.etcdctl(*words.split()).returncode == 0
    database = Path(member.host.paths.data_dir, MEMBER_DB_PATH)
    member.stop()
    older_file = database.read_bytes()
    member.start()
    login_timeout = "--dial-timeout=20s"  # on a busy machine, etcd needs seconds to check a password
    assert "permission denied" in member.etcdctl(login_timeout, "--user=guest:pw", "put", "/rejected", "x").stderr
    assert member.etcdctl(login_timeout, "--user=root:pw", "put", "/last", "x").returncode == 0
    member.stop()
    database.write_bytes(older_file)

    copy = read_directory(reader, member.host.paths.data_dir)
    assert Database.from_file(copy.path).digest.trailer_matches
    contents = read_database_contents(copy.path)
    assert (contents.auth_enabled, contents.root_users) == (True, ("root",))
    with copy.serve(reader.cluster) as client:
        assert list(read_keys(client)) == [b"/kept", b"/last"]


@pytest.mark.extended  # it needs a cluster
def test_the_log_of_a_member_that_has_learned_of_its_removal_is_replayed(
    make_members: Callable[..., list[Member]], reader: DataDirReader
) -> None:
    first, removed = make_members(members=2)
    first.start(ready=False)
    removed.start()
    first.wait()
    assert first.etcdctl("put", "/kept", "x").returncode == 0
    with removed.client() as client:
        member_id = client.status().member_id
    wait_until("it is removed", lambda: first.etcdctl("member", "remove", member_id).returncode == 0, 60)
    removed.stop()
    shutil.rmtree(Path(removed.host.paths.data_dir, "member/snap"))
    copy = read_directory(reader, removed.host.paths.data_dir)
    assert (copy.has_whole_log, copy.contents.keys) == (True, 1)


@pytest.mark.parametrize("was_restarted", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_a_young_cluster_that_has_lost_a_member_can_be_read(
    make_members: Callable[..., list[Member]], reader: DataDirReader, *, was_restarted: bool
) -> None:
    """etcd 3.6 takes a raft snapshot with the wrong members when it replays such a log (design.md#voters)."""
    version = NEWEST_ETCD_VERSIONS["3.6"]
    first, second, absent = make_members(version, members=3)
    first.start(ready=False)
    second.start()
    first.wait()
    wait_until("the cluster has its first version", lambda: '"cluster-version":"3.0"' in first.log, 30)
    with first.client() as client:
        for number in range(4):
            client.put(b"large-%d" % number, bytes(600_000))
    (entry,) = (line for line in first.etcdctl("member", "list").stdout.splitlines() if absent.host.peer_url in line)
    assert first.etcdctl("member", "remove", entry.partition(",")[0]).returncode == 0
    wait_until("the cluster has its real version", lambda: '"cluster-version":"3.6"' in first.log, 30)
    if was_restarted:
        first.stop()
        first.start()
    for key in ("kept", "last"):  # only the next write records in the log that one was committed
        assert first.etcdctl("put", key, "x").returncode == 0
    first.stop()

    reader = replace(reader, cluster=replace(first.cluster, release=replace(get_release(), version=version)))
    copy = read_directory(reader, first.host.paths.data_dir)
    assert copy.has_whole_log
    with copy.serve(reader.cluster) as client:
        assert client.get(b"kept")


def test_copies_that_were_made_inside_of_a_data_directory_are_not_listed(tmp_path: Path) -> None:
    live_paths = ["snap/1-1.snap", "snap/db", "wal/0-0.wal"]
    for path in (*live_paths, "db", "snap.bak/db", "snap.bak/1-1.snap", "wal.bak/0-0.wal", "wal/db"):
        (tmp_path / "member" / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "member" / path).touch()

    def run_script(script: str, **_: object) -> ScriptOutput:
        return ScriptOutput(0, subprocess.check_output(["bash", "-c", script]), "", 0.0)

    for listing in (list_local_data_dir(tmp_path), list_remote_data_dir(Mock(run=run_script), str(tmp_path))):
        assert ([file.path for file in listing.files], listing.database_path) == (live_paths, "snap/db")
    assert list_local_data_dir(tmp_path / "member/snap.bak").database_path == "db"


def list_entry_records(data_dir: Path) -> list[records.LogRecord]:
    all_records = records.read_records(list_log_files(data_dir)[-1])
    return [item for item in all_records if isinstance(item, records.LogRecord) and item.kind == records.ENTRY_RECORD]


@pytest.mark.extended  # it needs a cluster
def test_a_last_write_that_only_the_lost_database_showed_as_committed_is_kept_apart(
    make_members: Callable[..., list[Member]], reader: DataDirReader
) -> None:
    first, second = make_members(members=2)
    first.start(ready=False)
    second.start()
    first.wait()
    for key in ("/kept", "/last"):
        assert first.etcdctl("put", key, "x").returncode == 0
    first.stop()
    data_dir = Path(first.host.paths.data_dir)
    (last_write,) = (record for record in list_entry_records(data_dir) if b"/last" in record.data)
    offsets = [record.offset for record in records.read_records(list_log_files(data_dir)[-1])]
    # A kill loses the record of its commit, which etcd flushes only with the next write.
    if later_offsets := [offset for offset in offsets if offset > last_write.offset]:
        overwrite_log(data_dir, later_offsets[0], bytes(measure_log(data_dir)))
    shutil.rmtree(data_dir / "member/snap")

    copy = read_directory(reader, data_dir)
    assert (copy.has_whole_log, copy.contents.keys) == (True, 1)
    assert copy.tail is not None
    (writes,) = list_logged_writes(copy.tail, get_log_position(copy), None)
    assert writes.changes == (("put", b"/last"),)

    # The files of a member that was killed before it flushed its database: a salvage only names the key.
    (data_dir / MEMBER_DB_PATH).parent.mkdir()
    (data_dir / MEMBER_DB_PATH).write_bytes(copy.path.read_bytes()[:-CHECKSUM_TRAILER_BYTES])
    doubts = dict[bytes, Doubt]()
    salvage_database(data_dir, reader.scratch / "salvaged.db", get_release(), doubts.__setitem__)
    assert doubts == {b"/last": "log"}


def test_a_database_from_the_leader_that_was_not_renamed_yet_is_used(
    truth: RealDatabase, reader: DataDirReader, tmp_path: Path
) -> None:
    data_dir = write_damaged_directory(truth, "an older copy of the database", tmp_path)
    index = read_database_contents(truth.database).consistent_index
    shutil.copyfile(truth.database, data_dir / f"member/snap/{index:016x}.snap.db")
    overwrite_log(data_dir, list_entry_records(data_dir)[-20].offset, b"\xaa" * 16)  # a follower has a gap here
    copy = read_directory(reader, data_dir)
    assert (copy.has_whole_log, copy.hashkv) == (True, truth.hash)
    trial = SalvageTrial.salvage_input(truth, data_dir)
    assert (trial.read_keys(), trial.find_false_claims()) == (truth.keys, [])


@pytest.mark.parametrize("is_empty", [pytest.param(True, marks=pytest.mark.extended), False], ids=["empty", "older"])
def test_a_torn_log_is_not_called_whole_if_the_database_has_lost_writes(
    truth: RealDatabase, reader: DataDirReader, tmp_path: Path, *, is_empty: bool
) -> None:
    data_dir = write_damaged_directory(truth, "an older copy of the database", tmp_path)
    if is_empty:
        (data_dir / MEMBER_DB_PATH).unlink()
        overwrite_log(data_dir, 0, b"")  # etcd must not get a link to the log of the truth
        with pytest.raises(AssertionError, match="failed to recover v3 backend"), run_etcd(truth.version, data_dir):
            pass
    for raft_snapshot in data_dir.glob("member/snap/*.snap"):  # the newest one may be later than the damage
        raft_snapshot.unlink()
    offset = max(record.offset for record in list_entry_records(data_dir) if len(record.data) > 2 * SECTOR_BYTES)
    overwrite_log(data_dir, (offset // SECTOR_BYTES + 2) * SECTOR_BYTES, bytes(measure_log(data_dir)))
    copy = read_directory(reader, data_dir)
    assert copy.contents.keys
    assert not copy.has_whole_log
