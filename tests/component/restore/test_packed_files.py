"""Snapshots as people keep them are restored and imported, whatever their names are."""

import shutil
import tarfile
from pathlib import Path

import pytest

from tests.lab.releases import VERSIONS
from tests.support.cli.subprocess_runner import CLI
from tests.support.etcd.loopback import NAMES, run_loopback_cluster

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]


def test_an_archive_is_restored_and_our_own_object_is_imported(etcd_release_dir: Path, tmp_path: Path) -> None:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as members:
        members.etcdctl(NAMES[0], "put kept before")
        members.etcdctl(NAMES[0], f"snapshot save {tmp_path}/saved")
        members.etcdctl(NAMES[0], "put kept after")
        with tarfile.open(tmp_path / "nightly", "w:gz") as archive:
            archive.add(members.file)
            archive.add(tmp_path / "saved")
        accept = ("--accept", "other-cluster")

        members.run("disaster-restore", "--from-data-dir", str(tmp_path / "saved"), *accept, "--plan")
        members.run("disaster-restore", "--file", str(tmp_path / "nightly"), *accept, "--confirm", members.name)
        assert members.etcdctl(NAMES[1], "get kept --print-value-only").strip() == "before"

        copy = shutil.copy(max((members.root / "backups").rglob("snapshot.db.zst")), tmp_path / "object")
        assert members.run("import", str(copy), program=(*CLI, "snapshots"))["stores"] == ["local"]
