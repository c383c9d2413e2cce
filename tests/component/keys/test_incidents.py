"""Next to real controllers, each suggestion and remedy for a deletion ends with objects that stay."""

import json
import os
import re
import shlex
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.lab.system import wait_until
from tests.support.cli.outputs import invoke
from tests.support.kubernetes.apiserver import controller_manager, kubernetes_program
from tests.support.kubernetes.cluster import KubernetesCluster, run_kubernetes
from tests.support.kubernetes.incidents import TENANTS, create_crd, make_crd
from tests.support.kubernetes.workloads import Manifest, make_controller, make_manifest

#: In `make test`, tests/unit/keys has the rules.
pytestmark = [pytest.mark.component, pytest.mark.timeout(600), pytest.mark.extended]
#: Its plural can't be guessed from its kind.
GATEWAYS = make_crd("gateways", "Gateway", "acme.io")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[KubernetesCluster]:
    with run_kubernetes(tmp_path_factory.mktemp("incidents"), etcd_release_dir) as kubernetes:
        for crd in (TENANTS, GATEWAYS):
            create_crd(kubernetes.api, crd)
        with controller_manager(kubernetes.api):
            yield kubernetes


def create(cluster: KubernetesCluster, item: Manifest, owner: Manifest | None = None, **metadata: Any) -> Manifest:
    """Create an object, and return a reference to it."""
    item["metadata"] |= {"ownerReferences": [owner] if owner else [], **metadata}
    uid = cluster.api.kubectl("create", "--validate=false", "-f-", "-ojsonpath={.metadata.uid}", stdin=json.dumps(item))
    return {"apiVersion": item["apiVersion"], "kind": item["kind"], "name": item["metadata"]["name"], "uid": uid}


def create_tenant(cluster: KubernetesCluster, name: str, **metadata: Any) -> list[Manifest]:
    """Create a Tenant that owns a namespace, and a ConfigMap in that with this metadata."""
    tenant = create(cluster, make_manifest("example.com/v1", "Tenant", name))
    namespace = create(cluster, make_manifest("v1", "Namespace", name), tenant)
    settings = create(cluster, make_manifest("v1", "ConfigMap", "settings"), tenant, namespace=name, **metadata)
    return [tenant, namespace, settings]


def read_uids(cluster: KubernetesCluster, namespace: str, references: list[Manifest]) -> list[str]:
    """The UIDs of those objects that exist; one that is terminating has its deletionTimestamp appended."""
    names = [f"{reference['kind']}/{reference['name']}" for reference in references]
    columns = "-ocustom-columns=:.metadata.uid,:.metadata.deletionTimestamp"
    output = cluster.api.kubectl("-n", namespace, "get", *names, "--ignore-not-found", "--no-headers", columns)
    return ["".join(line.split()).removesuffix("<none>") for line in output.splitlines()]


def wait_until_gone(cluster: KubernetesCluster, namespace: str, references: list[Manifest]) -> None:
    wait_until("the objects are deleted", lambda: not read_uids(cluster, namespace, references), 120)


def restore(cluster: KubernetesCluster, words: list[str], namespace: str, references: list[Manifest]) -> None:
    """Create and apply a plan; the objects have to be there after the controllers have had time to react."""
    exit_code, report = cluster.apply(cluster.plan(*words))
    assert exit_code == 0, report
    time.sleep(3)
    assert read_uids(cluster, namespace, references) == [reference["uid"] for reference in references]


def list_suggestions(cluster: KubernetesCluster, *selectors: str) -> list[list[str]]:
    result = invoke(["history", str(cluster.etcd.file), *selectors])
    assert result.exit_code == 0, (result.output, result.exc_info)
    return [shlex.split(line)[1:] for line in re.findall("etcd-flows restore-keys (.*)", result.output)]


def get_refusal(cluster: KubernetesCluster, *words: str) -> tuple[str, str]:
    """Return message and remedy."""
    exit_code, report = cluster.restore_keys(*words)
    assert exit_code in (2, 3), report
    return report["errors"][0]["message"], report["errors"][0]["remedy"]


def parse_last_command(remedy: str) -> list[str]:
    return shlex.split(remedy.rpartition("etcd-flows ")[2])[2:]


