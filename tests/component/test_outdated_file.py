"""Two machines and two copies of a cluster file, with a real member."""

import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from deployments.cli.commands import demo
from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster, bare_loopback_hosts
from tests.support.snapshots.encryption import IDENTITY

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]

CONFIRM = ("--confirm", "demo")
KEEP_ONE = {"last": 1, "hourly": 0, "daily": 0, "weekly": 0, "monthly": 0, "min_verified": 1}


def edit_file(members: LoopbackCluster, **sections: dict[str, Any]) -> None:
    document = yaml.safe_load(members.file.read_text())
    for name, settings in sections.items():
        document[name] = document.get(name, {}) | settings
    members.file.write_text(yaml.safe_dump(document))


@pytest.fixture
def members(etcd_release_dir: Path) -> Iterator[LoopbackCluster]:
    """One member with encrypted backups, which are not taken yet."""
    with bare_loopback_hosts(etcd_release_dir, DEFAULT_ETCD_VERSION, {"AGE_KEY": IDENTITY}) as cluster:
        demo.list_signing_key(cluster.file)
        document = yaml.safe_load(cluster.file.read_text())
        cluster.file.write_text(yaml.safe_dump(document | {"hosts": document["hosts"][:1]}))
        edit_file(cluster, snapshots={"encryption": {"identity": "env:AGE_KEY"}, "verify": "opened"})
        yield cluster


def find_file_errors(members: LoopbackCluster) -> list[dict[str, Any]]:
    findings = members.run("check-cluster", code=1)["findings"]  # the backups are on the member's disk
    return [item for item in findings if item["check"] == "cluster-file" and item["level"] == "error"]


def run_in_shell(members: LoopbackCluster, *words: str) -> str:
    result = FORK_SERVER.run([*CLI, *words], members.root, members.environment())
    assert result.returncode == 0, result.stdout + result.stderr
    return str(result.stdout)


def list_users(members: LoopbackCluster) -> set[str]:
    return {"app", "guest", "new"}.intersection(members.etcdctl(NAMES[0], "user list").split())


def test_an_earlier_copy_deletes_grants_and_reverts_nothing_until_it_is_confirmed(members: LoopbackCluster) -> None:
    app = {"prefixes": ["/app/"]}
    edit_file(members, clients={"app": app, "guest": {"admin": True}}, snapshots={"retention": KEEP_ONE})
    earlier_text = members.file.read_text()
    members.run("bootstrap-cluster")
    first_id = members.run("snapshot-backup")["snapshot"]

    members.file.write_text(yaml.safe_dump(yaml.safe_load(earlier_text) | {"clients": {"app": app, "new": app}}))
    edit_file(members, etcd={"quota": "1GiB"}, snapshots={"retention": KEEP_ONE | {"last": 9}})
    current_text = members.file.read_text()
    (error,) = find_file_errors(members)
    assert (error["text"].endswith("clients[guest]"), error["remedy"].endswith("--confirm demo")) == (True, True)
    members.run("bootstrap-cluster", *CONFIRM)
    members.run("snapshot-backup")

    members.file.write_text(earlier_text)
    assert "retention is paused" in members.run("snapshot-backup")["stderr"]
    assert not members.run("prune-snapshots")["plan"]["phases"]
    assert "prune-store" not in str(members.run("snapshot-backup", "--plan")["plan"])
    assert "outdated" in members.run("bootstrap-cluster", code=3)["errors"][0]["message"]
    members.run("disaster-restore", "--snapshot", "latest", *CONFIRM)
    assert list_users(members) == {"app", "new"}
    assert str(1 << 30) in Path(members.cluster.hosts[0].paths.env_file).read_text()
    assert (members.root / f"backups/demo/manifests/{first_id}.json").exists()

    (error,) = find_file_errors(members)
    assert error["text"].endswith("clients[guest], clients[new], etcd.quota, snapshots.retention.last")
    (command,) = re.findall("`etcd-flows (.*?)`", error["remedy"])
    assert "from the network" not in run_in_shell(members, *shlex.split(command))
    run_in_shell(members, "snapshots", "bundle", str(members.file), "latest")
    assert {(members.root / name / "cluster.yaml.was").read_text() for name in ("current", "latest")} == {current_text}

    members.run("bootstrap-cluster", *CONFIRM)
    assert (list_users(members), find_file_errors(members)) == ({"app", "guest"}, [])
    assert members.run("snapshot-backup")["removed"]["local"]


def test_a_new_machine_takes_the_ca_from_the_backups_and_deletes_nothing_for_its_own_edit(
    members: LoopbackCluster,
) -> None:
    edit_file(members, snapshots={"retention": KEEP_ONE | {"last": 9}})
    members.run("bootstrap-cluster")
    ca = members.run("snapshot-backup")["stores"]["local"]["bundled_ca"]
    shutil.rmtree(members.cluster.pki.state_dir)

    edit_file(members, snapshots={"retention": KEEP_ONE})
    backup = members.run("snapshot-backup")
    assert (backup["stores"]["local"]["bundled_ca"], any(backup["removed"].values())) == (ca, False)
    (error,) = find_file_errors(members)
    assert error["text"].endswith("contradicts another copy's edit of snapshots.retention.last")
    assert members.run("snapshot-backup", "--accept", "earlier-settings")["removed"]["local"]
    assert find_file_errors(members) == []
