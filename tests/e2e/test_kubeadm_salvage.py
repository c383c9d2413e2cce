"""A node of the real kubeadm, with a damaged database and no backup, gets its API back as the guide says.

The tests share the node, and run in order.
"""

import base64
import shlex
import shutil
from pathlib import Path

import pytest

from tests.lab import kubernetes
from tests.lab.hosts import LabHost
from tests.lab.kubernetes import run_kubectl
from tests.lab.lab import Lab
from tests.lab.system import run, wait_until
from tests.support.cli.cluster_cli import list_alternatives
from tests.support.cli.docs_runner import ROOT, DocsRunner, parse_blocks
from tests.support.cli.fixtures import MakeProduct
from tests.support.cli.outputs import invoke
from tests.support.existing_clusters.external_cluster import init_cluster_file
from tests.support.kubernetes.releases import require_release

# It takes minutes to set up Kubernetes.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

DATABASE = "/var/lib/etcd/member/snap/db"
#: Zeroes both meta pages, every page with the key of the ConfigMap ``victim``, and the start of the log: a complete log
#: would give back everything.
DAMAGE = f"""
for page in 0 1 $(grep -abo /registry/configmaps/default/victim {DATABASE} | awk -F: '{{print int($1 / 4096)}}'); do
  dd if=/dev/zero of={DATABASE} bs=4096 seek=$page count=1 conv=notrunc
done
dd if=/dev/zero of=$(ls /var/lib/etcd/member/wal/*.wal | head -1) bs=4096 count=1 conv=notrunc
"""


@pytest.fixture(scope="module")
def host(lab: Lab) -> LabHost:
    (host,) = hosts = lab.boot_fresh_hosts(1, [kubernetes.NODE_IMAGE])
    release = require_release("1.34.3", "3.6")
    kubernetes.create_control_plane(hosts, release)
    run("install", release.programs["etcdutl"], host.root / "usr/local/bin")
    run_kubectl(host, "create secret generic password --from-literal=word=sesame")
    return host


def damage_database(host: LabHost, prefix: str) -> None:
    """Create ConfigMaps, kill etcd, and destroy one of them."""
    for name in (f"{prefix}-1", f"{prefix}-2", "victim", f"{prefix}-3", f"{prefix}-4"):
        run_kubectl(host, f"create configmap {name} --from-literal=text={'x' * 3000}")
    host.exec(f"systemctl stop kubelet; kill -9 $(pidof etcd kube-apiserver); {DAMAGE} systemctl start kubelet")


def assert_api_works(host: LabHost, report: str, directory: Path) -> None:
    print(report)
    assert "NOT EXACT" in report
    assert "/registry/configmaps/default/victim" in (directory / "salvaged.db.keys.jsonl").read_text()
    assert base64.b64decode(run_kubectl(host, "get secret password -o jsonpath={.data.word}")) == b"sesame"
    assert host.name in run_kubectl(host, "get nodes")
    run_kubectl(host, "get all,configmaps,leases,clusterroles,serviceaccounts --all-namespaces")
    assert "victim" not in run_kubectl(host, "get configmaps")


def test_three_commands_get_the_api_back_without_any_setup(host: LabHost, tmp_path: Path) -> None:
    damage_database(host, "first")
    wait_until("etcd panics", lambda: "panic" in host.exec("cat /var/log/pods/*etcd*/etcd/*.log", check=False), 120)
    blocks = {block.mark: block for block in parse_blocks((ROOT / "docs/etcd-wont-start.md").read_text())}
    host.exec(f"bash -c {shlex.quote(blocks['on a host: stop'].text)}", timeout=120)
    move, salvage, restore = blocks["on a host: salvage"].commands
    host.exec(move)
    # The node has no Python, so this one runs here, on the node's files.
    _, command, source, target = shlex.split(salvage)
    report = invoke([command, f"{host.root}{source}", str(tmp_path / target)]).output
    shutil.copy(tmp_path / target, host.root / "root")
    host.exec(f"cd /root; {restore.replace('cp-1', host.name).replace('10.0.0.21', host.address)}")
    host.exec("mv /root/stopped/* /etc/kubernetes/manifests/")
    assert_api_works(host, report, tmp_path)


def test_check_cluster_offers_a_salvage_whose_restore_gets_the_api_back(
    host: LabHost, make_product: MakeProduct
) -> None:
    product = make_product()
    init_cluster_file(product, [host])
    damage_database(host, "second")

    check_result = product.run("check-cluster")
    assert [" salvage " in command for command in list_alternatives(check_result.json)] == [True], check_result.output
    refusal = product.run_printed_command(check_result.json["command"])
    assert (refusal.code, "etcd-flows salvage " in refusal.errors[0]["remedy"]) == (3, True), refusal.output

    environ = product.environment() | {"ETCD_FLOWS_RELEASES": str(product.mirror)}  # it uses the file as init wrote it
    environ["PATH"] = f"{product.directory / 'bin'}:{environ['PATH']}"
    reader = DocsRunner("docs/etcd-wont-start.md", "tests/e2e/test_kubeadm_salvage.py", product.directory, environ)
    reader.replace("kube-prod", "prod-a")
    reader.replace("cp-1", host.name)
    output = reader.run_chapter("With a cluster file")
    assert reader.skipped_commands() == []
    assert "SALVAGED" in output
    assert_api_works(host, output, product.directory)
