"""One member on loopback with data like that of Kubernetes, its cluster file, and a store."""

import json
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from click.testing import Result
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tasks.data.snapshots import ChangeWatcher, SegmentWriter
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.etcd.members import Member, prepare_members
from tests.support.keys.key_spaces import json_object, protobuf_object
from tests.support.snapshots.backup_runner import client_tls_files, run_backup
from tests.support.snapshots.store_builder import KEY

PODS = [b"/registry/pods/shop/web-%d" % number for number in range(3)]

DATA: dict[bytes, bytes] = {
    b"/registry/namespaces/shop": protobuf_object("shop", "ns-uid"),
    b"/registry/replicasets/shop/web-5d": protobuf_object("web-5d", "rs-uid-1"),
    **{key: protobuf_object(key.decode()[-5:], f"pod-uid-{key.decode()[-1]}") for key in PODS},
    b"/registry/configmaps/shop/settings": protobuf_object("settings", "cm-uid"),
    b"/registry/configmaps/kube-system/dns": protobuf_object("dns", "cm-uid-2"),
    b"/registry/secrets/shop/token": b"k8s:enc:aescbc:v1:key1:" + bytes(range(200, 256)) * 100,
    b"/registry/example.com/widgets/shop/w1": json_object("w1", "w-uid", ("Gadget", "g1", "gone-uid")),
    b"/registry/services/specs/shop/web": protobuf_object("web", "svc-uid"),
    b"compact_rev_key": b"17",
    b"/plain/\xff\x00binary": b"x" * 50,
}
LEASED = b"/registry/events/shop/web-1.17a"


@dataclass
class SeededCluster:
    """The running member, and the operator's directory with its cluster file and store."""

    root: Path
    member: Member

    @property
    def file(self) -> Path:
        return self.root / "prod-a.yaml"

    @property
    def store(self) -> DirectoryStore:
        return DirectoryStore("local", self.root / "backups", "prod-a")

    def client(self) -> EtcdClient:
        return self.member.client()

    def back_up(self) -> str:
        """Store a snapshot, and return its id."""
        return run_backup([self.member], self.store).manifest.id

    def put_leased(self, key: bytes, value: str, seconds: int = 600) -> None:
        """Put a key with a new lease of ``seconds``."""
        grant_output = self.member.etcdctl("lease", "grant", str(seconds), "-w", "json")
        lease = json.loads(grant_output.stdout)["ID"]
        put = self.member.etcdctl("put", key.decode(), value, f"--lease={lease:x}")
        assert put.returncode == 0, put.stderr

    def run_snapshots(self, *words: str) -> Result:
        """Run ``etcd-flows snapshots VERB CLUSTER_FILE WORD...`` in this process."""
        result = invoke(["snapshots", words[0], str(self.file), *words[1:]])
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exc_info
        return result

    def run_snapshots_json(self, *words: str) -> Any:
        """Like :meth:`run_snapshots`, with ``--json``; assert success and return the document."""
        result = self.run_snapshots(*words, "--json")
        assert result.exit_code == 0, result.output
        return assert_matches_schema(f"snapshots-{words[0]}", result.stdout)


def create_seeded_cluster(root: Path, releases: Path) -> SeededCluster:
    """Start a member with :data:`DATA` and one leased key, and write its cluster file."""
    (member,) = prepare_members(root, DEFAULT_ETCD_VERSION)
    member.start()
    state = root / "state"
    state.mkdir(mode=0o700)
    files = client_tls_files(member)
    for source, name in ((files.ca, "ca.crt"), (files.cert, "client.crt"), (files.key, "client.key")):
        shutil.copy(source, state / name)
        (state / name).chmod(0o600)
    key = state / "snapshot-signing.key"
    key.write_bytes(KEY.private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    key.chmod(0o600)
    host = member.host
    content = {
        "name": "prod-a",
        "hosts": [
            {
                "name": host.name,
                "address": host.address,
                "prefix": host.paths.prefix,
                "client_port": host.client_port,
                "peer_port": host.peer_port,
                "metrics_port": host.metrics_port,
                "connection": "local",
                "service": "supervisor",
            }
        ],
        "ssh": {"sudo": "none"},
        "etcd": {"version": DEFAULT_ETCD_VERSION, "release": {"source": str(releases), "cache": str(root / "cache")}},
        "pki": {"state_dir": str(state)},
        "snapshots": {"stores": [{"name": "local", "directory": str(root / "backups")}]},
    }
    (root / "backups").mkdir()
    seeded = SeededCluster(root, member)
    seeded.file.write_text(yaml.safe_dump(content, sort_keys=False))
    with seeded.client() as client:
        for written, value in DATA.items():
            client.put(written, value)
    seeded.put_leased(LEASED, "happened")
    return seeded


@contextmanager
def back_up_with_changes(seeded: SeededCluster) -> Iterator[None]:
    """Take a snapshot, and store the changes after it."""
    with seeded.client() as client:
        manifest = run_backup([seeded.member], seeded.store).manifest
        lineage = f"{client.status().cluster_id}.{manifest.id}"
        with ChangeWatcher(client, lineage, manifest.revision_min, time.time()) as follower:
            yield
            changes = follower.next_segment()
            assert changes
    SegmentWriter({"local": seeded.store}, None, KEY, seeded.root / "waiting").write(changes)
