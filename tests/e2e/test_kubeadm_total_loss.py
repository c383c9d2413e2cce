"""With only the store and two keys left, a control plane of the real kubeadm is restored on other machines."""

import base64
import json
import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import pytest
import yaml

from tests.lab import kubernetes
from tests.lab.hosts import LabHost
from tests.lab.kubernetes import KUBECTL, PAUSE_IMAGE, UPGRADE_OPTIONS, Release
from tests.lab.lab import Lab
from tests.lab.system import run
from tests.support.cli.checks import has_no_error
from tests.support.cli.cluster_cli import CLI, KILLED_CLI, ClusterCli, find_leftovers
from tests.support.cli.docs_runner import DocsRunner
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters.external_cluster import init_cluster_file, set_up_operator
from tests.support.kubernetes.releases import require_release

# It takes minutes to set up Kubernetes.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(1500)]

RESTORE = ("bootstrap-cluster", "--from-snapshot", "latest", "--accept", "old-members-off")
GET_KUBEADM_CONFIG = "get configmap kubeadm-config -n kube-system"
ENCRYPTION_FILE = "/etc/kubernetes/extra/encryption.yaml"
#: The API server sees the directory under another path, and does not start without both files.
API_SERVER = {
    "extraArgs": [
        {"name": "encryption-provider-config", "value": "/extra/encryption.yaml"},
        {"name": "audit-policy-file", "value": "/extra/audit.yaml"},
    ],
    "extraVolumes": [{"name": "extra", "hostPath": "/etc/kubernetes/extra", "mountPath": "/extra"}],
}


def make_encryption_config() -> str:
    """With a new key that always has the same name."""
    keys = [{"name": "key1", "secret": base64.b64encode(os.urandom(32)).decode()}]
    resources = [{"resources": ["secrets"], "providers": [{"aescbc": {"keys": keys}}]}]
    kind = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
    return yaml.safe_dump(kind | {"resources": resources})


def kubectl(host: LabHost, command: str) -> str:
    return host.exec(f"{KUBECTL} {command}", timeout=300).strip()


