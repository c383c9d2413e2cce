"""A snapshot that is full of values, written by a member without fsync on this machine."""

import shutil
import subprocess
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

from tasks.data.snapshots.verify.temporary_member import TEMP_MEMBER_CLIENT_SOCKET, temporary_member_flags
from tasks.machines.etcd.client import connect_etcd_socket
from tests.lab.system import wait_until

_WRITERS, _BATCH_SIZE = 4, 64
_MAX_DATABASE_BYTES = 4 << 30


def create_snapshot(values: Iterable[bytes], tools: Path, file: Path) -> int:
    """Write a snapshot that has these values below ``/data/``, and return its number of keys."""
    directory = file.with_suffix(".member")
    directory.mkdir()
    argv = [str(tools / "etcd"), "--data-dir=data", *temporary_member_flags(_MAX_DATABASE_BYTES)]
    member = subprocess.Popen(argv, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    socket, numbered_values = directory / TEMP_MEMBER_CLIENT_SOCKET, enumerate(values)
    try:
        wait_until("the member listens", socket.exists, 30)
        with connect_etcd_socket(socket, 60.0) as client, ThreadPoolExecutor(_WRITERS) as pool:
            while batch := list(islice(numbered_values, _BATCH_SIZE)):
                list(pool.map(lambda pair: client.put(b"/data/%d" % pair[0], pair[1]), batch))
            with file.open("wb") as output:
                output.writelines(client.start_snapshot(0).pieces)
            return client.count_keys()
    finally:
        member.kill()
        member.wait()
        shutil.rmtree(directory)
