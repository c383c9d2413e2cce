"""A store on a real mount that never responds, like NFS without its server, next to a store that works."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.lab.releases import VERSIONS
from tests.lab.system import wait_until
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.skips import NOT_RUN

pytestmark = [
    pytest.mark.component,
    pytest.mark.extended,  # tests/unit/snapshots/test_hanging_store.py has such a store, without the waiting
    pytest.mark.skipif(os.geteuid() != 0 or not Path("/dev/fuse").exists(), reason=f"{NOT_RUN}needs root and FUSE"),
]

#: Mounts a FUSE file system that no program serves, then runs a command. Arguments: the directory, the command.
_MOUNT_AND_RUN = """exec 7<>/dev/fuse
mount -inc -t fuse -o fd=7,rootmode=40000,user_id=0,group_id=0 dead "$0"
exec "$@"
"""
#: What a directory store reports once it has timed out.
_TIMED_OUT = "has not returned within"


@pytest.fixture(scope="module")
def members(etcd_release_dir: Path) -> Iterator[LoopbackCluster]:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {"PREFECT_API_URL": ""}) as cluster:
        (cluster.root / "nfs/etcd").mkdir(parents=True)
        text = cluster.file.read_text().replace("stores: [", "stores: [{name: nfs, directory: ./nfs/etcd}, ")
        cluster.file.write_text(text)
        cluster.run("snapshot-backup")
        yield cluster


@contextmanager
def run_with_dead_mount(members: LoopbackCluster, flow: str) -> Iterator[Path]:
    """Run a flow during the block, in a mount namespace of its own; yields the file with its output."""
    command = ["unshare", "--mount", "sh", "-ec", _MOUNT_AND_RUN, str(members.root / "nfs")]
    command += [*CLI, flow, str(members.file)]
    log_path = members.root / f"{flow}.log"
    with (
        log_path.open("wb") as log,
        subprocess.Popen(command, cwd=members.root, env=members.environment(), stdout=log, stderr=log) as process,
    ):
        try:
            yield log_path
        finally:
            process.kill()


def count_files(members: LoopbackCluster, pattern: str) -> int:
    return len(list((members.root / "backups/demo").glob(pattern)))


def test_a_backup_is_in_the_other_store_before_the_mount_times_out(members: LoopbackCluster) -> None:
    with run_with_dead_mount(members, "snapshot-backup") as log:
        wait_until("the snapshot is stored", lambda: count_files(members, "manifests/*.json") == 2, 120)
        assert _TIMED_OUT not in log.read_text()
        wait_until("the dead mount is reported", lambda: "check the file server or mount" in log.read_text(), 180)
        assert "stored everywhere" not in log.read_text()


def test_changes_are_in_the_other_store_before_the_mount_times_out(members: LoopbackCluster) -> None:
    members.etcdctl(NAMES[0], "put first 1")
    with run_with_dead_mount(members, "continuous-backup") as log:
        wait_until("the mount is reported", lambda: "nfs does not respond" in log.read_text(), 120)
        segment_count = count_files(members, "changes/*/[!.]*")
        members.etcdctl(NAMES[0], "put second 2")
        wait_until("the next change is stored", lambda: count_files(members, "changes/*/[!.]*") > segment_count, 120)
        assert _TIMED_OUT not in log.read_text()