def test_an_owner_is_restored_with_its_namespace_even_after_a_failed_attempt(cluster: KubernetesCluster) -> None:
    objects = create_tenant(cluster, "retail")
    with cluster.etcd.client() as client:
        (namespace,) = client.get_prefix(b"/registry/namespaces/retail")
        cluster.api.kubectl("delete", "tenant", "retail")
        wait_until_gone(cluster, "retail", objects)
        client.put(namespace.key, namespace.value)  # without its owner
    wait_until_gone(cluster, "retail", objects)
    assert "selects no key" in get_refusal(cluster, "--undelete", "retail", "--key", "/registry/clusterroles/typo")[0]
    restore(cluster, ["--undelete", "retail"], "retail", objects)
    assert list_suggestions(cluster, "--namespace", "retail") == []


def test_a_stuck_namespace_is_released_by_the_printed_commands(cluster: KubernetesCluster) -> None:
    objects = create_tenant(cluster, "stuck", finalizers=["example.com/wait"])
    document = json.loads(cluster.api.kubectl("get", "namespace", "stuck", "-ojson"))
    document["spec"]["finalizers"].append("example.com/spec")
    cluster.api.client.put("/api/v1/namespaces/stuck/finalize", json=document).raise_for_status()
    pod = make_manifest("v1", "Pod", "lost", spec={"nodeName": "n1", "containers": [{"name": "a", "image": "a"}]})
    create(cluster, make_manifest("v1", "Node", "n1"))
    create(cluster, pod, namespace="stuck")
    cluster.api.kubectl("delete", "tenant", "stuck")
    wait_until("the Pod is marked", lambda: "Terminating" in cluster.api.kubectl("-n", "stuck", "get", "pods"), 120)
    message, remedy = get_refusal(cluster, "--undelete", "stuck")
    for blocker in ("configmaps settings (finalizer example.com/wait)", "pods lost", "example.com/spec"):
        assert blocker in message
    suggestion, _ = list_suggestions(cluster, "--namespace", "stuck")  # the other one is for its finalizer
    assert get_refusal(cluster, *suggestion)[0] == message
    path = f"{kubernetes_program('kubectl').parent}:{os.defpath}"
    environ = {"PATH": path, "KUBECONFIG": str(cluster.api.kubeconfig), "HOME": str(cluster.api.directory)}
    for command in remedy.split("`")[1::2]:
        subprocess.run(["sh", "-c", command], env=environ, check=True)
    wait_until_gone(cluster, "stuck", objects)
    restore(cluster, parse_last_command(remedy), "stuck", objects)


@pytest.mark.parametrize("cascade", ["background", "foreground"])
def test_a_controller_is_restored_with_its_dependents(cluster: KubernetesCluster, cascade: str) -> None:
    create(cluster, make_manifest("v1", "Namespace", cascade))
    deployment = create(cluster, make_controller("Deployment", "web", replicas=2), namespace=cascade)
    settings = create(cluster, make_manifest("v1", "ConfigMap", "owned"), deployment, namespace=cascade)
    wait_until("it has Pods", lambda: "pod/" in cluster.api.kubectl("-n", cascade, "get", "pods", "-oname"), 120)
    (item,) = json.loads(cluster.api.kubectl("-n", cascade, "get", "replicasets", "-ojson"))["items"]
    objects = [deployment, settings, {"kind": "ReplicaSet", **item["metadata"]}]
    cluster.api.kubectl("-n", cascade, "delete", "deployment", "web", f"--cascade={cascade}")
    wait_until_gone(cluster, cascade, objects)
    (suggestion,) = list_suggestions(cluster, "--resource", "pods", "--namespace", cascade)
    restore(cluster, suggestion, cascade, objects)


