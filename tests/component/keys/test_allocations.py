"""Restored objects never share allocated values with others, and a real API server treats their values as taken."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.kubernetes.cluster import KubernetesCluster, run_kubernetes
from tests.support.kubernetes.incidents import make_crd
from tests.support.kubernetes.services import SERVICE_SPECS, create_service, iter_rival_specs, list_available_values
from tests.support.kubernetes.workloads import Manifest, make_manifest

#: tests/unit/keys/test_allocations.py has the rules, and test_real_kubernetes.py has a real Service.
pytestmark = [pytest.mark.component, pytest.mark.timeout(600), pytest.mark.extended]

#: The releases of Kubernetes that the API server emulates, by where they reserve cluster IPs.
ALLOCATORS = {"bitmaps": "1.32", "both": "1.33", "objects": "1.34"}


@pytest.fixture(scope="module", params=ALLOCATORS)
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path
) -> Iterator[KubernetesCluster]:
    version = f"--emulated-version={ALLOCATORS[request.param]}"
    with run_kubernetes(tmp_path_factory.mktemp("kubernetes"), etcd_release_dir, version) as kubernetes:
        with kubernetes.etcd.client() as client:
            assert (client.get(b"/registry/ranges/serviceips") is None) == (request.param == "objects")
            assert (client.get(b"/registry/servicecidrs/kubernetes") is None) == (request.param == "bitmaps")
        yield kubernetes


def create_services(cluster: KubernetesCluster, namespace: str) -> list[Manifest]:
    cluster.api.kubectl("create", "namespace", namespace)
    return [create_service(cluster.api, namespace, name, **spec) for name, spec in SERVICE_SPECS.items()]


def describe_refusal(result: tuple[int, dict[str, Any]]) -> str:
    exit_code, report = result
    assert exit_code == 3, report
    return " ".join(error["message"] for error in report["errors"])


def test_restored_values_are_reserved_and_so_are_those_of_newer_services(cluster: KubernetesCluster) -> None:
    services = create_services(cluster, "reserved")
    newer = create_service(cluster.api, "reserved", "newer", **SERVICE_SPECS["dual-stack"])
    cluster.api.kubectl("-n", "reserved", "delete", "service", "newer")
    first = cluster.read_revision() + 1
    cluster.api.kubectl("-n", "reserved", "delete", "services", "--all")
    last = cluster.read_revision()
    create_service(cluster.api, "reserved", "newer", **newer["spec"])  # with values that no restored Service has

    exit_code, report = cluster.apply(cluster.plan("--undo", f"{first}..{last}", "--on-conflict", "overwrite"))
    assert (exit_code, report["done"]["add"]) == (0, len(services))
    assert [value for service in (*services, newer) for value in list_available_values(cluster.api, service)] == []
    assert cluster.find_allocator_complaints() == []


def test_an_overwritten_or_deleted_service_releases_its_values(cluster: KubernetesCluster) -> None:
    cluster.api.kubectl("create", "namespace", "released")
    old = create_service(cluster.api, "released", "web", **SERVICE_SPECS["dual-stack"])
    before = f"revision {cluster.read_revision()}"
    cluster.api.kubectl("-n", "released", "delete", "service", "web")
    (_, port_spec), *_ = iter_rival_specs(old)
    extra = create_service(cluster.api, "released", "extra", **port_spec)
    recreated = create_service(cluster.api, "released", "web", **SERVICE_SPECS["balancer"])

    words = ("--from", before, "--namespace", "released", "--on-conflict", "overwrite", "--delete-extra")
    assert cluster.apply(cluster.plan(*words))[0] == 0
    assert list_available_values(cluster.api, old) == []
    for service in (extra, recreated):
        lost_values = dict(iter_rival_specs(service)).keys() - dict(iter_rival_specs(old)).keys()
        assert set(list_available_values(cluster.api, service)) == lost_values
    assert cluster.find_allocator_complaints() == []


def test_a_value_that_another_service_has_is_refused_in_the_plan_and_when_it_is_applied(
    cluster: KubernetesCluster,
) -> None:
    cluster.api.kubectl("create", "namespace", "taken")
    service = create_service(cluster.api, "taken", "web", **SERVICE_SPECS["dual-stack"] | SERVICE_SPECS["balancer"])
    words = ("--from", f"revision {cluster.read_revision()}", "--resource", "services", "--namespace", "taken")
    cluster.api.kubectl("-n", "taken", "delete", "service", "web")
    digest = cluster.plan(*words)
    for value, spec in iter_rival_specs(service):
        create_service(cluster.api, "default", "rival", **spec)
        expected = f"{value} of Service taken/web is allocated to Service default/rival"
        assert expected in describe_refusal(cluster.restore_keys(*words))
        assert expected in describe_refusal(cluster.apply(digest))
        cluster.api.kubectl("delete", "service", "rival")
    assert cluster.apply(digest)[0] == 0


def test_a_refused_command_still_works_after_a_compaction(cluster: KubernetesCluster) -> None:
    cluster.api.kubectl("create", "namespace", "late")
    (_, spec), *_ = iter_rival_specs(create_service(cluster.api, "late", "web"))
    words = ("--from", f"revision {cluster.read_revision()}", "--namespace", "late")
    cluster.api.kubectl("-n", "late", "delete", "service", "web")
    create_service(cluster.api, "late", "rival", **spec)
    assert "Service late/rival" in describe_refusal(cluster.restore_keys(*words))
    cluster.api.kubectl("-n", "late", "delete", "service", "rival")
    cluster.etcd.member.etcdctl("compact", str(cluster.read_revision()))
    assert cluster.apply(cluster.plan(*words))[1]["done"]["add"] == 1


def make_node(name: str) -> Manifest:
    return make_manifest("v1", "Node", name, spec={"podCIDR": "10.244.1.0/24"})


def make_widget_crd(name: str) -> Manifest:
    return make_crd(name, "Widget", "example.com")


@pytest.mark.parametrize(
    ("make_object", "expected"),
    [
        (make_node, "pod CIDR 10.244.1.0/24 of Node old is allocated to Node new"),
        (
            make_widget_crd,
            "kind Widget.example.com of CustomResourceDefinition old.example.com is allocated to "
            "CustomResourceDefinition new.example.com",
        ),
    ],
    ids=["node", "crd"],
)
def test_values_without_an_allocator_are_refused_too(
    cluster: KubernetesCluster, make_object: Callable[[str], Manifest], expected: str
) -> None:
    def create(name: str) -> str:
        document = json.dumps(make_object(name))
        cluster.api.kubectl("create", "-f-", stdin=document)
        if "CustomResourceDefinition" in document:
            cluster.api.kubectl("wait", "--for=condition=Established", "-f-", stdin=document)
        return document

    document = create("old")
    before = f"revision {cluster.read_revision()}"
    cluster.api.kubectl("delete", "-f-", stdin=document)
    create("new")
    assert expected in describe_refusal(cluster.restore_keys("--from", before, "--resource", "no", "--resource", "crd"))
