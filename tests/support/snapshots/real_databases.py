"""Data directories and snapshots that a real etcd has written, with everything that is true about them."""

import random
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from tasks.data.snapshots.verify.temporary_member import (
    TEMP_MEMBER_CLIENT_SOCKET,
    TEMP_MEMBER_RESTORE_FLAGS,
    temporary_member_flags,
)
from tasks.errors import HostError
from tasks.machines.etcd.client import EtcdClient, connect_etcd_socket
from tasks.machines.etcd.members import HashKV
from tasks.machines.etcd.rpc import KeyValue
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tests.lab.system import wait_until
from tests.support.etcd import debian_etcd
from tests.support.etcd.members import raw_client, require_binaries
from tests.support.snapshots.etcd_tools import save_snapshot, wait_for_storage_version

#: Bytes. One value in twenty has several pages.
_VALUE_SIZES = (0, *[40] * 6, *[300] * 8, *[1500] * 4, 14_000)
_KINDS, _NAMESPACES = ("pods", "secrets", "configmaps"), ("shop", "bank")
OLDER_FILES = 12


def find_programs(version: str) -> Path:
    """Return the directory with the programs of a version, also for 3.4."""
    return debian_etcd.require_etcd_34() if version == debian_etcd.VERSION else require_binaries(version)


@contextmanager
def run_etcd(version: str, data_dir: Path, *options: str, start_seconds: float = 300) -> Iterator[EtcdClient]:
    """Run a member during the block, and stop it cleanly; if it does not start, fail with its log."""
    argv = [str(find_programs(version) / "etcd"), f"--data-dir={data_dir}", *temporary_member_flags(4 << 30), *options]
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, Path(directory, "log").open("w") as log:
        process = subprocess.Popen(argv, cwd=directory, stdout=log, stderr=log)
        socket = Path(directory, TEMP_MEMBER_CLIENT_SOCKET)

        def is_serving() -> bool:
            assert process.poll() is None, Path(log.name).read_text()[:3000]
            with suppress(HostError), connect_etcd_socket(socket, 2.0) as client:
                return socket.exists() and client.count_keys() >= 0
            return False

        try:
            wait_until("etcd serves", is_serving, start_seconds, max_interval=0.1)
            with connect_etcd_socket(socket, 60.0) as client:
                yield client
        finally:
            process.terminate()
            process.wait()


@contextmanager
def run_restored_etcd(version: str, snapshot: Path, *options: str) -> Iterator[EtcdClient]:
    """Restore a snapshot with etcd's own program and these options, and run a member on it during the block."""
    program = find_programs(version) / ("etcdctl" if version == debian_etcd.VERSION else "etcdutl")
    with tempfile.TemporaryDirectory(dir=snapshot.parent) as directory:
        restore = ["restore", str(snapshot), f"--data-dir={directory}/data", *TEMP_MEMBER_RESTORE_FLAGS, *options]
        for words in (["status", str(snapshot)], restore):  # the status checks every page
            process = subprocess.run([program, "snapshot", *words], capture_output=True, text=True, check=False)
            assert process.returncode == 0, process.stderr
        with run_etcd(version, Path(directory, "data")) as client:
            yield client


def run_etcdctl(version: str, client: EtcdClient, *words: str) -> str:
    """Run etcdctl against a member of :func:`run_etcd`, and return its output."""
    argv = [str(find_programs(version) / "etcdctl"), f"--endpoints=unix://{TEMP_MEMBER_CLIENT_SOCKET}", *words]
    directory = Path(client.endpoint.removeprefix("unix:")).parent
    return subprocess.run(argv, cwd=directory, capture_output=True, text=True, check=True).stdout


def read_keys(client: EtcdClient) -> dict[bytes, KeyValue]:
    """Return all keys that a member serves."""
    return {item.key: item for item in client.get_prefix(b"/")}


@dataclass
class RealDatabase:
    """The files of a member that was stopped cleanly, and the truth.

    Args:
        last_changes: The revision of the last change of each key that has ever existed.
        shared_revisions: Those that have changed several keys.
        older_files: The contents of its database at earlier times.
    """

    version: str
    data_dir: Path
    snapshot: Path
    keys: dict[bytes, KeyValue] = field(default_factory=dict)
    hash: HashKV | None = None
    last_changes: dict[bytes, int] = field(default_factory=dict)
    shared_revisions: set[int] = field(default_factory=set)
    older_files: list[bytes] = field(default_factory=list)

    @property
    def database(self) -> Path:
        """The database in the data directory."""
        return self.data_dir / MEMBER_DB_PATH


