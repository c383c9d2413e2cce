"""Accidents that span several kinds take `history`, one plan and one apply, while others keep writing."""

import itertools
import json
import shlex
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tasks.data.cluster.keyspace import Keyspace
from tasks.operations.undo.resource_names import resolve_resources
from tests.lab.system import wait_until
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.keys.seeded_cluster import back_up_with_changes
from tests.support.kubernetes.apiserver import controller_manager
from tests.support.kubernetes.cluster import KubernetesCluster, run_kubernetes
from tests.support.kubernetes.helm import HELM_VERSIONS, Helm, format_manifests, make_application
from tests.support.kubernetes.incidents import create_crd, make_crd
from tests.support.kubernetes.workloads import Manifest, make_controller, make_manifest

#: In `make test`, tests/unit/keys has the rules.
pytestmark = [pytest.mark.component, pytest.mark.timeout(900), pytest.mark.extended]
OBSERVATION_SECONDS = 60
BYSTANDER = "bystander"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[KubernetesCluster]:
    directory = tmp_path_factory.mktemp("accidents")
    with run_kubernetes(directory, etcd_release_dir) as kubernetes, controller_manager(kubernetes.api):
        yield kubernetes


@contextmanager
def write_meanwhile(cluster: KubernetesCluster, namespace: str) -> Iterator[None]:
    """Another program counts in the same namespace and in a ClusterRole, and creates and deletes objects elsewhere."""
    client, stop = cluster.api.client, threading.Event()
    options: dict[str, Any] = {"params": {"fieldManager": BYSTANDER}}
    patch_options = {**options, "headers": {"content-type": "application/merge-patch+json"}}
    counters = [f"/api/v1/namespaces/{namespace}/configmaps", "/apis/rbac.authorization.k8s.io/v1/clusterroles"]
    elsewhere, name = "/api/v1/namespaces/default/configmaps", f"counter-{time.time_ns()}"

    def write() -> None:
        for path in counters:
            client.post(path, json={"metadata": {"name": name, "labels": {"n": ""}}}, **options).raise_for_status()
        for number in itertools.count():
            for path in counters:  # this fails while the namespace is deleted
                client.patch(f"{path}/{name}", json={"metadata": {"labels": {"n": str(number)}}}, **patch_options)
            document = {"metadata": {"name": f"{name}-{number}"}, "data": {"a": "b"}}
            client.post(elsewhere, json=document, **options).raise_for_status()
            client.delete(f"{elsewhere}/{name}-{number - 1}")
            if stop.wait(0.1):
                return

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()


def describe_objects(cluster: KubernetesCluster, namespace: str) -> dict[str, Any]:
    """Identity and desired state of the objects of the application that exist, and the phases of its storage."""
    manifests = format_manifests(make_application(namespace))
    output = cluster.api.kubectl("-n", namespace, "get", "-f-", "--ignore-not-found", "-ojson", stdin=manifests)
    return {
        f"{item['kind']}/{item['metadata']['name']}": (
            [item["metadata"].get(field) for field in ("uid", "deletionTimestamp")],
            {field: content for field, content in item.items() if field not in ("metadata", "status")},
            item.get("status", {}).get("phase"),
        )
        for item in json.loads(output or "{}").get("items", ())
    }


def wait_until_running(cluster: KubernetesCluster, namespace: str) -> dict[str, Any]:
    """Return the description once the claim is bound, and each controller has its Pods."""

    def is_running() -> bool:
        phases = cluster.api.kubectl("-n", namespace, "get", "pvc,pods", "-ojsonpath={..status.phase}").split()
        return phases[:5] == ["Bound", *["Pending"] * 4]  # without nodes, the Pods of a rollout stay too

    wait_until("the application runs", is_running, 180, max_interval=2)
    return describe_objects(cluster, namespace)


def wait_until_deleted(cluster: KubernetesCluster, namespace: str) -> None:
    def is_deleted() -> bool:
        return not (describe_objects(cluster, namespace) or cluster.api.kubectl("-n", namespace, "get", "pods"))

    wait_until("the application is deleted", is_deleted, 180, max_interval=2)


def read_incidents(cluster: KubernetesCluster, *selectors: str) -> list[dict[str, Any]]:
    """The incidents in the known changes, and then the compacted ones; without those of the other program."""
    result = invoke(["history", str(cluster.etcd.file), *selectors, "--json"])
    assert result.exit_code == 0, (result.output, result.exc_info)
    report = assert_matches_schema("history", result.stdout)
    incidents = report["incidents"] + (report["comparison"] or {}).get("incidents", [])
    return [incident for incident in incidents if incident["writer"] != BYSTANDER]


