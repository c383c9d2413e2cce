"""With only the store and two keys left, a cluster is restored on another host, and cloned."""

import json
import shutil
from pathlib import Path
from typing import Any

import pyrage
import pytest
import yaml

from tasks.machines.etcd.client import connect_etcd
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import (
    CLI,
    KILLED_CLI,
    CliResult,
    ClusterCli,
    assert_healthy,
    assert_member_is_clean,
    cluster_id,
    read_timeline,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.restore.scenario import read_all_keys, read_revision

BOOTSTRAP_FROM_SNAPSHOT = ("bootstrap-cluster", "--from-snapshot", "latest")


def cli(product: ClusterCli, *words: str) -> str:
    """Run a command whose first argument is not the cluster file, and assert that it succeeds."""
    result = CliResult.from_process(product.start(*CLI, *words))
    assert result.code == 0, result.output
    return result.stdout


def list_broken_promises(product: ClusterCli) -> list[str]:
    promises = product.run("check-cluster").json["promises"]
    return [promise["name"] for promise in promises if promise["state"] == "broken"]


@pytest.mark.extended  # test_restore.py restores onto new machines, too
def test_a_lost_cluster_is_restored_on_another_host_and_cloned(
    lab: Lab, make_product: MakeProduct, tmp_path: Path
) -> None:
    lost_host, new_host, staging = lab.boot_fresh_hosts(3)
    old, new, copy = make_product(), make_product(), make_product()
    identity, key = pyrage.x25519.Identity.generate(), tmp_path / "age.key"
    key.write_text(str(identity))
    key.chmod(0o600)
    snapshots: dict[str, Any] = {
        "stores": [{"name": "offsite", "directory": str(tmp_path / "offsite")}],
        "encryption": {"copied_keys": [str(identity.to_public())], "identity": f"file:{key}"},
    }
    (tmp_path / "offsite").mkdir()
    old.write_cluster_file([lost_host], snapshots=snapshots)
    old.bootstrap()
    lost_host.exec("for i in $(seq 30); do etcdctl put key/$i $i; done")
    old.run_ok("snapshot-backup")
    uuid, values, newest = read_timeline(lost_host)["uuid"], read_all_keys(lost_host), read_revision(lost_host)
    signer = cli(old, "snapshots", "key", str(old.file)).split()[-1]
    for name in ("client.crt", "client.key", "ca.crt"):  # a client of the cluster, elsewhere
        shutil.copy(old.state_dir / name, tmp_path / name)
    shutil.rmtree(old.directory)

    # --- the operator's new machine
    place = ("--from", str(tmp_path / "offsite"), "--signer", signer, "--identity", str(key))
    cli(new, "snapshots", "bundle", "prod-a", "found", *place, "--host", f"{new_host.name}={new_host.address}")
    recovered_file = yaml.safe_load((new.directory / "found/cluster.yaml").read_text())
    new.write(
        recovered_file | {"hosts": [new_host.ssh_spec()], "pki": {"state_dir": str(new.directory / "found/state")}}
    )
    original_running = new.run(*BOOTSTRAP_FROM_SNAPSHOT, "--accept", "old-members-off")
    assert original_running.code == 3, original_running.output
    assert f"https://{lost_host.address}:2379" in original_running.output
    assert "--clone" not in original_running.output, "under its own name, a copy would have the same CA and store"
    clone_with_same_name = new.run(*BOOTSTRAP_FROM_SNAPSHOT, "--clone")
    assert clone_with_same_name.code == 3, clone_with_same_name.output
    assert "would share the original's CA and backups" in clone_with_same_name.output
    lost_host.power_cut()
    unseen = new.run(*BOOTSTRAP_FROM_SNAPSHOT)
    assert unseen.code == 3, unseen.output
    assert "--accept old-members-off" in unseen.output
    assert "--clone" not in unseen.output
    assert new_host.exec("ls -d /etc/etcd /var/lib/etcd* 2>/dev/null; true") == ""
    with_unused_data = (*KILLED_CLI, f"start/{new_host.name}/switch")
    assert new.run(*BOOTSTRAP_FROM_SNAPSHOT, "--accept", "old-members-off", program=with_unused_data).code < 0
    new.run_ok(*BOOTSTRAP_FROM_SNAPSHOT, "--accept", "old-members-off")
    assert_healthy([new_host])
    assert_member_is_clean(new_host)
    assert read_all_keys(new_host) == values
    assert read_revision(new_host) > newest + 1_000_000_000
    assert read_timeline(new_host)["uuid"] == uuid
    ca, cert, secret = (tmp_path / name for name in ("ca.crt", "client.crt", "client.key"))
    with connect_etcd(f"https://{new_host.address}:2379", ca, cert, secret) as client:
        assert client.get(b"key/30")
    phases = new.run_ok(*BOOTSTRAP_FROM_SNAPSHOT).json["plan"]["phases"]
    assert [phase["task"] for phase in phases] == ["remove-data"], "only what the killed run has unpacked"

    # --- the same data, another identity, another CA; the original does not notice
    before = cluster_id(new_host)
    copy.write_cluster_file([staging], name="staging", snapshots=snapshots)
    begin = (*BOOTSTRAP_FROM_SNAPSHOT, "--from-cluster", str(new.file))
    refusal = copy.run(*begin)
    assert refusal.code == 3, refusal.output
    assert "belongs to the cluster 'prod-a'" in refusal.output
    unfenced = copy.run(*begin, "--accept", "other-cluster")
    assert f"remove {lost_host.address} from the network" in unfenced.output, "as the backup lists it"
    assert "create a separate copy: --clone" in unfenced.output
    assert copy.run_ok(*begin, "--clone").json["restored"]["clone"]
    assert read_all_keys(staging) == values
    assert (copy.state_dir / "ca.crt").read_text() != ca.read_text()
    assert read_timeline(staging)["uuid"] != uuid
    assert read_revision(staging) < 1000, "not raised"
    assert_healthy([staging])
    assert cluster_id(staging) != before == cluster_id(new_host)
    assert copy.run_ok(*begin, "--clone").json["plan"]["empty"]

    # --- the copy is refreshed: its last writes are stored, and that snapshot is no backup of the new copy
    staging.exec("etcdctl put only-in-staging x")
    copy.run_ok("destroy-cluster", "--delete-data", "--confirm", "staging")
    snapshots_of_copy = json.loads(cli(copy, "snapshots", "list", str(copy.file), "--json"))["snapshots"]
    assert [snapshot["kind"] for snapshot in snapshots_of_copy] == ["safety"]
    copy.run_ok(*begin, "--clone")
    assert list_broken_promises(copy) == ["is backed up", "can be restored"]
    copy.run_ok("snapshot-backup")
    assert "is backed up" not in list_broken_promises(copy)
    copy.run_ok("disaster-restore", "--snapshot", "latest", "--plan")