def write_real_database(
    version: str, directory: Path, changes: int, seed: int = 0, *, purges_log: bool = False
) -> RealDatabase:
    """Make random changes: puts, transactions as in Kubernetes, deletions, leases, and two compactions.

    Args:
        purges_log: Whether to remove the file of the log with the first third of the changes, as etcd does in time.
    """
    truth, rng = RealDatabase(version, directory / "data", directory / "snapshot.db"), random.Random(seed)
    options = ("--backend-batch-limit=7", "--bcrypt-cost=4", f"--snapshot-count={changes // 5}")
    with run_etcd(version, truth.data_dir, *options) as client:
        wait_for_storage_version(client, version)
        for command in ("role add reader", "role grant-permission reader read /a /b", "user add root:secret"):
            run_etcdctl(version, client, *command.split())
        writer = _RandomWriter(client, truth, rng, names=changes // 6)
        for number in range(changes):
            writer.change_key()
            if purges_log and number == changes // 3:
                start_next_log_file(client, truth.data_dir)
            if number in (changes // 2, changes * 4 // 5):
                raw_client(client).compact(client.newest_revision() - changes // 20, physical=True)
            if number % (changes // OLDER_FILES) == 0 or (number > changes - 30 and number % 5 == 0):
                truth.older_files.append(truth.database.read_bytes())
        truth.keys, truth.hash = read_keys(client), client.hash_kv()
        save_snapshot(client, truth.snapshot)
    if purges_log:
        list_log_files(truth.data_dir)[0].unlink()
    return truth


def list_log_files(data_dir: Path) -> list[Path]:
    """Return the files of a member's write-ahead log, oldest first."""
    return sorted(data_dir.glob("member/wal/*.wal"))


def start_next_log_file(client: EtcdClient, data_dir: Path) -> None:
    """Fill the current file of a running member's log, without changing its data."""
    file_count = len(list_log_files(data_dir))
    while len(list_log_files(data_dir)) == file_count:
        raw_client(client).delete(b"/" * 1_000_000)


class _RandomWriter:
    def __init__(self, client: EtcdClient, truth: RealDatabase, rng: random.Random, names: int) -> None:
        self._client, self._truth, self._rng, self._names = client, truth, rng, names
        self._raw = raw_client(client)
        self._leases = [self._raw.lease(90_000) for _ in range(3)]
        self._live_keys = dict[bytes, int]()  # with the id of their lease

    def change_key(self) -> None:
        rng, raw = self._rng, self._raw
        key = f"/registry/{rng.choice(_KINDS)}/{rng.choice(_NAMESPACES)}/{rng.randrange(self._names):05}".encode()
        value, chance = rng.randbytes(rng.choice(_VALUE_SIZES)), rng.random()
        if chance < 0.01:
            raw.delete_prefix(key[:-1])
            self._note_deletion([name for name in self._live_keys if name.startswith(key[:-1])])
        elif chance < 0.015:
            lease = self._leases.pop(0)
            lease.revoke()
            self._note_deletion([name for name, lease_id in self._live_keys.items() if lease_id == lease.id])
            self._leases.append(raw.lease(90_000))
        elif chance < 0.12 and self._live_keys:
            key = rng.choice(list(self._live_keys))
            raw.delete(key)
            self._note_deletion([key])
        elif chance < 0.16:
            lease = rng.choice(self._leases)
            raw.put(key, value, lease=lease)
            self._note_put(key, lease.id)
        elif chance < 0.5:
            self._client.put(key, value)
            self._note_put(key, 0)
        else:
            revision = self._truth.last_changes[key] if key in self._live_keys else 0
            for expected_revision in (revision, revision) if chance < 0.55 else (revision,):  # the second is a conflict
                condition = raw.transactions.mod(key) == expected_revision
                raw.transaction([condition], [raw.transactions.put(key, value)], [raw.transactions.get(key)])
                value = b"rejected"
            self._note_put(key, 0)

    def _note_put(self, key: bytes, lease: int) -> None:
        self._live_keys[key] = lease
        self._truth.last_changes[key] = self._client.newest_revision()

    def _note_deletion(self, keys: list[bytes]) -> None:
        revision = self._client.newest_revision()
        for key in keys:
            del self._live_keys[key]
            self._truth.last_changes[key] = revision
        if len(keys) > 1:
            self._truth.shared_revisions.add(revision)
