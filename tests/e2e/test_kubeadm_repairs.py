"""Common accidents of three real kubeadm nodes end well if the steps of check-cluster are followed literally.

kubeadm creates the cluster once. Each test boots the nodes from images of that state, and has an operator of its own.
"""

import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
import yaml

from tasks.base.config.load import load_cluster
from tests.lab import kubernetes
from tests.lab.hosts import DiskImage, LabHost
from tests.lab.kubernetes import IGNORED_PREFLIGHT_CHECKS, Release, run_kubectl
from tests.lab.lab import Lab
from tests.lab.system import LabError, run, wait_until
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
METRICS_URL = "http://127.0.0.1:2381"
SERVES = f"curl -fsm 5 {METRICS_URL}/health"
OTHER_DATA = "/var/lib/etcd-other"
USE_OTHER_DATA = f"sed 's#path: /var/lib/etcd$#path: {OTHER_DATA}#'"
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
def images(lab: Lab, release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[DiskImage]]:
    hosts = lab.boot_fresh_hosts(3, [kubernetes.NODE_IMAGE])
    kubernetes.create_control_plane(hosts, release)
    for host in hosts:  # the images of running members would be of different moments
        host.power_cut()
    directory = tmp_path_factory.mktemp("images")
    yield [host.save_image(directory / host.name) for host in hosts]
    for host in hosts:
        host.reset()
    shutil.rmtree(directory)


@pytest.fixture
def nodes(lab: Lab, make_product: MakeProduct, images: list[DiskImage]) -> ExternalCluster:
    hosts = lab.hosts[: len(images)]
    for host, image in zip(hosts, images, strict=True):
        host.reset_network()
        host.load_image(image)
        kubernetes.set_up_routing(host)
    for host in hosts:
        host.boot()
    for host in hosts:
        run_kubectl(host, "get nodes")
    return ExternalCluster.discover(make_product(), hosts, "", "/etc/kubernetes")


def wait_on_node(host: LabHost, condition: str) -> None:
    """Wait until a shell command succeeds."""
    wait_until(f"{host.name}: {condition}", lambda: host.exec_result(condition).returncode == 0, 300, max_interval=2)


def wait_for_expiry(host: LabHost, certificate: str) -> None:
    wait_on_node(host, f"openssl x509 -checkend 0 -in {certificate} | grep 'will expire'")


def change_manifests(host: LabHost, command: str) -> None:
    """Run a command, and wait until the kubelet has stopped etcd because of it."""
    pid = host.exec("pidof etcd").strip()
    host.exec(command)
    wait_on_node(host, f"! kill -0 {pid}")


def empty_joined_member(host: LabHost) -> None:
    """Delete a member's data, and wait for its next start: that fails, but leaves a database, which changes a plan."""
    host.exec(LOSE_DATA)
    wait_on_node(host, "test -e /var/lib/etcd/member/snap/db")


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
    reports = list[dict[str, Any]]()

    def has_diagnosis() -> bool:
        reports.append(nodes.product.run("check-cluster").json)
        return bool(reports[-1]["diagnosis"] == diagnosis)

    with suppress(LabError):  # the last report says more
        wait_until(diagnosis, has_diagnosis, 300, max_interval=5)
    assert reports[-1]["diagnosis"] == diagnosis, reports[-1]
    return reports[-1]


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
    wait_on_node(first, SERVES)
    third.exec("kill -CONT $(pidof etcd)")
    wait_on_node(third, f"curl -fsm 5 {METRICS_URL}/metrics | grep -x 'etcd_server_has_leader 0'")
    # If the survivor was the leader, its last heartbeat has ended the first etcd with "tocommit is out of range".
    wait_on_node(first, SERVES)

    restore = list_alternatives(wait_for_diagnosis(nodes, "newer-data-elsewhere"))[0]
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
    """A kubelet whose API server hangs would start etcd only after its requests have timed out."""
    first, second, _ = nodes.hosts
    run_kubectl(first, "create configmap before-the-repair")
    empty_joined_member(second)
    command = wait_for_diagnosis(nodes, "member-without-data")["command"]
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

    removal, join = wait_for_diagnosis(nodes, "node-reset")["steps"]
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
        host.exec("kubeadm certs renew all --config /root/expired.yaml")
    for host in nodes.hosts:  # open connections outlast their certificates
        wait_for_expiry(host, "/etc/kubernetes/pki/etcd/server.crt")
        host.exec("kill -9 $(pidof etcd kube-controller-manager kube-scheduler); systemctl restart kubelet")
    for host in nodes.hosts:
        wait_on_node(host, "pidof etcd && pidof kube-controller-manager")

    renewal, restart = wait_for_diagnosis(nodes, "certificates-invalid")["steps"]
    for name in renewal["members"]:
        hosts[name].exec(*find_shell_commands(renewal), timeout=300)
    for host in nodes.hosts:
        run_kubectl(host, "get configmap before-the-expiry")
    assert check(nodes, "controllers-not-restarted")["command"] == restart["command"]
    run_advised(nodes, restart["command"])
    accept_new_files(nodes)
    assert_repaired(nodes, "before-the-expiry")


