"""What people try with stock etcd on a data directory that it does not start on."""

import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from tasks.data.snapshots.database.bolt_file import META_PAGES_BYTES, parse_meta_pages
from tasks.data.snapshots.verify.temporary_member import TEMP_MEMBER_RESTORE_FLAGS
from tasks.errors import HostError
from tasks.machines.etcd.rpc import KeyValue
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tests.lab.system import LabError
from tests.support.etcd import debian_etcd
from tests.support.snapshots.real_databases import find_programs, read_keys, run_etcd
from tests.support.snapshots.salvage_trials import PAGE_BYTES


def _remove_newer_raft_snapshots(data_dir: Path, _version: str) -> None:
    for path in sorted(data_dir.glob("member/snap/*.snap"))[-3:]:
        path.unlink()


def _revert_meta_page(data_dir: Path, _version: str) -> None:
    """As ``bbolt surgery revert-meta-page`` does."""
    with (data_dir / MEMBER_DB_PATH).open("r+b") as file:
        metas = parse_meta_pages(file.read(META_PAGES_BYTES))
        if len(metas) == 2:
            file.seek(max(metas, key=lambda page: metas[page].transaction) * PAGE_BYTES)
            file.write(bytes(PAGE_BYTES))


def _restore_database(data_dir: Path, version: str) -> None:
    database = (data_dir / MEMBER_DB_PATH).rename(data_dir.with_name("moved.db"))
    shutil.rmtree(data_dir)
    program = find_programs(version) / ("etcdctl" if version == debian_etcd.VERSION else "etcdutl")
    words = ["snapshot", "restore", str(database), "--skip-hash-check", f"--data-dir={data_dir}"]
    subprocess.run([program, *words, *TEMP_MEMBER_RESTORE_FLAGS], capture_output=True, check=True)


_TRICKS: Mapping[str, Callable[[Path, str], None]] = {
    "start it again": lambda _data_dir, _version: None,
    "move member/snap aside": lambda data_dir, _version: shutil.rmtree(data_dir / "member/snap"),
    "move the newest .snap files aside": _remove_newer_raft_snapshots,
    "revert the meta page": _revert_meta_page,
    "restore member/snap/db": _restore_database,
}


def try_manual_tricks(version: str, data_dir: Path) -> Iterator[tuple[str, dict[bytes, KeyValue]]]:
    """Try each trick on a copy of a directory; yields the name of each that works, and the keys that etcd serves."""
    copy = data_dir.with_name("trick")
    for name, apply_trick in _TRICKS.items():
        shutil.rmtree(copy, ignore_errors=True)
        subprocess.run(["cp", "-r", "--sparse=always", data_dir, copy], check=True)
        keys = None
        with suppress(AssertionError, HostError, LabError, subprocess.CalledProcessError):  # etcd exits, or hangs
            apply_trick(copy, version)
            with run_etcd(version, copy, start_seconds=10) as client:
                keys = read_keys(client)
        if keys is not None:
            yield name, keys
