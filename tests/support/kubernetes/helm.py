"""The real helm, from conda-forge, and an application that spans several kinds, in and outside its namespace."""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from tests.lab.conda import CondaUnavailable, install_programs
from tests.lab.system import run_outside_lab
from tests.support.kubernetes.apiserver import ApiServer
from tests.support.kubernetes.workloads import Manifest, make_controller, make_manifest
from tests.support.skips import NOT_RUN

#: Helm 4 applies on the server's side, Helm 3 on the client's.
HELM_VERSIONS = ("3.19.0", "4.2.0")
_RBAC_GROUP = "rbac.authorization.k8s.io"


def make_application(namespace: str, image: str = "shop:1", mode: str = "good") -> list[Manifest]:
    """Return 16 objects; a volume, a ClusterRole, its binding and a webhook are cluster-wide."""
    storage = {"storageClassName": "", "accessModes": ["ReadWriteOnce"]}
    volume = {
        **storage,
        "capacity": {"storage": "1Gi"},
        "csi": {"driver": "disks.example.com", "volumeHandle": namespace},
        "claimRef": {"namespace": namespace, "name": "data"},
    }
    webhook = {
        "name": "check.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {"service": {"namespace": namespace, "name": "web"}},
    }
    binding = {
        "roleRef": {"apiGroup": _RBAC_GROUP, "kind": "ClusterRole", "name": f"{namespace}-reader"},
        "subjects": [{"kind": "ServiceAccount", "namespace": namespace, "name": "web"}],
    }
    controllers = [
        make_controller("Deployment", "web", replicas=2),
        make_controller("Deployment", "worker", replicas=1),
        make_controller("StatefulSet", "db", replicas=1),
    ]
    for controller in (controllers[0], controllers[2]):
        controller["spec"]["template"]["spec"]["containers"][0]["image"] = image
    return [
        make_manifest(f"{_RBAC_GROUP}/v1", "ClusterRole", f"{namespace}-reader"),
        make_manifest(f"{_RBAC_GROUP}/v1", "ClusterRoleBinding", f"{namespace}-readers", **binding),
        make_manifest("v1", "ServiceAccount", "web"),
        make_manifest("v1", "ConfigMap", "settings", data={"mode": mode}),
        make_manifest("v1", "ConfigMap", "texts", data={"greeting": "hello"}),
        make_manifest("v1", "Secret", "db", data={"password": "aHVudGVyMg=="}),
        make_manifest("v1", "PersistentVolume", f"{namespace}-data", spec=volume),
        make_manifest(
            "v1", "PersistentVolumeClaim", "data", spec={**storage, "resources": {"requests": {"storage": "1Gi"}}}
        ),
        make_manifest("v1", "Service", "web", spec={"selector": {"app": "web", "mode": mode}, "ports": [{"port": 80}]}),
        make_manifest("v1", "Service", "db", spec={"selector": {"app": "db"}, "ports": [{"port": 5432}]}),
        *controllers,
        make_manifest("policy/v1", "PodDisruptionBudget", "web", spec={"selector": {"matchLabels": {"app": "web"}}}),
        make_manifest("networking.k8s.io/v1", "NetworkPolicy", "web", spec={"podSelector": {}}),
        make_manifest(
            "admissionregistration.k8s.io/v1",
            "ValidatingWebhookConfiguration",
            f"{namespace}-check",
            webhooks=[webhook],
        ),
    ]


@dataclass(frozen=True)
class Helm:
    """One version of helm, for the release ``app`` in a namespace."""

    api: ApiServer
    namespace: str
    version: str = HELM_VERSIONS[0]

    def run(self, *words: str) -> str:
        """Run helm, and return its output; the test is not run if it can't be downloaded."""
        try:
            directory = run_outside_lab(
                lambda: install_programs(f"helm-{self.version}", f"kubernetes-helm={self.version}")
            )
        except CondaUnavailable as error:
            pytest.skip(f"{NOT_RUN}{error}")
        argv: list[str | Path] = [
            directory / "helm",
            f"--kubeconfig={self.api.kubeconfig}",
            "-n",
            self.namespace,
            *words,
        ]
        result = subprocess.run(
            argv, env={"HOME": str(self.api.directory)}, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def deploy(self, verb: str, manifests: list[Manifest]) -> None:
        """Run ``helm install`` or ``helm upgrade`` with a chart that has these objects."""
        chart = self.api.directory / f"chart-{self.namespace}"
        (chart / "templates").mkdir(parents=True, exist_ok=True)
        (chart / "Chart.yaml").write_text("apiVersion: v2\nname: app\nversion: 1.0.0\n")
        (chart / "templates" / "all.yaml").write_text(format_manifests(manifests))
        self.run(verb, "app", str(chart))

    def read_status(self) -> tuple[int, str]:
        """Return the version and the status of the release."""
        release = json.loads(self.run("status", "app", "-ojson"))
        return release["version"], release["info"]["status"]


def format_manifests(manifests: list[Manifest]) -> str:
    """Return the objects as one YAML file."""
    return yaml.safe_dump_all(json.loads(json.dumps(manifests)))  # the copy has no shared parts, so no anchors
