"""The files of `monitoring --for prometheus-operator` with the Prometheus operator.

It is looked for in PATH, and no package has it: prometheus-operator, built from its repository.
"""

import base64
import contextlib
import gzip
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.lab.releases import VERSIONS
from tests.lab.system import wait_until
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.kubernetes.apiserver import ApiServer, api_server
from tests.support.monitoring import programs
from tests.support.monitoring.servers import Prometheus, run_prometheus
from tests.support.ports import free_ports
from tests.support.skips import NOT_RUN

pytestmark = [
    pytest.mark.component,
    pytest.mark.extended,  # tests/unit/monitoring/test_files.py compares the files with the operator's schemas
    pytest.mark.timeout(900),
]
#: As kube-prometheus-stack sets it up, whose Helm release is called ``stack``.
PROMETHEUS: dict[str, Any] = {
    "apiVersion": "monitoring.coreos.com/v1",
    "kind": "Prometheus",
    "metadata": {"name": "stack"},
    "spec": {
        f"{kind}{suffix}": {"matchLabels": {"release": "stack"}} if suffix == "Selector" else {}
        for kind in ("rule", "scrapeConfig")
        for suffix in ("Selector", "NamespaceSelector")
    }
    | {"scrapeInterval": "1s"},
}
MONITORING = "/namespaces/monitoring"


def require_program(name: str) -> str:
    """Return the path of a program; the test is not run without it."""
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"{NOT_RUN}{name} is not in PATH")
    return path


@pytest.fixture(scope="module")
def members(etcd_release_dir: Path) -> Iterator[LoopbackCluster]:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as loopback_cluster:
        content = yaml.safe_load(loopback_cluster.file.read_text())
        for number, host in enumerate(content["hosts"], 100):  # over TLS at an address of its own
            host["metrics_address"] = f"{host['address'].rpartition('.')[0]}.{number}"
        content |= {"monitoring": {"metrics": {"scheme": "https"}}, "clients": {}}
        loopback_cluster.file.write_text(yaml.safe_dump(content))
        loopback_cluster.run("bootstrap-cluster", "--confirm", "demo")
        yield loopback_cluster


def export(members: LoopbackCluster, directory: Path, *words: str) -> str:
    """Write the files; returns what is printed."""
    argv = [*CLI, "monitoring", str(members.file), str(directory), *words]
    return subprocess.run(argv, env=members.environment(), check=True, capture_output=True, text=True).stdout


def resource_path(manifest: dict[str, Any]) -> str:
    """Return the API path for objects of this manifest's kind."""
    version = manifest["apiVersion"]
    return f"{'/apis/' if '/' in version else '/api/'}{version}{MONITORING}/{manifest['kind'].lower()}s".replace(
        "prometheuss", "prometheuses"
    )


@contextlib.contextmanager
def run_operator(api: ApiServer, directory: Path) -> Iterator[Path]:
    """Install the operator's CRDs, run it during the block, and yield its log."""
    argv, log = (
        [require_program("prometheus-operator"), f"--web.listen-address=127.0.0.1:{free_ports(1)[0]}"],
        directory / "log",
    )
    definitions = Path(os.environ.get("PROMETHEUS_OPERATOR_CRDS", "/nowhere"))
    if not definitions.is_dir():
        pytest.skip(f"{NOT_RUN}PROMETHEUS_OPERATOR_CRDS names no directory with the operator's definitions")
    files = [*definitions.glob("*.yaml")]
    for file in files:
        content = yaml.safe_load(file.read_text().replace("- =\n", "- '='\n"))  # YAML 1.1 has another meaning for it
        api.client.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", json=content).raise_for_status()

    def served() -> bool:
        versions = (api.client.get(f"/apis/monitoring.coreos.com/{version}") for version in ("v1", "v1alpha1"))
        kinds = {
            api_resource["kind"]
            for response in versions
            if response.is_success
            for api_resource in response.json()["resources"]
        }
        return len(kinds) >= len(files)

    wait_until("the API server has the operator's kinds", served, 60)
    environ = {**os.environ, "KUBECONFIG": str(api.kubeconfig)}
    with log.open("wb") as log_file:
        process = subprocess.Popen(argv, env=environ, stdout=log_file, stderr=log_file)
    try:
        yield log
    finally:
        process.kill()
        process.wait()


