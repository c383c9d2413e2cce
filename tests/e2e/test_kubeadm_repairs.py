"""Common accidents of three real kubeadm nodes end well if the steps of check-cluster are followed literally.

The tests share the nodes. The first needs a cluster that was never restored, whose first node has its original ids.
"""

from __future__ import annotations

import re
import shlex
import shutil
from typing import Any

import pytest
import yaml

from tests.lab import kubernetes
from tests.lab.hosts import LabHost
from tests.lab.kubernetes import IGNORED_PREFLIGHT_CHECKS, Release, run_kubectl
from tests.lab.lab import Lab
from tests.lab.system import run, wait_until
from tests.support.cli.cluster_cli import CLI, list_alternatives
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters.external_cluster import LOSE_DATA, ExternalCluster, describe_files
from tests.support.kubernetes.nodes import assert_works
from tests.support.kubernetes.releases import require_release

# In `make test`, the table of diagnoses is tested with states like these.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(1500)]

MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"
STOP_ETCD = f"mv {MANIFEST} /root/; while kill -9 $(pidof etcd); do sleep 1; done"
START_ETCD = f"mv /root/etcd.yaml {MANIFEST}; systemctl restart kubelet"
WAIT_FOR_ETCD = "until pidof etcd; do sleep 1; done; sleep 10"
VERSION = "1.34.3"
API_TIMEOUT_SECONDS = 34  # after which an API server without etcd gives up a request
EXPIRED_CONFIG = f"""apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: {VERSION}
certificateValidityPeriod: 1s
"""


@pytest.fixture(scope="module")
def release() -> Release:
    return require_release(VERSION, "3.6")


@pytest.fixture(scope="module")
def nodes(lab: Lab, make_product: MakeProduct, release: Release) -> ExternalCluster:
    hosts = lab.boot_fresh_hosts(3, [kubernetes.NODE_IMAGE])
    kubernetes.create_control_plane(hosts, release)
    return ExternalCluster.discover(make_product(), hosts, "", "/etc/kubernetes")


def check(nodes: ExternalCluster, diagnosis: str) -> dict[str, Any]:
    """Return the report of check-cluster, which has to have this diagnosis."""
    report: dict[str, Any] = nodes.product.run("check-cluster").json
    assert report["diagnosis"] == diagnosis, report
    return report


def run_advised(nodes: ExternalCluster, command: str) -> None:
    result = nodes.product.run_printed_command(command)
    assert result.code == 0, result.output


def read_kubelet_log_about_etcd(host: LabHost, since: int) -> str:
    """Return the lines about etcd's pod, of all kubelets that ran on a node since a Unix time."""
    return host.exec(f"journalctl -u kubelet --since @{since} | grep -F 'pod=\"kube-system/etcd-'", check=False)


def find_shell_commands(step: dict[str, Any]) -> list[str]:
    return re.findall("`(.*?)`", step["text"])


def assert_refused(nodes: ExternalCluster, words: str, *command: str) -> None:
    result = nodes.product.run(*command, "--confirm", "prod-a")
    assert result.code == 3, result.output
    assert words in result.errors[0]["message"], result.errors


def assert_repaired(nodes: ExternalCluster, config_map: str) -> None:
    """Assert that each API server has this object, and that a new Deployment gets its pods."""
    assert all(run_kubectl(host, f"get configmap {config_map}") for host in nodes.hosts)
    assert_works(nodes)


def accept_new_files(nodes: ExternalCluster) -> None:
    nodes.before = [describe_files(host, *nodes.setup) for host in nodes.hosts]


def follow_join_step(nodes: ExternalCluster, step: dict[str, Any], node: LabHost) -> None:
    preparation, reset = find_shell_commands(step)
    printed_command = nodes.hosts[0].exec(preparation, timeout=300).splitlines()[-1]
    node.exec(f"{reset}; {printed_command} {IGNORED_PREFLIGHT_CHECKS}", timeout=600)
    accept_new_files(nodes)


def wait_for_diagnosis(nodes: ExternalCluster, diagnosis: str) -> dict[str, Any]:
    """The kubelet takes up to two minutes to act on a manifest."""
    wait_until(diagnosis, lambda: nodes.product.run("check-cluster").json["diagnosis"] == diagnosis, 300)
    return check(nodes, diagnosis)


