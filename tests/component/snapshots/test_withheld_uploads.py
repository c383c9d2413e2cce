"""While no store gets new data, restores and repairs run to their end, and destroy no data that has no other copy."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.snapshots.encryption import IDENTITY, OTHER_IDENTITY, RECIPIENT

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]

RESTORE = ("disaster-restore", "--confirm", "demo")


def edit_snapshots(members: LoopbackCluster, **settings: Any) -> None:
    document = yaml.safe_load(members.file.read_text())
    document["snapshots"] |= settings
    members.file.write_text(yaml.safe_dump(document))


def back_up_with_key(members: LoopbackCluster, secret_key: str) -> None:
    (members.root / "age.key").touch(0o600)
    (members.root / "age.key").write_text(secret_key)
    edit_snapshots(members, encryption={"identity": "file:age.key"})
    members.run("snapshot-backup")


def read_greeting(members: LoopbackCluster) -> str:
    return members.etcdctl(NAMES[0], "get greeting --print-value-only").strip()


def list_saved_files(members: LoopbackCluster) -> list[Path]:
    return sorted(members.cluster.pki.state_dir.glob("clusters/demo/not-stored/*.db"))


@pytest.fixture
def members(etcd_release_dir: Path) -> Iterator[LoopbackCluster]:
    """A cluster whose file names a retired key, on a machine that has only the current one."""
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as cluster:
        cluster.etcdctl(NAMES[0], "put greeting hello")
        back_up_with_key(cluster, IDENTITY)
        back_up_with_key(cluster, str(OTHER_IDENTITY))
        edit_snapshots(cluster, encryption={"identity": "file:age.key", "recipients": [RECIPIENT]})
        cluster.etcdctl(NAMES[0], "put greeting changed-after-the-backup")
        yield cluster


def test_overwritten_values_are_kept_in_a_private_file(members: LoopbackCluster) -> None:
    assert "get the current cluster file" in str(members.run("snapshot-backup", code=1))
    plan = members.run("restore-keys", "--from", "latest", "--key", "greeting", "--on-conflict", "overwrite", "--plan")
    report = members.run("restore-keys", "--apply", plan["plan"], "--confirm", "demo")
    assert read_greeting(members) == "hello"
    (file,) = list_saved_files(members)
    assert str(file) in report["stderr"]
    assert file.stat().st_mode & 0o777 == 0o600
    assert b"changed-after-the-backup" in file.read_bytes()


def test_a_restore_of_members_without_files_can_be_undone_although_another_store_fails(
    members: LoopbackCluster,
) -> None:
    (store,) = yaml.safe_load(members.file.read_text())["snapshots"]["stores"]
    edit_snapshots(members, stores=[store, {"name": "lost", "directory": str(members.root / "not/mounted")}])
    for host in members.cluster.hosts:
        # The directories stay: etcd lists them every 30 s, and exits if it can't.
        for path in list(Path(host.paths.data_dir).glob("*/member/*/*")):
            path.unlink()
    report = members.run(*RESTORE, "--snapshot", "latest", "--store", store["name"])
    assert read_greeting(members) == "hello"
    (file,) = list_saved_files(members)
    assert f"--file {file}" in str(report)
    members.run(*RESTORE, "--file", str(file))
    assert read_greeting(members) == "changed-after-the-backup"
