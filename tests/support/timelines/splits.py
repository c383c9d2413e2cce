"""Splits the history of a cluster on real hosts, and reads what its members and snapshots have."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable
from typing import Any

from tests.lab.hosts import LabHost
from tests.support.cli.cluster_cli import (
    CLI,
    CliResult,
    RunningCluster,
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


def save_images(hosts: list[LabHost]) -> None:
    """Stop all members, copy their data and state for :func:`reset_to_images`, and start them."""
    for host in hosts:
        host.exec("systemctl kill -s KILL etcd; systemctl stop etcd")
    for host in hosts:
        host.exec(f"rm -rf /root/image; mkdir /root/image; cd /; cp -a --parents {IMAGE_PATHS} /root/image")
    start(hosts, hosts)


def reset_to_images(hosts: list[LabHost]) -> None:
    """Reset members to the copies of :func:`save_images`, and wait until they serve."""
    for host in hosts:
        host.exec(f"systemctl kill -s KILL etcd; systemctl stop etcd; cd /; rm -rf {IMAGE_PATHS}")
        host.exec(f"cd /root/image; cp -a --parents {IMAGE_PATHS} /")
    start(hosts, hosts)


def run_printed_command(cluster: RunningCluster, command: str) -> CliResult:
    """Run a printed command, which has to succeed."""
    _, verb, _, *words = shlex.split(command)
    result = (
        cluster.product.run(verb, *words) if verb == "snapshot-backup" else cluster.product.run_printed_command(command)
    )
    assert result.code == 0, result.output
    return result


def check(cluster: RunningCluster, action: str) -> dict[str, Any]:
    """Run check-cluster, which has to advise this action; returns its report."""
    result = cluster.product.run("check-cluster")
    assert (result.json["action"], result.code) == (action, int(action != "none")), result.output
    return result.json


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