def undo_newest(cluster: KubernetesCluster, namespace: str) -> tuple[dict[str, Any], list[str]]:
    """Apply the newest command that `history` has; returns its incident, and the keys that its plan has changed."""
    print(invoke(["history", str(cluster.etcd.file), "-n", namespace]).output)
    incident = next(incident for incident in read_incidents(cluster, "-n", namespace) if incident["command"])
    exit_code, plan = cluster.restore_keys(*shlex.split(incident["command"])[3:], "--show", "200")
    assert exit_code == 0, plan
    exit_code, report = cluster.apply(plan["plan"])
    assert exit_code == 0, report
    assert report["omitted"] == []
    return incident, [key["key"] for key in plan["keys"] if key["what"] in ("add", "overwrite", "delete")]


def compact(cluster: KubernetesCluster) -> None:
    cluster.etcd.member.etcdctl("compact", str(cluster.read_revision()))


@contextmanager
def keep_changes(cluster: KubernetesCluster, source: str) -> Iterator[None]:
    """Afterwards, the changes of the block are only in the cluster, in the stored changes, or in neither."""
    if source == "stored changes":
        with back_up_with_changes(cluster.etcd):
            yield
            revision = cluster.read_revision()
        cluster.etcd.member.etcdctl("compact", str(revision))
    elif source == "backup":
        cluster.etcd.back_up()
        yield
        compact(cluster)
    else:
        yield


def apply_with_kubectl(cluster: KubernetesCluster, namespace: str, manifests: list[Manifest]) -> None:
    cluster.api.kubectl("-n", namespace, "apply", "--validate=false", "-f-", stdin=format_manifests(manifests))


def test_an_uninstalled_release_can_be_upgraded_a_minute_after_its_undo(cluster: KubernetesCluster) -> None:
    cases = [(HELM_VERSIONS[0], "cluster"), (HELM_VERSIONS[1], "stored changes"), (HELM_VERSIONS[0], "backup")]
    releases = []
    for number, (version, source) in enumerate(cases):
        helm = Helm(cluster.api, f"helm-{number}", version)
        cluster.api.kubectl("create", "namespace", helm.namespace)
        helm.deploy("install", make_application(helm.namespace, mode="first"))
        helm.deploy("upgrade", make_application(helm.namespace))
        before = wait_until_running(cluster, helm.namespace)
        with write_meanwhile(cluster, helm.namespace):
            with keep_changes(cluster, source):
                helm.run("uninstall", "app")
                wait_until_deleted(cluster, helm.namespace)
            incident, written_keys = undo_newest(cluster, helm.namespace)
        assert incident["summary"].startswith(f"18 objects deleted by helm (release {helm.namespace}/app)")
        assert [key for key in written_keys if "/counter-" in key] == []
        releases.append((helm, before))
    time.sleep(OBSERVATION_SECONDS)
    for helm, before in releases:
        assert wait_until_running(cluster, helm.namespace) == before
        assert helm.read_status() == (2, "deployed")
        helm.deploy("upgrade", make_application(helm.namespace, mode="better"))
        assert helm.read_status() == (3, "deployed")


@pytest.mark.parametrize("source", ["cluster", "backup"])
def test_a_bad_upgrade_is_undone_with_the_records_of_helm(cluster: KubernetesCluster, source: str) -> None:
    helm = Helm(cluster.api, f"upgrade-{source}", HELM_VERSIONS[1])
    cluster.api.kubectl("create", "namespace", helm.namespace)
    helm.deploy("install", make_application(helm.namespace))
    before = wait_until_running(cluster, helm.namespace)
    with write_meanwhile(cluster, helm.namespace):
        with keep_changes(cluster, source):
            helm.deploy("upgrade", make_application(helm.namespace, "wrong", "wrong")[:-1])
        undo_newest(cluster, helm.namespace)
    assert wait_until_running(cluster, helm.namespace) == before
    assert helm.read_status() == (1, "deployed")