def test_an_owner_that_was_created_again_is_replaced_only_on_request(cluster: KubernetesCluster) -> None:
    create(cluster, make_manifest("v1", "Namespace", "again"))
    owner = create(cluster, make_manifest("acme.io/v1", "Gateway", "main"), namespace="again")
    secret = create(cluster, make_manifest("v1", "Secret", "owned"), owner, namespace="again")
    words = ["--from", f"revision {cluster.read_revision()}", "--key", "/registry/secrets/again/owned"]
    cluster.api.kubectl("-n", "again", "delete", "gateway", "main")
    wait_until_gone(cluster, "again", [secret])
    create(cluster, make_manifest("acme.io/v1", "Gateway", "main"), namespace="again")
    message, remedy = get_refusal(cluster, *words)
    assert "gateways/again/main, which was created again" in message
    restore(cluster, parse_last_command(remedy), "again", [owner, secret])


def test_the_suggestion_for_a_deleted_crd_restores_its_objects_and_nothing_else(cluster: KubernetesCluster) -> None:
    create(cluster, make_manifest("v1", "Namespace", "edge"))
    gateway = create(cluster, make_manifest("acme.io/v1", "Gateway", "main"), namespace="edge")
    part = create(cluster, make_manifest("acme.io/v1", "Gateway", "part"), gateway, namespace="edge")
    settings = create(cluster, make_manifest("v1", "ConfigMap", "owned"), part, namespace="edge")
    cluster.api.kubectl("label", "crd", "tenants.example.com", "unrelated=yes")
    cluster.api.kubectl("delete", "crd", "gateways.acme.io")
    wait_until_gone(cluster, "edge", [settings])
    suggestion, _ = list_suggestions(cluster, "--resource", "crd")  # the other one is for the label
    assert list_suggestions(cluster, "--resource", "gateways.acme.io", "--namespace", "edge") == [suggestion]
    assert list_suggestions(cluster, "--resource", "configmaps", "--namespace", "edge") == [suggestion]
    too_late = f"{int(suggestion[1]) + 1}..{cluster.read_revision()}"
    _, remedy = get_refusal(cluster, "--undo", too_late, "--resource", "gateways.acme.io")
    assert list_suggestions(cluster, *parse_last_command(remedy)) == [suggestion]
    restore(cluster, suggestion, "edge", [gateway, part, settings])
    assert cluster.api.kubectl("get", "crd", "-lunrelated", "-oname")


def test_a_plan_is_refused_if_its_namespace_is_deleted_before_it_is_applied(cluster: KubernetesCluster) -> None:
    create(cluster, make_manifest("v1", "Namespace", "late"))
    create(cluster, make_manifest("v1", "Secret", "db"), namespace="late")
    cluster.api.kubectl("-n", "late", "delete", "secret", "db")
    (suggestion,) = list_suggestions(cluster, "--resource", "secrets", "--namespace", "late")
    digest = cluster.plan(*suggestion)
    cluster.api.kubectl("delete", "namespace", "late", "--wait=false")
    assert "namespaces/late was deleted after plan" in get_refusal(cluster, "--apply", digest, "--confirm", "prod-a")[0]


def test_the_suggestion_after_a_rollout_restores_the_old_image(cluster: KubernetesCluster) -> None:
    create(cluster, make_manifest("v1", "Namespace", "rollout"))
    deployment = create(cluster, make_controller("Deployment", "web", replicas=1), namespace="rollout")
    get = ("-n", "rollout", "get", "deployment", "web")
    cluster.api.kubectl("-n", "rollout", "set", "image", "deployment/web", "main=wrong")
    wait_until("it is rolled out", lambda: "observedGeneration: 2" in cluster.api.kubectl(*get, "-oyaml"), 120)
    time.sleep(3)  # for the last reports of its status
    (suggestion,) = list_suggestions(cluster, "--namespace", "rollout")
    restore(cluster, suggestion, "rollout", [deployment])
    assert cluster.api.kubectl(*get, "-ojsonpath={..image}") == "shop:1"


def test_an_empty_namespace_of_the_same_name_does_not_hide_the_lost_one(cluster: KubernetesCluster) -> None:
    objects = [create(cluster, make_manifest("v1", "Namespace", "twice"))]
    objects.append(create(cluster, make_manifest("v1", "Secret", "db"), namespace="twice"))
    for verb in ("delete", "create", "delete"):
        cluster.api.kubectl(verb, "namespace", "twice")
    _, remedy = get_refusal(cluster, "--undelete", "twice")
    restore(cluster, parse_last_command(remedy), "twice", objects)