def test_the_survivor_of_two_emptied_nodes_is_restored_and_not_added_to_an_empty_cluster(
    nodes: ExternalCluster,
) -> None:
    first, second, third = nodes.hosts
    nodes.product.run_ok("snapshot-backup")
    run_kubectl(third, "create configmap not-in-a-backup")
    # No member with data may run when the first node starts, or that might follow it and not form its own cluster.
    third.exec("kill -STOP $(pidof etcd)")
    for host in (second, first):
        host.exec(LOSE_DATA)
    first.exec(WAIT_FOR_ETCD, timeout=300)
    third.exec(f"kill -CONT $(pidof etcd); {WAIT_FOR_ETCD}", timeout=300)
    # If the survivor was the leader, its last heartbeat has ended the first etcd with "tocommit is out of range".
    first.exec(WAIT_FOR_ETCD, timeout=300)

    restore = list_alternatives(check(nodes, "newer-data-elsewhere"))[0]
    assert f"--from-data-dir {third.name}:" in restore
    for command in (("add-member", second.name), ("add-member", third.name), ("disaster-restore",)):
        assert_refused(nodes, "DATA MISSING", *command)
    run_advised(nodes, restore)
    assert_repaired(nodes, "not-in-a-backup")


def test_nodes_that_were_each_restored_alone_are_three_clusters(nodes: ExternalCluster, release: Release) -> None:
    product = nodes.product
    run_kubectl(nodes.hosts[0], "create configmap restored-by-hand")
    product.run_ok("snapshot-backup")
    product.run_ok("fetch", "latest", "snapshot.db", program=(*CLI, "snapshots"))
    for host in nodes.hosts:
        shutil.copy(product.directory / "snapshot.db", host.root / "root")
        shutil.copy(release.programs["etcdutl"], host.root / "usr/local/bin")
        host.exec(f"{STOP_ETCD}; rm -r /var/lib/etcd")
    for host in nodes.hosts:
        host.exec(f"etcdutl snapshot restore /root/snapshot.db --data-dir /var/lib/etcd; {START_ETCD}")
    for host in nodes.hosts:
        run_kubectl(host, "get configmap restored-by-hand")

    report = check(nodes, "two-clusters")
    assert report["headline"].startswith("3 CLUSTERS")
    backup = product.run("snapshot-backup")
    assert (backup.code, "not one cluster" in backup.json["failed_afterwards"][0]) == (1, True)
    assert_refused(nodes, "3 CLUSTERS", "add-member", nodes.hosts[2].name)
    run_advised(nodes, list_alternatives(report)[0])
    assert_repaired(nodes, "restored-by-hand")


def test_a_member_is_rebuilt_without_waiting_for_the_api_server_of_its_node(nodes: ExternalCluster) -> None:
    """A kubelet whose API server hangs would start etcd only after its requests have timed out.

    Before the next test: once kubeadm has joined the node again, its manifest lists all members, and etcd may rejoin.
    """
    first, second, _ = nodes.hosts
    run_kubectl(first, "create configmap before-the-repair")
    second.exec(LOSE_DATA)
    command = check(nodes, "member-without-data")["command"]
    assert "replace-member" in shlex.split(command)
    run_advised(nodes, command)
    # Requests from before the manifest was moved back may time out, too; etcd could not start then anyway.
    manifest_returned_at = int(second.exec(f"stat -c %Z {MANIFEST}"))
    assert "mirror pod" in read_kubelet_log_about_etcd(second, since=manifest_returned_at)
    log = read_kubelet_log_about_etcd(second, since=manifest_returned_at + API_TIMEOUT_SECONDS)
    assert 'mirror pod" err="Timeout' not in log, log
    assert_repaired(nodes, "before-the-repair")


def test_a_reset_node_whose_member_is_still_listed_joins_again(nodes: ExternalCluster) -> None:
    first, second, _ = nodes.hosts
    run_kubectl(first, "create configmap before-the-reset")
    second.exec("kubeadm reset --force --skip-phases remove-etcd-member; rm -rf /var/lib/etcd/*", timeout=600)

    removal, join = check(nodes, "node-reset")["steps"]
    assert_refused(nodes, "was reset", "replace-member", second.name)
    run_advised(nodes, removal["command"])
    assert check(nodes, "node-reset")["steps"] == [join]
    follow_join_step(nodes, join, second)
    assert_repaired(nodes, "before-the-reset")