@pytest.mark.parametrize("source", ["cluster", "backup"])
def test_a_bad_apply_is_undone_as_a_whole_and_only_once(cluster: KubernetesCluster, source: str) -> None:
    namespace = f"apply-{source}"
    apply_with_kubectl(cluster, namespace, [make_manifest("v1", "Namespace", namespace), *make_application(namespace)])
    before = wait_until_running(cluster, namespace)
    with write_meanwhile(cluster, namespace):
        with keep_changes(cluster, source):
            apply_with_kubectl(cluster, namespace, make_application(namespace, "wrong", "wrong"))
        incident, written_keys = undo_newest(cluster, namespace)
    assert incident["summary"].startswith("4 objects changed by kubectl-client-side-apply")
    assert [key.split("/")[2] for key in written_keys] == ["configmaps", "deployments", "services", "statefulsets"]
    assert wait_until_running(cluster, namespace) == before
    undo, *older_incidents = read_incidents(cluster, "-n", namespace)
    assert (undo["is_restore"], undo["writer"]) == (True, "restore-keys")
    assert [incident for incident in (undo, *older_incidents) if incident["command"]] == []


def test_a_range_with_reactions_and_a_lease_is_undone_while_controllers_work(cluster: KubernetesCluster) -> None:
    apply_with_kubectl(cluster, "range", [make_manifest("v1", "Namespace", "range"), *make_application("range")])
    before, first = wait_until_running(cluster, "range"), cluster.read_revision() + 1
    apply_with_kubectl(cluster, "range", make_application("range", "wrong", "wrong"))
    cluster.api.kubectl("-n", "range", "delete", "pvc", "data")

    def read_renewal() -> str:
        return cluster.api.kubectl("-n", "kube-system", "get", "leases", "-ojsonpath={..renewTime}")

    def wait_for_renewal() -> None:
        renewal = read_renewal()
        wait_until("the API server has renewed its Lease", lambda: read_renewal() != renewal, 60, max_interval=1)

    wait_for_renewal()
    digest = cluster.plan("--undo", f"{first}..{cluster.read_revision()}")
    wait_for_renewal()
    status = ("--subresource=status", "--type=merge", "-p", '{"status": {"collisionCount": 1}}')
    cluster.api.kubectl("-n", "range", "patch", "deployment", "web", *status)
    exit_code, report = cluster.apply(digest)
    assert exit_code == 0, report
    wait_until("all is as before", lambda: describe_objects(cluster, "range") == before, 120, max_interval=2)


@pytest.mark.parametrize("source", ["cluster", "backup"])
def test_an_application_is_restored_with_its_cluster_wide_objects(cluster: KubernetesCluster, source: str) -> None:
    namespace = f"delete-{source}"
    role, *other_objects = make_application(namespace)
    manifests = [role, make_manifest("v1", "Namespace", namespace), *other_objects]
    cluster.api.kubectl("create", "priorityclass", f"unrelated-{source}", "--value=1")
    apply_with_kubectl(cluster, namespace, manifests)
    before = wait_until_running(cluster, namespace)
    with write_meanwhile(cluster, "default"):
        with keep_changes(cluster, source):
            cluster.api.kubectl("delete", "priorityclass", f"unrelated-{source}")
            cluster.api.kubectl("-n", namespace, "delete", "-f-", stdin=format_manifests(manifests))
            wait_until_deleted(cluster, namespace)
        (incident,) = [incident for incident in read_incidents(cluster, "-n", namespace) if incident["command"]]
        print(invoke(["history", str(cluster.etcd.file), "-n", namespace]).output)
        undelete_output = invoke(["restore-keys", str(cluster.etcd.file), "--undelete", namespace]).output
        exit_code, report = cluster.apply(cluster.plan(*shlex.split(incident["command"])[3:]))
    assert exit_code == 0, report
    assert wait_until_running(cluster, namespace) == before
    assert f"unrelated-{source}" not in cluster.api.kubectl("get", "priorityclasses")
    for name in ("reader", "readers", "check"):
        assert f"/{namespace}-{name}" in undelete_output.partition("NOT included")[2]


