"""Objects are shown as a real API server returns them, and namespaces are undeleted next to real controllers."""

import json
import random
import shlex
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import yaml

from tasks.data.kubernetes.objects import decode_kubernetes_object
from tasks.errors import HostError
from tests.lab.system import wait_until
from tests.support.cli.outputs import invoke
from tests.support.etcd.members import raw_client
from tests.support.keys.seeded_cluster import SeededCluster, back_up_with_changes, create_seeded_cluster
from tests.support.kubernetes.apiserver import ApiServer, controller_manager, run_api_server
from tests.support.kubernetes.cluster import list_etcd_options
from tests.support.kubernetes.services import SERVICE_SPECS, create_service, list_available_values
from tests.support.kubernetes.workloads import WIDGETS, Manifest, create_random_workload, make_controller, make_manifest

pytestmark = [pytest.mark.component, pytest.mark.timeout(900)]
#: tests/unit/keys has the rules, and the first test here has a real API server.
extended = pytest.mark.extended
#: Where the state before the deletion of a namespace is; an interrupted run has left it in the cluster.
SOURCES = ["cluster", "earlier snapshot", "later snapshot", "stored changes", "interrupted"]


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[SeededCluster]:
    cluster = create_seeded_cluster(tmp_path_factory.mktemp("etcd"), etcd_release_dir)
    with cluster.client() as client:
        raw_client(client).delete_prefix("/")
    yield cluster
    cluster.member.stop()


