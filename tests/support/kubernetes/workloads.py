"""Random contents of a namespace: controllers with their dependents, volumes, and objects that own others."""

import json
import random
from collections.abc import Iterator
from typing import Any

from tests.support.kubernetes.apiserver import ApiServer

Manifest = dict[str, Any]


def make_manifest(api_version: str, kind: str, name: str, **fields: Any) -> Manifest:
    """Return an object with these top-level fields."""
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **fields}


WIDGETS = make_manifest(
    "apiextensions.k8s.io/v1",
    "CustomResourceDefinition",
    "widgets.example.com",
    spec={
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }
        ],
    },
)


def make_pod_template(name: str, **pod_fields: Any) -> Manifest:
    """Return a pod template with numbers, quantities, named and numbered ports, and inlined fields."""
    container = {
        "name": "main",
        "image": "shop:1",
        "args": ["--serve"],
        "ports": [{"name": "http", "containerPort": 80}],
        "env": [{"name": "MODE", "valueFrom": {"configMapKeyRef": {"name": name, "key": "mode", "optional": False}}}],
        "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
        "readinessProbe": {"httpGet": {"path": "/", "port": "http"}},
        "livenessProbe": {"tcpSocket": {"port": 80}},
        "securityContext": {"runAsUser": 0},
    }
    return {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container], **pod_fields}}


def make_controller(kind: str, name: str, **fields: Any) -> Manifest:
    """Return a Deployment, StatefulSet or DaemonSet."""
    selector = {"matchLabels": {"app": name}}
    return make_manifest(
        "apps/v1", kind, name, spec={"selector": selector, "template": make_pod_template(name), **fields}
    )


def _web_application(rng: random.Random, name: str, namespace: str) -> Iterator[Manifest]:
    yield make_controller("Deployment", name, replicas=rng.randrange(4))
    yield make_manifest("v1", "Service", name, spec={"selector": {"app": name}, "ports": [{"port": 80}]})
    budget = {"maxUnavailable": "50%", "selector": {"matchLabels": {"app": name}}}
    yield make_manifest("policy/v1", "PodDisruptionBudget", name, spec=budget)
    backend = {"service": {"name": name, "port": {"number": 80}}}
    yield make_manifest("networking.k8s.io/v1", "Ingress", name, spec={"defaultBackend": backend})


def _database(rng: random.Random, name: str, namespace: str) -> Iterator[Manifest]:
    replicas, storage = rng.randint(1, 3), {"storageClassName": "", "accessModes": ["ReadWriteOnce"]}
    for number in range(replicas):
        volume = {
            **storage,
            "capacity": {"storage": "1Gi"},
            "csi": {"driver": "disks.example.com", "volumeHandle": f"{namespace}-{name}-{number}"},
            "claimRef": {"namespace": namespace, "name": f"data-{name}-{number}"},
            "persistentVolumeReclaimPolicy": rng.choice(["Retain", "Delete"]),
        }
        yield make_manifest("v1", "PersistentVolume", f"{namespace}-{name}-{number}", spec=volume)
    claim = {"metadata": {"name": "data"}, "spec": {**storage, "resources": {"requests": {"storage": "1Gi"}}}}
    yield make_controller(
        "StatefulSet",
        name,
        replicas=replicas,
        podManagementPolicy="Parallel",
        volumeClaimTemplates=[claim],
        persistentVolumeClaimRetentionPolicy={"whenDeleted": rng.choice(["Retain", "Delete"])},
    )


def _batch(rng: random.Random, name: str, namespace: str) -> Iterator[Manifest]:
    job = {"parallelism": rng.randint(1, 2), "template": make_pod_template(name, restartPolicy="Never")}
    yield make_manifest("batch/v1", "Job", name, spec=job)
    yield make_manifest(
        "batch/v1", "CronJob", name, spec={"schedule": "@daily", "suspend": True, "jobTemplate": {"spec": job}}
    )
    yield make_controller("DaemonSet", name)


def _settings(rng: random.Random, name: str, namespace: str) -> Iterator[Manifest]:
    for number in range(rng.choice([1, 3, 140])):  # more than one transaction can write
        yield make_manifest("v1", "ConfigMap", f"{name}-{number}", data={"mode": "é\nb\n"}, binaryData={"raw": "/wA="})
    yield make_manifest("v1", "Secret", name, stringData={"password": "hunter2"})
    yield make_manifest("example.com/v1", "Widget", name, spec={"size": rng.random()})


def _access(rng: random.Random, name: str, namespace: str) -> Iterator[Manifest]:
    yield make_manifest("v1", "ServiceAccount", name)
    token = make_manifest("v1", "Secret", name, type="kubernetes.io/service-account-token")
    token["metadata"]["annotations"] = {"kubernetes.io/service-account.name": name}
    yield token
    yield make_manifest("rbac.authorization.k8s.io/v1", "Role", name)
    yield make_manifest("v1", "ResourceQuota", name, spec={"hard": {"pods": "1k"}})


def create_random_workload(api: ApiServer, namespace: str, rng: random.Random) -> None:
    """Create a namespace with each kind of application at least once; :data:`WIDGETS` has to exist."""
    makers = [_web_application, _database, _batch, _settings, _access]
    makers += rng.choices(makers, k=rng.randrange(5))
    items = [item for number, make in enumerate(makers) for item in make(rng, f"app{number}", namespace)]
    created = _create(api, namespace, [make_manifest("v1", "Namespace", namespace), *items])
    for item in created:
        if item["kind"] == "Deployment" and rng.random() < 0.5:  # a rollout, which never ends without nodes
            api.kubectl("-n", namespace, "set", "image", f"deployment/{item['metadata']['name']}", "main=shop:2")
    dependents = []
    for number, owner in enumerate([created[0], *rng.sample(created, 4)]):
        reference = {"apiVersion": owner["apiVersion"], "kind": owner["kind"]}
        reference |= {field: owner["metadata"][field] for field in ("name", "uid")}
        dependent = make_manifest("v1", "ConfigMap", f"owned-{number}")
        dependent["metadata"]["ownerReferences"] = [reference]
        dependents += [dependent] if owner["kind"] != "PersistentVolume" else []
    _create(api, namespace, dependents)


def _create(api: ApiServer, namespace: str, items: list[Manifest]) -> list[Manifest]:
    document = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    output = api.kubectl("-n", namespace, "create", "--validate=false", "-f", "-", "-o", "json", stdin=document)
    return list(_split_documents(output))


def _split_documents(text: str) -> Iterator[Manifest]:
    """The output of ``kubectl create`` has one JSON document for each object."""
    while text := text.lstrip():
        document, end = json.JSONDecoder().raw_decode(text)
        text = text[end:]
        yield document
