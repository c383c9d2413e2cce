"""Snapshots of an unrelated etcd. The cluster has an older version, and the addresses of the one in conftest.py."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.lab.releases import ensure_binaries
from tests.support.etcd.loopback import LoopbackCluster, run_loopback_cluster
from tests.support.ports import free_ports

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]


def foreign_snapshot(directory: Path, version: str, *, auth: bool = False) -> Path:
    """Return a snapshot that etcdctl has saved from an unrelated etcd."""
    programs, (client_port, peer_port) = ensure_binaries(version), free_ports(2)
    url, peer = f"http://127.0.0.1:{client_port}", f"http://127.0.0.1:{peer_port}"
    urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer}"]
    urls += [f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}"]
    file = directory / f"{version}.db"
    with (directory / "log").open("wb") as log:
        etcd = subprocess.Popen([programs / "etcd", f"--data-dir={directory / version}", *urls], stderr=log, stdout=log)
    try:
        users = ("user add root:secret", "user grant-role root root", "auth enable") if auth else ()
        save = f"snapshot save {file}" + (" --user=root:secret" if auth else "")
        for command in ("endpoint health", "put kept x", *users, save):
            line = [str(programs / "etcdctl"), f"--endpoints={url}", "--command-timeout=30s", *command.split()]
            subprocess.run(line, check=True, capture_output=True, timeout=60)
    finally:
        etcd.terminate()
        etcd.wait(20)
    return file


@pytest.fixture
def older_members(etcd_release_dir: Path) -> Iterator[LoopbackCluster]:
    """Three members of a version that is not the newest."""
    with run_loopback_cluster(etcd_release_dir, NEWEST_ETCD_VERSIONS["3.6"], {}) as loopback_cluster:
        yield loopback_cluster


@pytest.mark.extended  # tests/unit/restore/test_contents.py has the refusals
def test_a_snapshot_that_would_not_serve_is_refused_before_members_stop(
    older_members: LoopbackCluster, tmp_path: Path
) -> None:
    """This etcd can't read the snapshot's storage version. Users without a matching certificate are no obstacle."""
    members = older_members
    before = members.pids()
    file = foreign_snapshot(tmp_path, NEWEST_ETCD_VERSIONS["3.6"], auth=True)
    (error,) = members.run("disaster-restore", "--file", str(file), "--plan", code=3)["errors"]
    assert "--accept other-cluster" in error["remedy"], error
    accept = ("--accept", "other-cluster")
    plan_result = members.run("disaster-restore", "--file", str(file), *accept, "--plan")["plan"]
    assert any("added for etcd-flows: etcd-flows-operator" in note for note in plan_result["notes"]), plan_result[
        "notes"
    ]
    newer = foreign_snapshot(tmp_path, NEWEST_ETCD_VERSIONS["3.7"])
    (error,) = members.run("disaster-restore", "--file", str(newer), *accept, "--plan", code=3)["errors"]
    assert "3.7" in error["message"], error
    assert members.pids() == before
