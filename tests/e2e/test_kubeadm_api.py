"""A restore succeeds only if the API works. The tests share one node of the real kubeadm, and run in order."""

import base64

import pytest
import yaml

from tests.lab import kubernetes
from tests.lab.hosts import LabHost
from tests.lab.kubernetes import run_kubectl
from tests.lab.lab import Lab
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters.external_cluster import ExternalCluster, init_cluster_file
from tests.support.existing_clusters.kubeadm import MANIFESTS
from tests.support.kubernetes.releases import require_release

# In `make test-hosts`, test_existing.py has a stand-in for the kubelet.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

VERSION = "1.34.3"
#: In a directory that kubeadm mounts into the API server's pod.
ENCRYPTION_CONFIG = "/etc/kubernetes/pki/encryption.yaml"
PROVIDER_BY_RESOURCE = {"secrets": "aescbc", "configmaps": "aesgcm", "serviceaccounts": "secretbox"}
RESTORE = ("disaster-restore", "--confirm", "prod-a", "--snapshot")


def write_keys(host: LabHost, *secrets: str) -> None:
    """Write an EncryptionConfiguration with each provider that has its keys in it; all keys are called key1."""
    keys = [{"name": "key1", "secret": base64.b64encode(secret.encode() * 32).decode()} for secret in secrets]
    rules = [
        {"resources": [resource], "providers": [*({provider: {"keys": [key]}} for key in keys), {"identity": {}}]}
        for resource, provider in PROVIDER_BY_RESOURCE.items()
    ]
    content = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": rules}
    host.write(ENCRYPTION_CONFIG, yaml.safe_dump(content), 0o600)


@pytest.fixture(scope="module")
def node(lab: Lab, make_product: MakeProduct) -> ExternalCluster:
    programs = require_release(VERSION, "3.6")
    (host,) = hosts = lab.boot_fresh_hosts(1, [kubernetes.NODE_IMAGE])
    write_keys(host, "a")
    kubernetes.create_control_plane(hosts, programs, api_server_flags={"encryption-provider-config": ENCRYPTION_CONFIG})
    run_kubectl(host, "create secret generic password --from-literal=word=sesame")
    return ExternalCluster.discover(make_product(), hosts, "", MANIFESTS)


def assert_api_works_now(node: ExternalCluster) -> None:
    """Assert that the API works immediately: the run that has just ended has waited for it."""
    word = node.hosts[0].exec(f"{kubernetes.KUBECTL} get secret password -o jsonpath={{.data.word}}")
    assert base64.b64decode(word) == b"sesame"
    findings = node.product.check_members().json["findings"]
    assert [finding["level"] for finding in findings if finding["check"] == "kubernetes"] == ["ok"]


def refusal_of_restore(node: ExternalCluster) -> dict[str, str]:
    """The error of a restore that has stopped nothing."""
    (host,) = node.hosts
    processes = host.exec("pidof etcd kube-apiserver")
    result = node.product.run(*RESTORE, "latest")
    assert result.code == 3, result.output
    assert host.exec("pidof etcd kube-apiserver") == processes
    (error,) = result.errors
    return error


def test_a_restore_ends_when_the_api_works(node: ExternalCluster) -> None:
    node.product.run_ok("snapshot-backup")
    node.product.run_ok(*RESTORE, "latest")
    assert_api_works_now(node)


def test_data_whose_key_was_retired_is_refused_and_then_fails_until_the_key_is_back(node: ExternalCluster) -> None:
    (host,), product = node.hosts, node.product
    write_keys(host, "b")
    error = refusal_of_restore(node)
    assert "could not read the configmaps, secrets, serviceaccounts" in error["message"], error
    assert ENCRYPTION_CONFIG in error["remedy"]

    content = yaml.safe_load(product.file.read_text())
    product.write(content | {"etcd": content["etcd"] | {"start_timeout": 30}})
    result = product.run(*RESTORE, "latest", "--accept", "old-encryption-key")
    product.write(content)
    assert (result.code, list(result.json["api_servers_failed"])) == (1, [host.name]), result.output
    assert result.json["undo"]
    check_result = product.run("check-cluster")
    assert (check_result.code, check_result.json["headline"].partition(":")[0]) == (1, "KUBERNETES IS DOWN")

    write_keys(host, "b", "a")
    assert product.run_printed_command(check_result.json["command"]).code == 0
    assert_api_works_now(node)


