"""What the members hold, and what has happened to them, while commands are timed."""

import random
import shutil
import sysconfig
from itertools import count, islice
from pathlib import Path

from deployments.cli.commands import demo
from tasks.base.config.cluster import Cluster
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.connect import connect_endpoint, list_member_endpoints
from tasks.machines.etcd.rpc import ConditionalWrite
from tests.lab.system import wait_until
from tests.support.etcd.loopback import NAMES, LoopbackCluster

#: Each situation has this key, with several versions.
CHANGING_KEY = "/jobs/counter"
_KEYS_PER_TRANSACTION = 100
_MAX_VALUE_BYTES = 64 << 10


def connect_first_member(cluster: Cluster) -> EtcdClient:
    """Connect to the member that runs in all situations."""
    return connect_endpoint(list_member_endpoints(cluster)[0], 60.0)


def fill(cluster: Cluster, mib: int) -> None:
    """Write pieces of Python's standard library until the database has this size.

    Their sizes are log-normal: half are below 700 bytes, and one in a hundred is above 10 KiB.
    """
    text = b"".join(file.read_bytes() for file in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    generator = random.Random(mib)

    def make_write(number: int) -> ConditionalWrite:
        start, size = generator.randrange(len(text)), min(int(generator.lognormvariate(6.5, 1.2)), _MAX_VALUE_BYTES)
        return ConditionalWrite(b"/tenants/%d/documents/%d" % (number % 97, number), 0, text[start : start + size])

    writes = map(make_write, count())
    with connect_first_member(cluster) as client:
        while client.status().db_bytes < mib << 20:
            assert client.write_if(list(islice(writes, _KEYS_PER_TRANSACTION)))
        client.put(CHANGING_KEY.encode(), b"first")


def write(cluster: Cluster, *, compacts: bool = False) -> None:
    """Change the data, as happens between two backups; with ``compacts``, also remove its history."""
    with connect_first_member(cluster) as client:
        client.put(CHANGING_KEY.encode(), b"running")
        revision = client.put(CHANGING_KEY.encode(), b"done")
        if compacts:
            client.compact(revision, client.timeout)


def lose_quorum(members: LoopbackCluster) -> None:
    """Let all members but the first one lose their data, and wait until that one has noticed it."""
    lose_data(members, NAMES[1:])
    with connect_first_member(members.cluster) as client:
        wait_until("the survivor has no leader", lambda: not client.status().has_leader, 30)


def lose_data(members: LoopbackCluster, names: tuple[str, ...] = NAMES) -> None:
    """Kill these members, and empty their data directories."""
    for name in names:
        demo.kill_processes_under(members.root / name)
        for directory in Path(members.cluster.host(name).paths.data_dir).iterdir():
            shutil.rmtree(directory)
