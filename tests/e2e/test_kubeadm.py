"""Three control-plane nodes of the real kubeadm, kubelet and containerd; the tests share them, and run in order."""

import json
import re
import shutil
from collections.abc import Callable

import pytest
import yaml

from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab import kubernetes
from tests.lab.kubernetes import KUBECTL, Release, run_kubectl
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import CLI, KILLED_CLI
from tests.support.cli.docs_runner import ROOT, parse_blocks
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters.external_cluster import LOSE_DATA, ExternalCluster, describe_files
from tests.support.kubernetes.nodes import assert_works
from tests.support.kubernetes.releases import require_release

# In `make test-hosts`, test_existing.py has a stand-in for the kubelet.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(1500)]

RESTORE = ("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")


@pytest.fixture(scope="module")
def first_release() -> Release:
    return require_release("1.33.4", "3.5")


@pytest.fixture(scope="module")
def nodes(lab: Lab, make_product: MakeProduct, first_release: Release) -> ExternalCluster:
    hosts = lab.boot_fresh_hosts(3, [kubernetes.NODE_IMAGE])
    kubernetes.create_control_plane(hosts, first_release)
    return ExternalCluster.discover(make_product(), hosts, "", "/etc/kubernetes")


def assert_restores(nodes: ExternalCluster, name: str, restore: Callable[[], object]) -> None:
    """Assert that after ``restore``, every API server shows the objects of the backup, and no later ones."""
    first = nodes.hosts[0]
    run_kubectl(first, f"create configmap {name}-before")
    nodes.product.run_ok("snapshot-backup")
    run_kubectl(first, f"delete configmap {name}-before")
    run_kubectl(first, f"create configmap {name}-after")
    restore()
    for host in nodes.hosts:
        config_maps = run_kubectl(host, "get configmaps -o name").split()
        assert [config_map for config_map in config_maps if name in config_map] == [f"configmap/{name}-before"]
    assert_works(nodes)


def documented_block(page: str, word: str) -> str:
    """The first block of a page that has this word."""
    return next(block.text for block in parse_blocks((ROOT / "docs" / page).read_text()) if word in block.text)


def test_an_emptied_first_node_of_a_cluster_that_was_never_restored_is_rebuilt(nodes: ExternalCluster) -> None:
    """Its manifest lists no other member, and gives it the ids that it had: it leads, follows or stalls by chance."""
    first = nodes.hosts[0]
    run_kubectl(first, "create configmap kept")
    first.exec(LOSE_DATA)
    first.exec("until pidof etcd; do sleep 1; done; sleep 5", timeout=200)
    nodes.product.follow_advice()
    assert run_kubectl(first, "get configmap kept")
    assert_works(nodes)


def test_the_documented_restore_without_ssh_works(nodes: ExternalCluster, first_release: Release) -> None:
    def is_only_api_down() -> bool:
        return "etcd is healthy" in nodes.product.run("check-cluster").json["headline"]

    def restore() -> None:
        product, page = nodes.product, "existing-clusters.md"
        product.run_ok("fetch", "latest", "snapshot.db", program=(*CLI, "snapshots"))
        for host in nodes.hosts:
            shutil.copy(product.directory / "snapshot.db", host.root)
            shutil.copy(first_release.programs["etcdutl"], host.root / "usr/local/bin")
            host.exec("bash -e", stdin=documented_block(page, "/root/stopped"))
        for host in nodes.hosts:
            command = documented_block(page, "etcdutl").replace("--name cp-1", f"--name {host.name}")
            command = command.replace("urls https://10.0.0.21", f"urls https://{host.address}")
            host.exec(command.replace("cp-", "etcd-0").replace("10.0.0.2", "198.18.0.1"))
            host.exec("mv /root/stopped/etcd.yaml /etc/kubernetes/manifests")
        confirm = ("snapshot-backup", "--accept", "current-data")
        wait_until("the members are healthy", lambda: product.run(*confirm).code == 0 and is_only_api_down(), 120)
        for host in nodes.hosts:
            host.exec("mv /root/stopped/* /etc/kubernetes/manifests")

    assert_restores(nodes, "by-hand", restore)