@pytest.fixture(scope="module")
def api(etcd: SeededCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with run_api_server(list_etcd_options(etcd), tmp_path_factory.mktemp("api")) as server:
        yield server


@pytest.fixture(scope="module")
def controllers(api: ApiServer) -> Iterator[None]:
    api.kubectl("create", "-f", "-", stdin=json.dumps(WIDGETS))
    api.kubectl("wait", "--for=condition=Established", "crd/widgets.example.com")
    with controller_manager(api):
        yield


def run(etcd: SeededCluster, command: str, *words: str, code: int = 0) -> str:
    """Run a command for the cluster; returns stdout and stderr."""
    result = invoke([*command.split(), str(etcd.file), *words])
    assert result.exit_code == code, (result.output, result.exc_info)
    return result.output


def compact(etcd: SeededCluster) -> None:
    with etcd.client() as client:
        etcd.member.etcdctl("compact", str(client.put(b"compacted", b"")))


def apply(api: ApiServer, document: dict[str, Any], manager: str) -> str:
    """Apply an object as this program does; returns the revision."""
    words = ("--server-side", "--force-conflicts", f"--field-manager={manager}", "--validate=false")
    return api.kubectl("apply", *words, "-f-", "-ojsonpath={.metadata.resourceVersion}", stdin=json.dumps(document))


def test_a_change_is_shown_as_fields_with_the_program_that_wrote_them(etcd: SeededCluster, api: ApiServer) -> None:
    apply(api, make_controller("Deployment", "web", replicas=3), "helm")
    compact(etcd)  # the history no longer has the version before the change
    deployment = make_controller("Deployment", "web", replicas=0)
    deployment["spec"]["template"]["spec"]["containers"][0] |= {"image": "shop:2", "args": ["--debug"]}
    revision = apply(api, deployment, "argocd-controller")
    assert run(etcd, "history", "--resource", "deploy", "--diff", revision).splitlines()[-4:] == [
        f"revision {revision}: /registry/deployments/default/web changed",
        "  spec.replicas: 3 -> 0 (argocd-controller)",
        '  spec.template.spec.containers[main].args: ["--serve"] -> ["--debug"] (argocd-controller)',
        '  spec.template.spec.containers[main].image: "shop:1" -> "shop:2" (argocd-controller)',
    ]
    output = run(etcd, "history", "--resource", "deploy", "--show", revision)
    assert yaml.safe_load(output) == yaml.safe_load(api.kubectl("get", "deployment", "web", "-oyaml"))


def test_the_api_server_gives_the_values_of_a_restored_service_to_no_other(etcd: SeededCluster, api: ApiServer) -> None:
    service = create_service(api, "default", "web", **SERVICE_SPECS["dual-stack"])
    api.kubectl("delete", "service", "web")
    words = ("--from", f"revision {service['metadata']['resourceVersion']}", "--resource", "services", "--json")
    plan = json.loads(invoke(["restore-keys", str(etcd.file), *words]).stdout)["plan"]
    run(etcd, "restore-keys", "--apply", plan, "--confirm", "prod-a")
    assert list_available_values(api, service) == []


@extended
def test_objects_of_a_backup_are_shown_and_secrets_only_on_request(etcd: SeededCluster, api: ApiServer) -> None:
    def apply_secret(password: str) -> None:  # on the client's side, so that an annotation has a copy of the data
        api.kubectl(
            "apply", "-f-", stdin=json.dumps(make_manifest("v1", "Secret", "db", stringData={"password": password}))
        )

    apply_secret("hunter2")
    expected = yaml.safe_load(api.kubectl("get", "secret", "db", "-oyaml"))
    snapshot, selection = etcd.back_up(), ("--resource", "secrets", "--namespace", "default")
    apply_secret("hunter3")
    compact(etcd)
    assert yaml.safe_load(etcd.run_snapshots("get", snapshot, *selection, "--show-secrets").stdout) == expected
    redacted_output = run(etcd, "snapshots get", snapshot, *selection)
    redacted_output += run(etcd, "snapshots get", snapshot, *selection, "--diff")
    assert "  password: (hidden)\n" in redacted_output
    assert "  data.password: (hidden) -> (hidden) (kubectl-client-side-apply)\n" in redacted_output
    assert "hunter" not in redacted_output
    assert expected["data"]["password"] not in redacted_output


def describe_namespace(api: ApiServer, namespace: str) -> dict[str, Any]:
    """Identity and desired state of each object in a namespace, and of its volumes; and whether claims are bound."""
    volumes = api.client.get("/api/v1/persistentvolumes").raise_for_status().json()["items"]
    volumes = [
        {**item, "kind": "PersistentVolume"} for item in volumes if item["metadata"]["name"].startswith(namespace)
    ]
    return {
        f"{item['kind']}/{item['metadata']['name']}": (
            {field: item["metadata"].get(field) for field in ("uid", "ownerReferences", "deletionTimestamp")},
            {field: item.get(field) for field in ("spec", "data")},
            item["status"].get("phase") if item["kind"].startswith("PersistentVolume") else None,
        )
        for item in (*api.list_objects(namespace), *volumes)
        if item["kind"] != "Event"
    }


def wait_until_settled(api: ApiServer, namespace: str) -> dict[str, Any]:
    """Return the description once all volumes and claims are bound, and controllers no longer change anything."""
    descriptions: list[dict[str, Any]] = []

    def is_settled() -> bool:
        descriptions.append(describe_namespace(api, namespace))
        return descriptions[-4:] == [descriptions[-1]] * 4 and {phase for *_, phase in descriptions[-1].values()} == {
            None,
            "Bound",
        }

    wait_until(f"{namespace} has settled", is_settled, 180, max_interval=2)
    return descriptions[-1]


def delete_released_volumes(api: ApiServer, namespace: str) -> None:
    """Do what the provisioner of a storage system does."""
    for volume in api.client.get("/api/v1/persistentvolumes").raise_for_status().json()["items"]:
        name = volume["metadata"]["name"]
        if name.startswith(namespace) and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
            api.kubectl("delete", "pv", name)


def identify_version(item: Manifest) -> tuple[str, str | None, str]:
    """The resourceVersion alone is ambiguous: objects that an earlier test has restored share their transaction."""
    return item["apiVersion"], item["metadata"].get("uid"), item["metadata"]["resourceVersion"]


@extended
@pytest.mark.usefixtures("controllers")
def test_every_stored_object_is_decoded_as_the_api_server_returns_it(etcd: SeededCluster, api: ApiServer) -> None:
    create_random_workload(api, "decoded", random.Random(0))
    wait_until_settled(api, "decoded")
    api_objects = {identify_version(item): item for item in api.list_objects()}
    with etcd.client() as client:
        stored_objects = {
            item.key: decode_kubernetes_object(item.value, item.mod_revision) for item in client.get_prefix(b"/")
        }
    assert [key for key, document in stored_objects.items() if document is None] == []
    kinds = []
    for document in filter(None, stored_objects.values()):
        if expected := api_objects.get(identify_version(document)):
            if document["kind"] == "StatefulSet":  # not stored: the API server adds them when it converts the object
                for template in document["spec"]["volumeClaimTemplates"]:
                    template |= {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
            assert yaml.safe_dump(document) == yaml.safe_dump(expected)
            kinds.append(document["kind"])
    print(f"{len(kinds)} of {len(stored_objects)} objects were compared, of {len(set(kinds))} kinds")
    assert len(set(kinds)) >= 25


@extended
@pytest.mark.usefixtures("controllers")
@pytest.mark.parametrize(("seed", "source"), list(enumerate(SOURCES, 1)))
def test_a_random_namespace_is_undeleted_with_one_command(
    etcd: SeededCluster, api: ApiServer, seed: int, source: str
) -> None:
    namespace = f"shop{seed}"
    create_random_workload(api, namespace, random.Random(seed))
    before = wait_until_settled(api, namespace)
    if source == "earlier snapshot":
        etcd.back_up()
    with back_up_with_changes(etcd) if source == "stored changes" else nullcontext():
        api.kubectl("-n", namespace, "create", "configmap", "newest")
        before = before if source == "earlier snapshot" else describe_namespace(api, namespace)
        api.kubectl("delete", "namespace", namespace)
        delete_released_volumes(api, namespace)
    listing = run(etcd, "history", "--namespace", namespace)
    suggestion = listing.partition("etcd-flows restore-keys ")[2].splitlines()[0]
    if source == "later snapshot":
        etcd.back_up()
    if source == "interrupted":
        with patch("tasks.operations.undo.phases.check_quota", side_effect=[None, None, HostError("it has failed")]):
            assert "keys processed" in run(etcd, "restore-keys", "--undelete", namespace, "--confirm", "prod-a", code=1)
    elif source != "cluster":
        compact(etcd)

    output = run(etcd, "restore-keys", *shlex.split(suggestion)[1:], "--confirm", "prod-a")
    assert wait_until_settled(api, namespace) == before
    assert ("until its deletion were not found" in output) == (source == "earlier snapshot")
    assert ("is probably lost" in output) == ("'persistentVolumeReclaimPolicy': 'Delete'" in str(before))
    output = run(etcd, "restore-keys", "--undelete", namespace, "--confirm", "prod-a")
    assert "nothing to do" in output or "This plan restores nothing" in output  # if a status was reported since


@extended
@pytest.mark.usefixtures("controllers")
def test_the_advice_during_a_deletion_saves_the_disks_and_the_namespace(etcd: SeededCluster, api: ApiServer) -> None:
    create_random_workload(api, "stuck", random.Random(3))
    before = wait_until_settled(api, "stuck")
    assert "'persistentVolumeReclaimPolicy': 'Delete'" in str(before)
    finalizers = ("-n", "stuck", "patch", "configmap", "owned-0", "--type=merge", "-p")
    api.kubectl(*finalizers, '{"metadata": {"finalizers": ["example.com/wait"]}}')
    api.kubectl("delete", "namespace", "stuck", "--wait=false")
    wait_until("the Secrets are deleted", lambda: not api.kubectl("-n", "stuck", "get", "secrets", "-oname"), 120)
    (error,) = json.loads(invoke(["restore-keys", str(etcd.file), "--undelete", "stuck", "--json"]).stdout)["errors"]
    assert "still deleting the namespace stuck" in error["message"]
    api.kubectl(*shlex.split(error["remedy"].split("`")[1])[1:])
    api.kubectl(*finalizers, '{"metadata": {"finalizers": null}}')
    api.kubectl("wait", "--for=delete", "namespace/stuck", "--timeout=120s")
    compact(etcd)

    words = shlex.split(error["remedy"].partition("then run: ")[2])[3:]
    assert "without their namespace" in run(etcd, "restore-keys", *words[2:], "--resource", "secrets", code=3)
    assert "is probably lost" not in run(etcd, "restore-keys", *words, "--confirm", "prod-a")
    after = wait_until_settled(api, "stuck")
    assert {name: identity for name, (identity, *_) in after.items()} == {
        name: identity for name, (identity, *_) in before.items()
    }
    assert "'persistentVolumeReclaimPolicy': 'Delete'" not in str(after)