@dataclass
class KubeadmSite:
    """A cluster with a Secret and a token, and new machines for its control plane."""

    operator: ClusterCli
    nodes: list[LabHost]
    new_nodes: list[LabHost]
    token: str
    admin_kubeconfig: str

    @classmethod
    def build(
        cls,
        operator: ClusterCli,
        nodes: list[LabHost],
        new_nodes: list[LabHost],
        endpoint: str,
        first_release: Release | None = None,
    ) -> KubeadmSite:
        new_release, encryption_config = require_release("1.34.3", "3.6"), make_encryption_config()
        release = first_release or new_release
        audit_policy = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "None"}]}
        for node in nodes:
            node.write(ENCRYPTION_FILE, encryption_config, 0o600)
            node.write("/etc/kubernetes/extra/audit.yaml", yaml.safe_dump(audit_policy))
        settings = {"controlPlaneEndpoint": endpoint, "apiServer": API_SERVER}
        kubernetes.create_control_plane(nodes, release, settings=settings)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda host: kubernetes.install_node(host, new_release), new_nodes))
        first = nodes[0]
        # kube-proxy has no image here, so only its objects exist.
        options = f"--control-plane-endpoint {endpoint} --kubernetes-version {release.version}"
        first.exec(f"kubeadm init phase addon kube-proxy {options} --image-repository images.invalid")
        kubectl(first, "create secret generic password --from-literal value=swordfish")
        kubectl(first, "create serviceaccount robot")
        init_cluster_file(operator, nodes, "--kubernetes-keys")
        token, admin_kubeconfig = kubectl(first, "create token robot"), first.read("/etc/kubernetes/admin.conf")
        return cls(operator, nodes, new_nodes, token, admin_kubeconfig)

    def lose_everything(self, new_operator: ClusterCli) -> DocsRunner:
        """Keep only the store and the two keys; return a runner for the guide, on the new operator's machine.

        That has the store in another place, and another file with the SSH key.
        """
        old, home = self.operator, new_operator.directory
        signer = old.run_ok("key", program=(*CLI, "snapshots"), as_json=False).stdout.split()[-1]
        shutil.move(old.directory / "prod-a-age.key", home / "age.key")
        store_dir = shutil.move(old.store_dir, home / "mounted")
        run("rm", "-r", *old.directory.iterdir())
        environ = set_up_operator(new_operator, self.new_nodes)
        reader = DocsRunner("docs/kubernetes-total-loss.md", "tests/e2e/test_kubeadm_total_loss.py", home, environ)
        hosts = " ".join(f"--host {host.name}={host.address}" for host in self.new_nodes)
        reader.replace("--host cp-11=10.1.0.21 --host cp-12=10.1.0.22 --host cp-13=10.1.0.23", hosts)
        reader.replace("10.1.0.21", self.new_nodes[0].address)
        reader.replace("kube-prod", "prod-a")
        reader.replace("/mnt/backups", str(store_dir))
        reader.replace("ed25519:11qY...", signer)
        return reader

    def find_cluster_file(self, operator: ClusterCli) -> None:
        """Lose everything, and give the new operator the cluster file from the store."""
        reader = self.lose_everything(operator)
        reader.run_commands(reader.chapter("2.")[0].commands[0])
        operator.file.symlink_to("found/cluster.yaml")
        for name in ("client-ca.crt", "client.crt", "client.key", "state"):
            (operator.directory / name).symlink_to(f"found/{name}")

    def assert_restored(self, endpoint: str, workers: list[LabHost]) -> None:
        first = self.new_nodes[0]
        first.write("/root/old.conf", self.admin_kubeconfig)
        for host in self.new_nodes:
            server = f"--server https://{host.address}:6443"
            query = "get secret password -o jsonpath={.data.value}"
            assert base64.b64decode(first.exec(f"kubectl --kubeconfig /root/old.conf {server} {query}")) == b"swordfish"
            login = f"--certificate-authority /etc/kubernetes/pki/ca.crt --token {self.token}"
            assert "system:serviceaccount:default:robot" in first.exec(f"kubectl {server} {login} auth whoami")
            assert "kubelet-client-current.pem" in host.read("/etc/kubernetes/kubelet.conf")
            assert find_leftovers(host) == []
        nodes = kubectl(first, "get nodes -l node-role.kubernetes.io/control-plane -o name").split()
        assert nodes == [f"node/{host.name}" for host in self.new_nodes]
        for name in ("cluster-info -n kube-public", "kube-proxy -n kube-system", "kubeadm-config -n kube-system"):
            assert endpoint in kubectl(first, f"get configmap {name} -o jsonpath={{.data}}")
        pod = {
            "metadata": {"labels": {"app": "probe"}},
            "spec": {"containers": [{"name": "probe", "image": PAUSE_IMAGE}]},
        }
        everywhere = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "probe"}}
        everywhere["spec"] = {"selector": {"matchLabels": {"app": "probe"}}, "template": pod}
        first.exec(f"{KUBECTL} create -f -", stdin=json.dumps(everywhere))
        count = len(self.new_nodes) + len(workers)  # the lost nodes had no taint either
        kubectl(first, f"wait daemonset/probe --for jsonpath={{.status.numberReady}}={count} --timeout 200s")


@pytest.mark.parametrize("count", [1, 3])
def test_the_guide_leads_to_a_working_cluster_whose_pods_keep_running(
    lab: Lab, make_product: MakeProduct, count: int
) -> None:
    worker, *hosts = lab.boot_fresh_hosts(2 * count + 1, [kubernetes.NODE_IMAGE])
    first, new_first, operator = hosts[0], hosts[count], make_product()
    site = KubeadmSite.build(make_product(), hosts[:count], hosts[count:], first.address)
    kubernetes.join_worker(worker, first, require_release("1.34.3", "3.6"))
    placement = json.dumps({"spec": {"nodeName": worker.name}})
    kubectl(first, f"run survivor --image {PAUSE_IMAGE} --overrides '{placement}'")
    kubectl(first, "wait pod/survivor --for condition=Ready --timeout 200s")
    processes = set(worker.exec("pidof sleep").split())
    site.operator.run_ok("snapshot-backup")
    reader = site.lose_everything(operator)
    for node in site.nodes:
        node.power_cut()

    reader.run_chapter("2.")
    (block,) = reader.chapter("3.")
    worker.exec(reader.substitute(block.text))
    site.assert_restored(new_first.address, [worker])
    query = "get pod survivor -o jsonpath={.status.containerStatuses[0].restartCount}"
    assert kubectl(new_first, query) == "0"
    assert len(processes & set(worker.exec("pidof sleep").split())) >= 2, "its sandbox and its container"
    reader.run_chapter("4.")
    check = reader.run_commands("! etcd-flows check-cluster found/cluster.yaml --json 2>/dev/null")
    assert has_no_error(json.loads(check)), "it fails only because the new signing key is not listed yet"
    assert reader.skipped_commands() == []