def test_a_copy_of_a_manifest_is_refused_until_it_is_moved(node: ExternalCluster) -> None:
    (host,) = node.hosts
    host.exec("systemctl stop kubelet")  # it would replace etcd's pod twice, which takes minutes
    host.exec(f"cp {MANIFESTS}/etcd.yaml {MANIFESTS}/etcd.yaml.backup")
    assert "etcd.yaml.backup" in refusal_of_restore(node)["message"]
    node.product.run_ok("snapshot-backup")
    move_step, _start_step = node.product.run("check-cluster").json["steps"]
    host.exec(move_step["text"].split("`")[1])
    host.exec("systemctl start kubelet")
    assert_api_works_now(node)


def test_an_api_server_whose_manifest_was_moved_away_is_reported(node: ExternalCluster) -> None:
    (host,) = node.hosts
    host.exec(f"mv {MANIFESTS}/kube-apiserver.yaml /root/; while kill -9 $(pidof kube-apiserver); do sleep 2; done")
    check_result = node.product.run("check-cluster")
    host.exec(f"mv /root/kube-apiserver.yaml {MANIFESTS}/")
    assert (check_result.code, check_result.json["command"]) == (1, "")
    assert "has no valid kube-apiserver.yaml" in check_result.json["details"][0]
    run_kubectl(host, "version")


def test_data_that_a_manual_restore_has_moved_is_restored_where_the_pod_has_it(
    node: ExternalCluster, make_product: MakeProduct
) -> None:
    """As most guides say, only the hostPath is changed: the pod still has --data-dir=/var/lib/etcd."""
    (host,), product, moved_dir = node.hosts, node.product, "/var/lib/etcd-from-backup"
    product.run_ok("snapshot-backup")
    host.exec(
        f"mv {MANIFESTS}/etcd.yaml /root/; while kill -9 $(pidof etcd); do sleep 2; done; mkdir -m 700 {moved_dir};"
        f"cp -aL /var/lib/etcd/member {moved_dir}/; sed -i 's|path: /var/lib/etcd$|path: {moved_dir}|' /root/etcd.yaml;"
        f"mv /root/etcd.yaml {MANIFESTS}/; kill -9 $(pidof kube-apiserver); systemctl restart kubelet",
        timeout=120,
    )
    run_kubectl(host, "create configmap after-the-backup")
    assert f"set data_dir: {moved_dir}" in refusal_of_restore(node)["remedy"]

    newcomer = make_product()
    init_cluster_file(newcomer, [host])
    hosts = yaml.safe_load(newcomer.file.read_text())["hosts"]
    assert hosts[0]["data_dir"] == moved_dir
    product.write(yaml.safe_load(product.file.read_text()) | {"hosts": hosts})
    host.exec(refusal_of_restore(node)["remedy"].partition("on the host: ")[2])

    product.run_ok(*RESTORE, "latest")
    assert_api_works_now(node)
    assert "after-the-backup" not in run_kubectl(host, "get configmaps")


def test_expired_certificates_are_renewed_as_advised(node: ExternalCluster) -> None:
    (host,) = node.hosts
    settings = {
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "ClusterConfiguration",
        "certificateValidityPeriod": "1s",
    }
    host.write("/root/expired.yaml", yaml.safe_dump(settings | {"kubernetesVersion": VERSION}))
    host.exec("kubeadm certs renew etcd-server --config /root/expired.yaml; sleep 2")
    check_result = node.product.run("check-cluster").json
    host.exec(check_result["steps"][0]["text"].split("`")[1], timeout=200)
    assert node.product.run_printed_command(check_result["command"]).code == 0
    assert_api_works_now(node)