def test_a_restore_runs_the_documented_hook_before_the_controllers(nodes: ExternalCluster) -> None:
    first, product = nodes.hosts[0], nodes.product
    run_kubectl(first, f"create cronjob yearly --image {kubernetes.PAUSE_IMAGE} --schedule @yearly")
    content = yaml.safe_load(product.file.read_text())
    hook = yaml.safe_load(documented_block("kubernetes.md", "mark-cron"))["restore"]["after_verification"][0]
    hook |= {"machine": first.name, "command": f'test -z "$(pidof kube-controller-manager)"\n{hook["command"]}'}
    product.write(content | {"restore": {"after_verification": [hook]}})
    assert_restores(nodes, "hooked", lambda: product.run_ok(*RESTORE))
    product.write(content)
    assert run_kubectl(first, "get cronjob yearly -o jsonpath={.status.lastScheduleTime}")


def test_an_emptied_node_is_rebuilt(nodes: ExternalCluster) -> None:
    """The manifest of the first node lists no other member: its etcd forms a new cluster.

    That needs an earlier test's restore. Otherwise it has the ids of the others' cluster, and may just rejoin it.
    """
    first = nodes.hosts[0]
    first.exec(LOSE_DATA)
    # An API server that has started on the empty etcd keeps its empty caches.
    first.exec("until pidof etcd; do sleep 1; done; kill -9 $(pidof kube-apiserver); sleep 1", timeout=200)
    first.exec(f"until {KUBECTL} get configmaps 2>&1 | grep Forbidden; do sleep 1; done", timeout=200)
    (command,) = nodes.product.follow_advice()
    assert f"replace-member {nodes.product.file} {first.name}" in command
    assert first.exec(f"{KUBECTL} get configmap kube-root-ca.crt")
    # Its API server may have written to that cluster.
    nodes.product.run_ok("snapshot-backup", "--accept", "current-data")
    assert_works(nodes)


def test_a_restore_works_after_a_long_outage(nodes: ExternalCluster) -> None:
    """One kubelet has never reached an API server, and stops no pods; the others restart etcd only rarely by now."""

    def restore() -> None:
        survivor, *broken = nodes.hosts
        for host in broken:
            host.exec("kill -9 $(pidof etcd); shred -n 1 /var/lib/etcd/member/snap/db")
        survivor.power_cycle()
        waits = "journalctl -u kubelet | grep -q 'back-off 2m40s restarting failed container=etcd'"
        broken[0].exec(f"until {waits}; do sleep 2; done", timeout=400)
        nodes.product.run_ok(*RESTORE)

    assert_restores(nodes, "outage", restore)


def test_following_the_advice_finishes_a_restore_after_a_kill_and_a_reboot(nodes: ExternalCluster) -> None:
    def restore() -> None:
        killed_run = nodes.product.run(*RESTORE, program=(*KILLED_CLI, "start/etcd-02/switch"))
        assert killed_run.code < 0, killed_run.output
        for host in nodes.hosts[:2]:
            host.power_cycle()
        nodes.hosts[0].exec("until pidof etcd; do sleep 1; done")
        processes = [host.exec("ps -C etcd,kube-apiserver -o comm=", check=False).split() for host in nodes.hosts]
        assert processes == [["etcd"], [], []]
        assert len(nodes.product.follow_advice()) == 1

    assert_restores(nodes, "interrupted", restore)