def test_commands_keep_working_when_the_copy_of_the_client_certificate_has_expired(nodes: ExternalCluster) -> None:
    """kubeadm has renewed the original meanwhile, as each of its upgrades does."""
    first, product = nodes.hosts[0], nodes.product
    original = "/etc/kubernetes/pki/etcd/healthcheck-client"
    copy = load_cluster(str(product.file)).cluster.client_certificate
    assert copy is not None
    assert copy.cert is not None
    assert copy.key is not None
    assert copy.cert.read_text() == first.read(f"{original}.crt")
    first.write("/root/expired.yaml", EXPIRED_CONFIG)
    first.exec("kubeadm certs renew etcd-healthcheck-client --config /root/expired.yaml")
    copy.cert.write_text(first.read(f"{original}.crt"))
    copy.key.write_text(first.read(f"{original}.key"))
    wait_for_expiry(first, f"{original}.crt")
    first.exec("kubeadm certs renew etcd-healthcheck-client")
    accept_new_files(nodes)

    run_kubectl(first, "create configmap deleted-by-mistake")
    product.run_ok("snapshot-backup")
    run_kubectl(first, "delete configmap deleted-by-mistake")
    key = "/registry/configmaps/default/deleted-by-mistake"
    assert "deleted-by-mistake" in product.run_ok("history", "--prefix", key, as_json=False).stdout
    plan = product.run_ok("restore-keys", "--from", "latest", "--key", key).json["plan"]
    product.run_ok("restore-keys", "--apply", plan, "--confirm", "prod-a")
    assert_repaired(nodes, "deleted-by-mistake")
    findings = check(nodes, "healthy")["findings"]
    assert {finding["level"] for finding in findings if finding["check"] == "certificates"} == {"ok"}

    first.exec(STOP_ETCD)  # another node has to supply the certificate
    assert key in product.run_ok("etcdctl", "--", "get", key, "--keys-only", as_json=False).stdout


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
    change_manifests(second, f"cp {MANIFEST} {MANIFEST}.bak")
    wait_for_diagnosis(nodes, "manifest-copied")
    third.exec("kill -STOP $(pidof etcd)")
    (thaw,) = wait_for_diagnosis(nodes, "process-frozen")["steps"]
    third.exec(*find_shell_commands(thaw))

    move, start = wait_for_diagnosis(nodes, "manifest-copied")["steps"]
    change_manifests(second, find_shell_commands(move)[0])
    second.exec("rm /etc/kubernetes/etcd.yaml.bak")
    run_advised(nodes, start["command"])
    assert_works(nodes)


def test_manifests_with_different_data_do_not_keep_another_member_from_being_repaired(nodes: ExternalCluster) -> None:
    """The kubelet runs the copy, whose name is sorted last, so the edit has no effect."""
    first, second, third = nodes.hosts
    run_kubectl(first, "create configmap before-the-edit")
    edit = f"cp -a /var/lib/etcd {OTHER_DATA}; cp {MANIFEST} {MANIFEST}.bak; {USE_OTHER_DATA} -i {MANIFEST}"
    change_manifests(third, f"systemctl stop kubelet; {edit}; systemctl start kubelet")
    wait_for_diagnosis(nodes, "manifest-copied")
    nodes.product.run_ok("snapshot-backup")
    assert_refused(nodes, "give etcd different data", "disaster-restore", "--snapshot", "latest")
    empty_joined_member(second)
    (repair,) = wait_for_diagnosis(nodes, "member-without-data")["steps"]
    run_advised(nodes, repair["command"])

    choice, start = wait_for_diagnosis(nodes, "manifest-copied")["steps"]
    listings = third.exec(*find_shell_commands(choice)).split("\n\n")
    newest_listing = max(listings, key=lambda listing: max(re.findall(r"\d{4}-\d\d-\d\d \S+", listing)))
    assert newest_listing.startswith("/var/lib/etcd/member/wal:")
    change_manifests(third, f"mv {MANIFEST}.bak {MANIFEST}")
    run_advised(nodes, start["command"])
    accept_new_files(nodes)
    assert_repaired(nodes, "before-the-edit")


def test_a_node_with_a_new_address_joins_again(nodes: ExternalCluster) -> None:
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