def read_generated_config(api: ApiServer) -> str:
    """Return the Prometheus configuration that the operator has generated; empty until there is one."""
    response = api.client.get(f"/api/v1{MONITORING}/secrets/prometheus-stack")
    return (
        gzip.decompress(base64.b64decode(response.json()["data"]["prometheus.yaml.gz"])).decode()
        if response.is_success
        else ""
    )


def unpack_generated_config(api: ApiServer, directory: Path) -> str:
    """Write the files that the operator would mount into Prometheus, and return the configuration."""
    config = read_generated_config(api)
    (directory / "certs").mkdir()
    (directory / "rules").mkdir()
    for kubernetes_object in api.client.get(f"/api/v1{MONITORING}/secrets").raise_for_status().json()["items"]:
        if "tls-assets" in kubernetes_object["metadata"]["name"]:
            for name, content in kubernetes_object.get("data", {}).items():
                (directory / "certs" / name).write_bytes(base64.b64decode(content))
    for kubernetes_object in api.client.get(f"/api/v1{MONITORING}/configmaps").raise_for_status().json()["items"]:
        if "rulefiles" in kubernetes_object["metadata"]["name"]:
            for name, content in kubernetes_object["data"].items():
                (directory / "rules" / name).write_text(content)
    return config.replace("/etc/prometheus/certs", str(directory / "certs")).replace(
        "/etc/prometheus/rules/prometheus-stack-rulefiles-0", str(directory / "rules")
    )


def assert_members_are_scraped(server: Prometheus) -> None:
    """Assert that all members are up under their names, and that no rule fails."""
    up_query = 'up{job="etcd", cluster="demo"} == 1'
    server.wait_until(lambda: {series["metric"]["instance"] for series in server.query(up_query)} == set(NAMES), 60)
    rules = [rule for group in server.get("rules")["groups"] for rule in group["rules"]]
    assert "EtcdQuorumLost" in {rule["name"] for rule in rules}
    server.wait_until(lambda: {rule["health"] for g in server.get("rules")["groups"] for rule in g["rules"]} == {"ok"})


def test_the_operator_sets_up_scraping_and_rules(members: LoopbackCluster, tmp_path: Path) -> None:
    require_program("prometheus-operator")  # before the API server is started
    files, prometheus_folder = tmp_path / "files", tmp_path / "prometheus"
    prometheus_folder.mkdir()
    export(members, files, "--for", "prometheus-operator", "--release", "stack")
    with api_server(members, tmp_path) as api, run_operator(api, tmp_path) as log:
        api.client.post("/api/v1/namespaces", json={"metadata": {"name": "monitoring"}}).raise_for_status()
        manifests = [
            document for file in sorted(files.glob("*.yaml")) for document in yaml.safe_load_all(file.read_text())
        ]
        assert {"PrometheusRule", "ScrapeConfig", "Secret", "ConfigMap"} == {document["kind"] for document in manifests}
        version_output = subprocess.run(
            [programs.require_program("prometheus"), "--version"], capture_output=True, text=True, check=True
        )
        version = (version_output.stdout + version_output.stderr).split("version ")[1].split("+")[0].split()[0]
        prometheus_manifest = {**PROMETHEUS, "spec": {**PROMETHEUS["spec"], "version": f"v{version}"}}
        for manifest in [*manifests, prometheus_manifest]:
            response = api.client.post(resource_path(manifest), json=manifest, params={"fieldValidation": "Strict"})
            assert response.is_success, response.text
        wait_until(
            f"the operator writes the configuration; {log}", lambda: "etcd-demo" in read_generated_config(api), 120
        )
        config = unpack_generated_config(api, prometheus_folder)
    with run_prometheus(prometheus_folder, config) as server:
        assert_members_are_scraped(server)