def test_keys_are_verified_and_an_interrupted_restore_is_resumed(lab: Lab, make_product: MakeProduct) -> None:
    """The endpoint is a name, and the cluster was restored before, so that its data has a timeline."""
    node, new_node = hosts = lab.boot_fresh_hosts(2, [kubernetes.NODE_IMAGE])
    for host in hosts:
        host.exec(f"echo {host.address} api.test >>/etc/hosts")
    site, operator = KubeadmSite.build(make_product(), [node], [new_node], "api.test"), make_product()
    old = site.operator

    encryption_config = node.read(ENCRYPTION_FILE)
    node.write(ENCRYPTION_FILE, make_encryption_config(), 0o600)
    with_wrong_key = old.run_ok("snapshot-backup").json["snapshot"]
    drill = old.run("restore-drill")
    assert drill.code == 1, drill.output
    assert "can't decrypt secrets (aescbc key1)" in drill.output
    node.write(ENCRYPTION_FILE, encryption_config, 0o600)
    for edit in ("s/Endpoint: api.test/&:99999/", "s/^    kind: ClusterConfiguration/& [ : /"):
        saved_config_map = kubectl(node, f"{GET_KUBEADM_CONFIG} -o yaml | grep -v resourceVersion")
        node.exec(f"sed '{edit}' | {KUBECTL} replace -f -", stdin=saved_config_map)
        backup = old.run("snapshot-backup")
        assert (backup.code, "ConfigMap kubeadm-config" in backup.output) == (1, True), backup.output
        node.exec(f"{KUBECTL} replace -f -", stdin=saved_config_map)
    node.exec("mv /etc/kubernetes/pki/sa.pub /root")
    backup = old.run("snapshot-backup")
    assert backup.code == 1, backup.output
    assert "there is no /etc/kubernetes/pki/sa.pub" in backup.output
    node.exec("mv /root/sa.pub /etc/kubernetes/pki")
    old.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")
    drill_report = old.run_ok("restore-drill").json
    newest = drill_report["snapshot"]
    assert drill_report["kubernetes_keys"] == f"the Kubernetes keys in {newest} decrypt secrets (aescbc key1)"
    ca_key = node.read("/etc/kubernetes/pki/ca.key").splitlines()[1].encode()
    assert not [path for path in old.directory.rglob("*") if path.is_file() and ca_key in path.read_bytes()]

    site.find_cluster_file(operator)
    refusal = operator.run(*RESTORE)
    assert (refusal.code, f"running elsewhere (https://{node.address}:2379)" in refusal.output) == (3, True), refusal
    node.power_cut()
    plan = operator.run_ok(
        "bootstrap-cluster", "--from-snapshot", with_wrong_key, "--accept", "old-members-off", "--plan"
    )
    assert f"the Kubernetes keys in {newest} decrypt" in plan.output
    assert new_node.exec("ls -A /etc/kubernetes /var/lib/etcd 2>/dev/null; true") == ""
    # Until a member is started, the endpoint can be corrected.
    for step, options in (("switch", ("--api-endpoint", "198.18.0.99")), ("kubernetes", ()), ("nodes", ())):
        killed_run = operator.run(*RESTORE, *options, program=(*KILLED_CLI, f"start/{new_node.name}/{step}"))
        assert killed_run.code < 0, killed_run.output
        check_result = operator.run("check-cluster")
        advised_options = " --from-snapshot latest --plan" if options else ""
        assert check_result.json["command"] == f"etcd-flows bootstrap-cluster {operator.file}{advised_options}"
        assert ("198.18.0.99" in new_node.read("/etc/kubernetes/admin.conf")) == bool(options)
        assert "the restore of the control plane is unfinished" in check_result.output
    operator.run_ok(*RESTORE)
    site.assert_restored("api.test", [])
    assert operator.run_ok(*RESTORE).json["plan"]["empty"]


