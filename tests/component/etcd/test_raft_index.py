"""etcd rejects a token of the previous cluster immediately if its restored log starts at a high index."""

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tasks.data.snapshots.database.raft_index import raise_raft_index
from tasks.data.snapshots.replay.member_log import read_member_log
from tasks.machines.etcd.rpc import import_etcd3
from tasks.operations.restore.raft_index import compute_first_index
from tests.support.etcd.members import Member, raw_client

pytestmark = pytest.mark.component


def restore(member: Member, file: Path) -> None:
    host = member.host
    member.stop()
    shutil.rmtree(host.paths.data_dir)
    options = [f"--name={host.name}", f"--initial-cluster={host.name}={host.peer_url}"]
    options += [f"--initial-advertise-peer-urls={host.peer_url}", f"--data-dir={host.paths.data_dir}"]
    subprocess.run([f"{host.paths.install_dir}/etcdutl", "snapshot", "restore", file, *options], check=True)


def try_old_token(member: Member) -> grpc.StatusCode:
    request = import_etcd3().etcdrpc.RangeRequest(key=b"a")
    with member.client() as client, pytest.raises(grpc.RpcError) as caught:
        raw_client(client).kvstub.Range(request, 2, metadata=[("token", "abcdefghijklmnop.3000000000")])
    return caught.value.code()


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_an_old_token_is_rejected_and_later_writes_survive_a_crash(
    version: str, make_members: Callable[..., list[Member]], tmp_path: Path
) -> None:
    (member,), file = make_members(version), tmp_path / "snapshot.db"
    member.start()
    for command in ("user add root:pw", "user grant-role root root", "auth enable"):
        member.etcdctl(*command.split()).check_returncode()
    member.etcdctl("--user=root:pw", "snapshot", "save", str(file)).check_returncode()
    restore(member, file)
    index, data_dir = compute_first_index(20260101000000), member.host.paths.data_dir
    raise_raft_index(Path(data_dir), index)
    member.start()
    assert try_old_token(member) == grpc.StatusCode.UNAUTHENTICATED

    member.etcdctl("--user=root:pw", "put", "a", "later").check_returncode()
    member.stop()
    log = read_member_log(Path(data_dir).glob("member/*/*"))
    assert (log.damage, log.has_all_entries_after(index), log.last_index > index) == ([], True, True)
    member.start()
    assert member.etcdctl("--user=root:pw", "get", "a", "--print-value-only").stdout == "later\n"