def test_after_all_certificates_have_expired_the_controllers_work_again(nodes: ExternalCluster) -> None:
    hosts = {host.name: host for host in nodes.hosts}
    run_kubectl(nodes.hosts[0], "create configmap before-the-expiry")
    for host in nodes.hosts:
        host.write("/root/expired.yaml", EXPIRED_CONFIG)
        host.exec("kubeadm certs renew all --config /root/expired.yaml; sleep 2")
    for host in nodes.hosts:  # open connections outlast their certificates
        host.exec("kill -9 $(pidof etcd kube-controller-manager kube-scheduler); systemctl restart kubelet")
    for host in nodes.hosts:
        host.exec("until pidof etcd && pidof kube-controller-manager; do sleep 1; done", timeout=300)

    renewal, restart = check(nodes, "certificates-invalid")["steps"]
    for name in renewal["members"]:
        hosts[name].exec(*find_shell_commands(renewal), timeout=300)
    for host in nodes.hosts:
        run_kubectl(host, "get configmap before-the-expiry")
    assert check(nodes, "controllers-not-restarted")["command"] == restart["command"]
    run_advised(nodes, restart["command"])
    accept_new_files(nodes)
    assert_repaired(nodes, "before-the-expiry")


@pytest.mark.parametrize(
    ("edit", "cause"),
    [
        ("s/--snapshot-count/--snapshot-cnt/", "flag provided but not defined: -snapshot-cnt"),
        ("s/^ *\\(- --snapshot-count\\)/\\t\\1/", "found a tab character"),
    ],
    ids=["flag", "tab"],
)
def test_a_mistake_in_the_manifest_is_named_and_no_member_is_rebuilt_for_it(
    nodes: ExternalCluster, edit: str, cause: str
) -> None:
    third = nodes.hosts[2]
    third.exec(f"cp {MANIFEST} /root/valid.yaml; sed '{edit}' /root/valid.yaml >{MANIFEST}")
    report = wait_for_diagnosis(nodes, "setup-refused")
    assert any(cause in line for line in report["details"])
    assert not report["alternatives"]
    assert cause in nodes.product.run("logs", third.name).output
    assert_refused(nodes, cause, "replace-member", third.name)
    third.exec(f"cp /root/valid.yaml {MANIFEST}")
    run_advised(nodes, report["command"])
    accept_new_files(nodes)
    assert_works(nodes)


def test_a_copy_of_the_manifest_is_moved_only_after_the_other_members_are_repaired(nodes: ExternalCluster) -> None:
    _, second, third = nodes.hosts
    second.exec(f"cp {MANIFEST} {MANIFEST}.bak; sleep 30; {WAIT_FOR_ETCD}", timeout=300)
    wait_for_diagnosis(nodes, "manifest-copied")
    third.exec("kill -STOP $(pidof etcd)")
    (thaw,) = check(nodes, "process-frozen")["steps"]
    third.exec(*find_shell_commands(thaw))

    move, start = wait_for_diagnosis(nodes, "manifest-copied")["steps"]
    second.exec(f"{find_shell_commands(move)[0]}; sleep 5; rm /etc/kubernetes/etcd.yaml.bak")
    run_advised(nodes, start["command"])
    assert_works(nodes)


def test_a_node_with_a_new_address_joins_again(nodes: ExternalCluster) -> None:
    """The last test: the lab does not know that address."""
    third, product = nodes.hosts[2], nodes.product
    new_address = f"{third.address.rpartition('.')[0]}.113"
    route = run("ip", "-n", third.namespace, "route", "show", "default").split()
    run("ip", "-n", third.namespace, "address", "delete", f"{third.address}/24", "dev", "eth0")
    run("ip", "-n", third.namespace, "address", "add", f"{new_address}/24", "dev", "eth0")
    if route:
        run("ip", "-n", third.namespace, "route", "replace", *route)
    third.exec(f"sed -i 's/{third.address}/{new_address}/' /var/lib/kubelet/kubeadm-flags.env; kill -9 $(pidof etcd)")
    with (product.directory / ".ssh/known_hosts").open("a") as known_hosts:
        known_hosts.write(third.known_hosts_lines().replace(third.address, new_address))
    product.write(yaml.safe_load(product.file.read_text().replace(third.address, new_address)))

    report = wait_for_diagnosis(nodes, "address-missing")
    assert f"lacks its address {third.address}" in report["headline"]
    assert_refused(nodes, "lacks its address", "replace-member", third.name)
    _, removal, join = report["steps"]
    run_advised(nodes, removal["command"])
    assert check(nodes, "address-missing")["steps"][-1] == join
    follow_join_step(nodes, join, third)
    wait_for_diagnosis(nodes, "healthy")