def test_the_plan_for_a_claim_that_was_created_again_says_that_its_disk_is_gone(cluster: KubernetesCluster) -> None:
    storage = {"storageClassName": "", "accessModes": ["ReadWriteOnce"]}
    volume = {
        **storage,
        "capacity": {"storage": "1Gi"},
        "csi": {"driver": "disks.example.com", "volumeHandle": "lost"},
        "claimRef": {"namespace": "claim", "name": "data-db-0"},
        "persistentVolumeReclaimPolicy": "Delete",
    }
    template = {"metadata": {"name": "data"}, "spec": {**storage, "resources": {"requests": {"storage": "1Gi"}}}}
    manifests = [
        make_manifest("v1", "Namespace", "claim"),
        make_manifest("v1", "PersistentVolume", "lost", spec=volume),
        make_controller("StatefulSet", "db", replicas=1, volumeClaimTemplates=[template]),
    ]
    apply_with_kubectl(cluster, "claim", manifests)

    def read_phases() -> list[str]:
        return cluster.api.kubectl("-n", "claim", "get", "pvc", "-ojsonpath={..status.phase}").split()

    wait_until("the claim is bound", lambda: read_phases() == ["Bound"], 120, max_interval=2)
    cluster.api.kubectl("-n", "claim", "delete", "pvc/data-db-0", "pod/db-0")
    wait_until("the claim is created again", lambda: read_phases() == ["Pending"], 120, max_interval=2)
    cluster.api.kubectl("wait", "pv/lost", "--for=jsonpath={.status.phase}=Released")
    cluster.api.kubectl("delete", "pv", "lost")  # as its provisioner does, once the disk is deleted
    (incident,) = [incident for incident in read_incidents(cluster, "-n", "claim") if incident["command"]]
    output = invoke(["restore-keys", str(cluster.etcd.file), *shlex.split(incident["command"])[3:]]).output
    print(output)
    assert "the data of 1 volume (lost) is probably lost" in output
    assert output.splitlines()[-1].startswith("This plan restores nothing")


def test_a_bad_apply_before_a_deletion_is_named_and_can_be_undone_after_it(cluster: KubernetesCluster) -> None:
    apply_with_kubectl(cluster, "two", [make_manifest("v1", "Namespace", "two"), *make_application("two")])
    before = wait_until_running(cluster, "two")
    apply_with_kubectl(cluster, "two", [*make_application("two", mode="wrong"), make_manifest("v1", "Secret", "new")])
    cluster.api.kubectl("-n", "two", "delete", "configmap/settings", "service/web", "secret/new")
    deletion, _ = undo_newest(cluster, "two")
    bad_apply, _ = undo_newest(cluster, "two")
    assert f"in revision {bad_apply['revisions']};" in deletion["notes"][0]
    assert wait_until_running(cluster, "two") == before
    assert [incident["summary"] for incident in read_incidents(cluster, "-n", "two") if incident["command"]] == []


def test_resources_are_named_as_with_kubectl(cluster: KubernetesCluster) -> None:
    crd = make_crd("certificates", "Certificate", "cert-manager.io")
    crd["spec"]["names"]["shortNames"] = ["cert"]
    create_crd(cluster.api, crd)
    certificate = make_manifest("cert-manager.io/v1", "Certificate", "web")
    manifests = [make_manifest("v1", "Namespace", "names"), *make_application("names"), certificate]
    apply_with_kubectl(cluster, "names", manifests)
    resources = json.loads(cluster.api.kubectl("api-resources", "--verbs=watch", "-ojson"))["resources"]
    for resource in resources:
        names = [resource["name"], resource["singularName"], resource["kind"], *resource.get("shortNames", ())]
        with cluster.etcd.client() as client:
            state = Keyspace("now", client.newest_revision(), client)
            (plural,) = set(resolve_resources(names, [state], "/registry"))
        assert plural.partition(".")[0] == resource["name"]

    cluster.etcd.back_up()
    deleted_objects = ["configmap/texts", "secret/db", "deployment/worker", "pdb/web"]
    cluster.api.kubectl("-n", "names", "delete", *deleted_objects)
    for name in ("configmap", "secret", "deployment", "pdb"):
        assert read_incidents(cluster, "--resource", name, "-n", "names")[0]["summary"].startswith("4 objects deleted")
    cluster.api.kubectl("delete", "crd", "certificates.cert-manager.io")
    assert read_incidents(cluster, "--resource", "cert")[0]["command"]
    compact(cluster)
    (incident,) = read_incidents(cluster, "--resource", "cert")
    assert cluster.apply(cluster.plan(*shlex.split(incident["command"])[3:]))[0] == 0
    assert invoke(["history", str(cluster.etcd.file), "--resource", "certs"]).exit_code == 2
    wait_until(
        "it is served",
        lambda: cluster.api.client.get("/apis/cert-manager.io/v1/namespaces/names/certificates/web").is_success,
        60,
    )