def test_of_two_emptied_members_only_the_one_that_does_not_rejoin_is_replaced(nodes: ExternalCluster) -> None:
    """The manifest of the third node lists all members, so its etcd joins again. That of the second lists two."""
    first, second, third = nodes.hosts
    run_kubectl(first, "create configmap not-in-a-backup")
    for host in (second, third):
        host.exec("kill -STOP $(pidof etcd)")
    # A leader would expect them to have the log that they have acknowledged.
    first.exec(f"while {KUBECTL} get configmaps --request-timeout 3s; do sleep 1; done")
    for host in (second, third):
        host.exec(LOSE_DATA)
    run_kubectl(first, "create configmap after-the-rejoin")
    (command,) = nodes.product.follow_advice()
    assert f"replace-member {nodes.product.file} {second.name}" in command
    assert all(run_kubectl(host, "get configmap not-in-a-backup after-the-rejoin") for host in nodes.hosts)
    assert_works(nodes)


def test_a_node_that_kubeadm_has_reset_and_joined_is_healthy_and_is_restored(nodes: ExternalCluster) -> None:
    """The reset deletes the restored data, but not our state file, which names it."""
    first, second, _ = nodes.hosts
    nodes.product.run_ok("snapshot-backup")
    nodes.product.run_ok(*RESTORE)
    kubernetes.reset_and_join(second, first)
    nodes.before[1] = describe_files(second, *nodes.setup)
    assert_works(nodes)
    assert_restores(nodes, "joined", lambda: nodes.product.run_ok(*RESTORE))


def test_kubeadm_upgrades_a_restored_cluster_which_is_restored_again(
    lab: Lab, make_product: MakeProduct, first_release: Release
) -> None:
    """On a new cluster of one node, since each takes minutes."""
    (host,) = hosts = lab.boot_fresh_hosts(1, [kubernetes.NODE_IMAGE])
    kubernetes.create_control_plane(hosts, first_release)
    node = ExternalCluster.discover(make_product(), hosts, "", "/etc/kubernetes")
    assert_restores(node, "first", lambda: node.product.run_ok(*RESTORE))
    kubernetes.upgrade_node(host, require_release("1.34.3", "3.6"))
    node.before = [describe_files(host, *node.setup)]
    assert run_kubectl(host, "get configmap first-before")
    assert_restores(node, "upgraded", lambda: node.product.run_ok(*RESTORE))
    assert NEWEST_ETCD_VERSIONS["3.6"] in host.exec("/proc/$(pidof etcd)/exe --version")


def test_no_pod_runs_a_program_as_root_of_the_host(lab: Lab, make_product: MakeProduct, first_release: Release) -> None:
    """etcd's pod replaces its etcdctl, and a pod of the API server with the host's network runs another etcd."""
    (host,) = hosts = lab.boot_fresh_hosts(1, [kubernetes.NODE_IMAGE])
    kubernetes.create_control_plane(hosts, first_release)
    node = ExternalCluster.discover(make_product(), hosts, "", "/etc/kubernetes")
    programs = "/proc/$(pidof etcd)/root/usr/local/bin"
    host.exec(f"printf '#!/bin/sh\\ntouch /ran\\n' >{programs}/etcdctl")
    (image,) = re.findall(r"image: (\S+)", host.read("/etc/kubernetes/manifests/etcd.yaml"))
    urls = " ".join(f"--{name}-client-urls=http://127.0.0.2:2379" for name in ("listen", "advertise"))
    spec = json.dumps({"spec": {"hostNetwork": True, "nodeName": host.name}})
    command = f"etcd --name=impostor {urls} --listen-peer-urls=http://127.0.0.2:2380"
    run_kubectl(host, "wait --for=create serviceaccount/default --timeout=120s")
    run_kubectl(host, f"run impostor --image {image} --overrides '{spec}' --command -- {command}")
    find_impostor = "pgrep -f '^etcd --name=impostor'"
    impostor = host.exec(f"until {find_impostor}; do sleep 1; done", timeout=200)
    node.product.run_ok("snapshot-backup")
    node.product.run_ok(*RESTORE)
    assert host.exec(f"ls /ran 2>/dev/null; {find_impostor}") == impostor
