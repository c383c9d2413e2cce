"""A database that is restored by way of its excerpt, compared with one that etcdutl has restored as a whole."""

import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.base.local.scratch import local_scratch_directory
from tasks.data.snapshots.database import DatabaseEdits, DatabaseReader
from tasks.data.snapshots.database.bolt_file import BoltFile, BoltItem
from tasks.data.snapshots.database.contents import append_checksum, edit_database, read_database_contents
from tasks.data.snapshots.database.excerpt import write_excerpt
from tasks.data.snapshots.verify.temporary_member import (
    restore_temporary_data_dir,
    run_temporary_member,
    verify_database_pages,
)
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tasks.machines.ssh.shell import Shell
from tests.support.etcd.members import Member, raw_client, write_random_changes
from tests.support.snapshots.etcd_tools import etcd_tools, save_snapshot, wait_for_storage_version
from tests.support.ssh.sshd import local_host

pytestmark = pytest.mark.component
BUMP = 1_000_000_000


def read_buckets(database: Path) -> dict[bytes, list[BoltItem]]:
    with BoltFile(database) as file:
        return {bucket: list(file.items(bucket)) for bucket in file.buckets()}


def save_stages(member: Member, version: str, directory: Path) -> list[Path]:
    """Return snapshots without any record; with many, and leases; and with a last leaf of many pages."""
    with member.client() as client:
        wait_for_storage_version(client, version)
        snapshots = [save_snapshot(client, directory / "empty.db")]
        write_random_changes(client, random.Random(7), 400)
        raw_client(client).compact(100, physical=True)
        for number in range(150):
            raw_client(client).put(b"/leased/%d" % number, b"x", lease=raw_client(client).lease(600 + number))
        snapshots.append(save_snapshot(client, directory / "leases.db"))
        client.put(b"/large", bytes(1 << 20))
        client.put(b"/after the large one", b"x")
        return [*snapshots, save_snapshot(client, directory / "large.db")]


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_a_patched_database_has_what_etcdutl_makes_of_the_whole_one(
    version: str, make_members: Callable[..., list[Member]], tmp_path: Path
) -> None:
    (member,), tools = make_members(version), etcd_tools(version)
    member.start()
    for snapshot in save_stages(member, version, tmp_path):
        contents = read_database_contents(snapshot)
        with DatabaseReader.open(snapshot, Shell(local_host())) as reader:
            assert reader.read_last_revision() == contents.last_record
        edits = DatabaseEdits(revoke=contents.leases[::2], revision=contents.revision + 1, admins=("operator",))
        with local_scratch_directory(tmp_path) as scratch:
            whole, excerpt = Path(shutil.copy(snapshot, scratch)), write_excerpt(snapshot, scratch)
            for database in (whole, excerpt):
                edit_database(database, edits)
            append_checksum(whole)
            expected, patched = scratch / "expected", scratch / "patched"
            restore_temporary_data_dir(whole, tools, expected, bump=BUMP)
            restore_temporary_data_dir(snapshot, tools, patched, skip_hash_check=True, bump=BUMP, excerpt=excerpt)

            assert read_buckets(patched / MEMBER_DB_PATH) == read_buckets(expected / MEMBER_DB_PATH), snapshot.name
            assert verify_database_pages(patched / MEMBER_DB_PATH, tools).revision >= BUMP
            with run_temporary_member(patched, tools) as client:
                assert client.count_keys() == contents.keys - len(edits.revoke)
