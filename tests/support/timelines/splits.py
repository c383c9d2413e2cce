"""Splits the history of a cluster on real hosts, and reads what its members and snapshots have."""

import json
import secrets
import shlex
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from tests.lab.hosts import LabHost
from tests.lab.system import wait_until
from tests.support.cli.checks import assert_no_error
from tests.support.cli.cluster_cli import (
    CLI,
    CliResult,
    RunningCluster,
    data_dir,
    etcdctl,
)

SNAPSHOTS = (*CLI, "snapshots")
CONFIRM = ("--confirm", "prod-a")
#: The paths on a host that differ between timelines.
IMAGE_PATHS = "var/lib/etcd var/lib/etcd-flows etc/etcd"


def write_keys(host: LabHost, prefix: str, amount: int) -> None:
    """Write the keys ``PREFIX/1`` to ``PREFIX/AMOUNT`` through a member."""
    host.exec(f"for n in $(seq {amount}); do etcdctl put {prefix}/$n x; done", timeout=180)


def count_keys(host: LabHost, prefix: str) -> int:
    """Return how many keys a member has below a prefix."""
    return len(etcdctl(host, f"get {prefix}/ --prefix --keys-only").split())


def start(hosts: Iterable[LabHost], serving: Iterable[LabHost]) -> None:
    """Start etcd on some hosts, and wait until these or others serve."""
    for host in hosts:
        host.exec("systemctl start --no-block etcd")
    for host in serving:
        host.exec("until etcdctl endpoint health; do sleep 0.2; done")


def save_images(hosts: list[LabHost], name: str = "image") -> None:
    """Stop all members, copy their data and state for :func:`reset_to_images`, and start them."""
    for host in hosts:
        host.exec("systemctl kill -s KILL etcd; systemctl stop etcd")
    for host in hosts:
        host.exec(f"rm -rf /root/{name}; mkdir /root/{name}; cd /; cp -a --parents {IMAGE_PATHS} /root/{name}")
    start(hosts, hosts)


def reset_to_images(hosts: list[LabHost], name: str = "image") -> None:
    """Reset members to the copies of :func:`save_images`, and wait until they serve."""
    for host in hosts:
        host.exec(f"systemctl kill -s KILL etcd; systemctl stop etcd; cd /; rm -rf {IMAGE_PATHS}")
        host.exec(f"cd /root/{name}; cp -a --parents {IMAGE_PATHS} /")
    start(hosts, hosts)


def run_printed_command(cluster: RunningCluster, command: str) -> CliResult:
    """Run a printed command, which has to succeed."""
    _, verb, _, *words = shlex.split(command)
    result = (
        cluster.product.run(verb, *words) if verb == "snapshot-backup" else cluster.product.run_printed_command(command)
    )
    assert result.code == 0, result.output
    return result


def check(cluster: RunningCluster, diagnosis: str, *options: str) -> dict[str, Any]:
    """Run check-cluster, which has to make this diagnosis; returns its report."""
    result = cluster.product.run("check-cluster", *options)
    if diagnosis == "healthy":
        assert_no_error(result.json, result.code)
    else:
        assert (result.json["diagnosis"], result.code) == (diagnosis, 1), result.output
    return result.json


def confirm_current_data(cluster: RunningCluster) -> dict[str, Any]:
    """Decide that the cluster's data is right, after which it has to be healthy; returns the report of that backup."""
    report = cluster.product.run_ok("snapshot-backup", "--accept", "current-data").json
    check(cluster, "healthy", "--deep")
    return report


def list_snapshot_ids(cluster: RunningCluster) -> list[str]:
    """Return the ids of the snapshots that have a manifest in the store."""
    return [path.stem for path in cluster.product.store_dir.glob("*/manifests/*.json")]


def list_keys_in_snapshot(cluster: RunningCluster, snapshot_id: str, prefix: str) -> list[str]:
    """Return the keys that a snapshot has below a prefix."""
    words = ("etcdctl", snapshot_id, "--", "get", f"{prefix}/", "--prefix", "--keys-only")
    return cluster.product.run_ok(*words, program=SNAPSHOTS, as_json=False).stdout.split()


def read_status(host: LabHost) -> dict[str, Any]:
    """Return a member's status, as etcdctl prints it."""
    return dict(json.loads(etcdctl(host, "endpoint status -w json"))[0]["Status"])


def read_revision(host: LabHost) -> int:
    """Return a member's revision."""
    return int(read_status(host)["header"]["revision"])


def compact_history(host: LabHost) -> None:
    """Compact the cluster up to its newest revision, after which no earlier one has a hash."""
    etcdctl(host, f"compact {read_revision(host)} --physical")


def split_data(hosts: list[LabHost], name: str, before_reset: Callable[[], object] = lambda: None) -> int:
    """Reset two members while the third is cut off, and reconnect it; returns the first revision that differs.

    The third has the shorter log, so it gets the rest of theirs, and keeps its own ten writes. With a longer one, their
    leader would panic.

    Args:
        before_reset: Is called while all members have these ten writes.
    """
    save_images(hosts)
    first_revision = read_revision(hosts[0]) + 1
    write_keys(hosts[2], f"third-{name}", 10)
    before_reset()
    term = read_status(hosts[2])["raftTerm"]
    hosts[2].partition_from(*hosts[:2])

    def reset_to_same_term() -> bool:  # only then does raft take both logs for the same one
        reset_to_images(hosts[:2])
        while read_status(hosts[0])["raftTerm"] < term:
            hosts[0].exec("systemctl stop etcd")
            hosts[1].exec("systemctl stop etcd")
            start(hosts[:2], hosts[:2])
        return bool(read_status(hosts[0])["raftTerm"] == term)

    wait_until("the two have the term of the third", reset_to_same_term, 90)
    write_keys(hosts[0], f"others-{name}", 40)
    hosts[2].reconnect()
    start([], hosts[2:])
    return first_revision


def restore_by_hand(hosts: list[LabHost], snapshot: Path, *flags: str) -> None:
    """Put the snapshot's data into the directories in use, with a new cluster id."""
    token, members = secrets.token_hex(4), ",".join(f"{host.name}=https://{host.address}:2380" for host in hosts)
    directories = [data_dir(host) for host in hosts]
    for host in hosts:
        host.exec("systemctl kill -s KILL etcd; systemctl stop etcd; rm -rf /root/hand")
    for host, directory in zip(hosts, directories, strict=True):
        shutil.copy(snapshot, host.root / "root/hand.db")
        host.exec(
            f"/opt/bin/etcdutl snapshot restore /root/hand.db --data-dir /root/hand --name {host.name}"
            f" --initial-cluster {members} --initial-advertise-peer-urls https://{host.address}:2380"
            f" --initial-cluster-token {token} {' '.join(flags)};"
            f" rm -r {directory}/member; mv /root/hand/member {directory}; chown -R etcd:etcd {directory}/member"
        )
    start(hosts, hosts)


def corrupt_value(host: LabHost) -> None:
    """Write the key ``precious``, and change its value in this member's database."""
    etcdctl(host, "put precious good-value")
    database = f"{data_dir(host)}/member/snap/db"
    host.exec(
        f"systemctl stop etcd; LC_ALL=C sed -i s/good-value/evil-value/g {database};"
        f" chown etcd:etcd {database}; systemctl start etcd"
    )
    assert etcdctl(host, "get precious --consistency=s --print-value-only").strip() == "evil-value"
