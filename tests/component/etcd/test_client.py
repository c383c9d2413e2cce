"""The client against real members."""

import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.errors import HostError, HostUnreachable, InputError, PkiError, TransientHostError
from tasks.machines.etcd.client import connect_etcd
from tasks.machines.etcd.health import list_members_via_peer_port
from tasks.machines.etcd.key_ranges import prefix_range_end
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab.system import wait_until
from tests.support.etcd import pki
from tests.support.etcd.members import Member
from tests.support.ports import free_ports

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]


def test_etcd3_is_imported_without_a_warning() -> None:
    code = (
        "import tasks.machines.etcd.client as c; assert c.etcd3.etcdrpc.StatusResponse(dbSizeInUse=5).dbSizeInUse == 5"
    )
    process = subprocess.run([sys.executable, "-W", "error", "-c", code], capture_output=True, text=True, check=False)
    assert (process.returncode, process.stdout, process.stderr) == (0, "", "")


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_requests_return_the_status_and_data_of_a_real_member(version: str, make_members: Make) -> None:
    (member,) = make_members(version)
    member.start()
    with member.client() as client:
        status = client.status()
        assert status.version == version
        assert status.is_leader
        assert status.db_bytes >= status.db_in_use_bytes > 0
        assert status.raft_applied == status.raft_index > 0
        assert not status.learner
        assert status.errors == ()
        (listed_member,) = client.list_members()
        assert (listed_member.member_id, listed_member.name, listed_member.peer_urls) == (
            status.member_id,
            "m1",
            (member.host.peer_url,),
        )
        assert listed_member.client_urls == (member.host.client_url,)
        revision = client.put(b"/a/1", b"one")
        assert client.put(b"/a/2", b"two") == revision + 1
        client.put(b"/b", b"three")
        key_value = client.get(b"/a/1")
        assert key_value is not None
        assert (key_value.value, key_value.mod_revision, key_value.version) == (b"one", revision, 1)
        assert client.get(b"/none") is None
        assert [kv.key for kv in client.get_prefix(b"/a/")] == [b"/a/1", b"/a/2"]
        assert len(client.get_prefix(b"")) == 3
        assert len(client.get_prefix(b"", limit=2)) == 2


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_a_member_without_quorum_refuses_writes_but_lists_the_others(version: str, make_members: Make) -> None:
    members = make_members(version, members=3)
    members[0].start(ready=False)
    local_host = replace(members[0].host, connection="local")
    wait_until("it lists them", lambda: list_members_via_peer_port([local_host]) != (), 20)
    listed_members = {
        (entry.name, entry.peer_urls, entry.learner) for entry in list_members_via_peer_port([local_host])
    }
    assert listed_members == {(member.host.name, (member.host.peer_url,), False) for member in members}
    with members[0].client(timeout=1.0) as client:
        with pytest.raises(TransientHostError) as excinfo:
            client.put(b"a", b"b")
        assert excinfo.value.host == "m1"


def test_a_full_database_is_reported_with_its_remedy(make_members: Make) -> None:
    (member,) = make_members(quota=2_000_000)
    member.start()
    with member.client() as client:

        def fill() -> None:
            # Far more than the quota: etcd learns the size of its database only when it commits, every 100 ms.
            for number in range(1000):
                client.put(b"k%d" % number, bytes(200_000))

        with pytest.raises(HostError, match="space exceeded") as excinfo:
            fill()
        assert excinfo.value.remedy
        assert "check-cluster" in excinfo.value.remedy
        assert any("NOSPACE" in error for error in client.status().errors)


def test_a_closed_port_raises_host_unreachable(tmp_path: Path) -> None:
    folder = pki.write_certificates(tmp_path)
    pair = folder / "etcdctl-etcd-client.crt", folder / "etcdctl-etcd-client.key"
    (port,) = free_ports(1)
    with connect_etcd(f"https://127.0.0.1:{port}", folder / "ca.crt", *pair, 2.0, host="m9") as client:
        with pytest.raises(HostUnreachable, match=f"127.0.0.1:{port}") as excinfo:
            client.status()
        assert excinfo.value.host == "m9"


def test_a_foreign_ca_on_either_side_is_an_error(make_members: Make, tmp_path: Path) -> None:
    (member,) = make_members()
    member.start()
    own_pki, other = Path(member.host.paths.pki_dir), pki.write_certificates(tmp_path / "other")
    name = "etcdctl-etcd-client"
    endpoint = member.host.client_url
    client = connect_etcd(endpoint, other / "ca.crt", own_pki / f"{name}.crt", own_pki / f"{name}.key", 3.0)
    with client, pytest.raises(PkiError):
        client.status()
    client = connect_etcd(endpoint, own_pki / "ca.crt", other / f"{name}.crt", other / f"{name}.key", 3.0)
    with client, pytest.raises((PkiError, HostUnreachable)):
        client.status()


def test_malformed_endpoints_and_missing_certificates_are_refused(tmp_path: Path) -> None:
    folder = pki.write_certificates(tmp_path)
    for endpoint in ("127.0.0.1:2379", "https://127.0.0.1", ""):
        with pytest.raises(InputError):
            connect_etcd(endpoint, folder / "ca.crt", folder / "peer.crt", folder / "peer.key")
    with pytest.raises(PkiError, match=r"none\.crt"):
        connect_etcd("https://127.0.0.1:1", folder / "none.crt", folder / "peer.crt", folder / "peer.key")


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"/a/", b"/a0"), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"", b"\0")]
)
def test_the_range_end_is_the_first_key_after_the_prefix(prefix: bytes, end: bytes) -> None:
    assert prefix_range_end(prefix) == end