def test_a_webhook_that_refuses_the_new_nodes_is_named_in_the_plan_and_in_the_error(
    lab: Lab, make_product: MakeProduct
) -> None:
    hosts = lab.boot_fresh_hosts(4, [kubernetes.NODE_IMAGE])
    node, *new_nodes = hosts
    site, operator = KubeadmSite.build(make_product(), [node], new_nodes, node.address), make_product()
    webhook = {
        "name": "policy.example.com",
        "clientConfig": {"service": {"namespace": "default", "name": "lost"}},
        "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["nodes"]}],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }
    kind = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration"}
    node.exec(
        f"{KUBECTL} create -f -", stdin=json.dumps(kind | {"metadata": {"name": "policy"}, "webhooks": [webhook]})
    )
    site.operator.run_ok("snapshot-backup")
    site.find_cluster_file(operator)
    node.power_cut()

    (note,) = (note for note in operator.run_ok(*RESTORE, "--plan").json["plan"]["notes"] if "/policy " in note)
    error, *_ = operator.run(*RESTORE).errors
    assert "policy.example.com" in error["message"]
    assert error["remedy"] == note
    new_nodes[0].exec(note.split("`")[1])
    operator.run_ok(*RESTORE)
    site.assert_restored(new_nodes[0].address, [])


def restore_and_measure_outage(operator: ClusterCli, node: LabHost, *options: str) -> tuple[dict[str, Any], float]:
    """Return the report of a restore, and the longest time in seconds between two successful requests of a client."""
    request = f"{KUBECTL} get secret password --request-timeout 2s && date +%s >>/root/responses"
    node.write("/root/client.sh", f"while sleep 0.5; do {request}; done")
    node.exec("systemd-run --unit client sh /root/client.sh; until [ -s /root/responses ]; do sleep 1; done")
    result = operator.run_ok("disaster-restore", *options, "--confirm", "prod-a")
    node.exec(f"systemctl stop client; {request}")
    times = map(float, node.read("/root/responses").split())
    return result.json, max(later - earlier for earlier, later in pairwise(times))


def test_after_the_restore_of_a_backup_from_before_an_upgrade_the_nodes_version_counts(
    lab: Lab, make_product: MakeProduct
) -> None:
    node, new_node = lab.boot_fresh_hosts(2, [kubernetes.NODE_IMAGE])
    site = KubeadmSite.build(make_product(), [node], [new_node], node.address, require_release("1.33.4", "3.5"))
    operator = site.operator

    def back_up_and_show_version() -> list[str]:
        operator.run_ok("snapshot-backup")
        details = operator.run_ok("show", "latest", program=(*CLI, "snapshots"), as_json=False).stdout
        return re.findall(r"^Kubernetes +(.*)", details, re.MULTILINE)

    assert back_up_and_show_version() == ["1.33.4"]
    kubernetes.upgrade_node(node, require_release("1.34.3", "3.6"))
    options = ("--snapshot", "latest", "--accept", "other-version")  # of etcd
    report, outage_seconds = restore_and_measure_outage(operator, node, *options)
    assert report["seconds_until_writable"] < outage_seconds < report["seconds_without_api"] + 5
    notes = "\n".join(report["plan"]["notes"])
    assert "kube-controller-manager" not in notes
    advice = re.search(r"from Kubernetes 1\.33\.4, but the nodes keep running 1\.34\.3.*`(kubeadm .*)`", notes)
    assert advice, notes

    assert "kubernetesVersion: v1.33.4" in kubectl(node, f"{GET_KUBEADM_CONFIG} -o yaml")
    assert back_up_and_show_version() == ["1.34.3"]
    node.exec(f"{advice[1]} {UPGRADE_OPTIONS}", timeout=900)
    assert "kubernetesVersion: v1.34.3" in kubectl(node, f"{GET_KUBEADM_CONFIG} -o yaml")

    reader = site.lose_everything(make_product())
    node.power_cut()
    assert "Kubernetes 1.34.3" in reader.run_chapter("2.")
    site.assert_restored(new_node.address, [])
    assert "kubernetesVersion: v1.34.3" in kubectl(new_node, f"{GET_KUBEADM_CONFIG} -o yaml")
