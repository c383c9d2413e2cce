"""A replay reads the database while a real etcd writes it, and must not take a reused page for the end."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tasks.data.snapshots.database.bolt_file import BoltFile, BoltItem
from tasks.data.snapshots.database.contents import read_database_contents
from tasks.data.snapshots.replay import scratch_member
from tasks.data.snapshots.replay.member_log import read_member_log
from tasks.data.snapshots.replay.selection import select_all_entries
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.support.etcd.members import raw_client
from tests.support.snapshots.etcd_tools import create_empty_database, etcd_tools
from tests.support.snapshots.real_databases import list_log_files, run_etcd

pytestmark = pytest.mark.component

KEYS = 128  # etcd's limit for a transaction
REVISIONS = 600  # etcd compacts 1,000 records in each of its transactions


class SlowBoltFile(BoltFile):
    """A reader on a busy machine: etcd commits several transactions between two of its reads."""

    def items(self, bucket: bytes) -> Iterator[BoltItem]:
        yield from super().items(bucket)
        time.sleep(0.05)


def write_log_ending_in_compaction(data_dir: Path) -> None:
    with run_etcd(DEFAULT_ETCD_VERSION, data_dir) as client:
        etcd = raw_client(client)
        puts = [etcd.transactions.put(f"/{number}", "x") for number in range(KEYS)]
        for _ in range(REVISIONS):
            etcd.transaction([], puts, [])
        client.compact(client.newest_revision(), timeout=120)


def test_a_slow_reader_waits_for_the_end_of_a_compaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data_dir, replayed = tmp_path / "data", tmp_path / "replayed.db"
    write_log_ending_in_compaction(data_dir)
    replay = select_all_entries(read_member_log(list_log_files(data_dir)), applied_index=0)
    assert replay
    monkeypatch.setattr(scratch_member, "BoltFile", SlowBoltFile)

    scratch_member.replay_log(replay, None, replayed, etcd_tools(DEFAULT_ETCD_VERSION))

    with BoltFile(replayed) as file:
        records = sum(1 for _ in file.items(b"key"))
    assert records == KEYS


def test_entries_without_a_request_are_applied_without_etcd(tmp_path: Path) -> None:
    """The first entries of each log only add its member, and start the term of its leader."""
    with run_etcd(DEFAULT_ETCD_VERSION, tmp_path / "data"):
        pass
    replay = select_all_entries(read_member_log(list_log_files(tmp_path / "data")), applied_index=0)
    assert replay
    database, missing_tools = create_empty_database(tmp_path / "db"), LocalEtcdBinaries("3.7.0", tmp_path / "none")

    scratch_member.replay_log(replay, database, database, missing_tools)

    contents = read_database_contents(database)
    assert (contents.consistent_index, contents.term) == (replay.last_index, replay.term) > (1, 1)
