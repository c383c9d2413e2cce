"""Random accidents are undone next to a real API server and its controllers, while other Services take freed values.

The rule: a minute after an undo has exited with 0, all restored objects still exist, and Kubernetes has reported no
conflict. So that doing nothing can't pass, each undo has to succeed, and to restore all that no controller replaces.
"""

import random
import shlex
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tasks.base.config.load import load_cluster
from tasks.data.kubernetes.objects import decode_kubernetes_object
from tasks.operations.undo.plan import key_plans_dir, load_key_plan
from tests.lab.system import wait_until
from tests.support.cli.outputs import invoke
from tests.support.kubernetes.apiserver import controller_manager
from tests.support.kubernetes.cluster import KubernetesCluster, run_kubernetes
from tests.support.kubernetes.incidents import ACCIDENTS, TENANTS, Application, IncidentRecipe, create_crd
from tests.support.kubernetes.services import create_service, iter_rival_specs, list_available_values
from tests.support.kubernetes.workloads import WIDGETS, Manifest

#: tests/unit/keys has the rules, and test_real_kubernetes.py has a real API server.
pytestmark = [pytest.mark.component, pytest.mark.timeout(1200), pytest.mark.extended]

SEEDS = range(1, 4)
OBSERVATION_SECONDS = 60
#: Kubernetes writes these for Services and CRDs; they need not be the same objects after an undo.
DERIVED_KINDS = ("Endpoints", "IPAddress", "RangeAllocation", "APIService")

Objects = dict[bytes, Manifest]


@pytest.fixture
def cluster(tmp_path: Path, etcd_release_dir: Path) -> Iterator[KubernetesCluster]:
    with run_kubernetes(tmp_path, etcd_release_dir) as kubernetes:
        for crd in (WIDGETS, TENANTS):
            create_crd(kubernetes.api, crd)
        yield kubernetes


def read_objects(cluster: KubernetesCluster) -> Objects:
    """All objects by key, without those that are renewed all the time, or expire."""
    with cluster.etcd.client() as client:
        items = [item for item in client.get_prefix(b"/registry/") if not item.lease and b"/leases/" not in item.key]
    return {item.key: decode_kubernetes_object(item.value, item.mod_revision) or {} for item in items}


def wait_until_quiet(cluster: KubernetesCluster) -> Objects:
    """Return all objects once controllers have changed none for three seconds."""
    previous, current = None, read_objects(cluster)
    while current != previous:
        time.sleep(3)
        previous, current = current, read_objects(cluster)
    return current


def list_volume_phases(cluster: KubernetesCluster) -> set[str]:
    return set(cluster.api.kubectl("get", "pv,pvc", "-A", "-ojsonpath={.items[*].status.phase}").split())


def is_same_object(old: Manifest, current: Manifest | None) -> bool:
    metadata = current["metadata"] if current else {}
    return metadata.get("uid") == old["metadata"].get("uid") and "deletionTimestamp" not in metadata


def is_irreplaceable(item: Manifest) -> bool:
    has_controller = any(owner.get("controller") for owner in item["metadata"].get("ownerReferences", ()))
    return item["kind"] == "PersistentVolumeClaim" or not (has_controller or item["kind"] in DERIVED_KINDS)


def choose_options(cluster: KubernetesCluster, incident: IncidentRecipe, first: int, rng: random.Random) -> list[str]:
    """One of the ways to undo the changes from a revision on."""
    way = rng.choice(["suggestion", "suggestion", "undo", "from"])
    if way == "undo":
        return ["--undo", f"{first}..{cluster.read_revision()}"]
    if way == "from":
        return ["--from", f"revision {first - 1}", *incident.options]
    output = invoke(["history", str(cluster.etcd.file), *incident.selectors]).output
    print(output)
    return shlex.split(output.partition("etcd-flows restore-keys ")[2].splitlines()[0])[1:]


def take_value_until_refused(
    cluster: KubernetesCluster, service: Manifest, words: list[str], rng: random.Random
) -> None:
    """Give a freed value to another Service, before or after the plan; the refusal has to name both."""
    available_values = list_available_values(cluster.api, service)
    if not available_values:
        return
    value = rng.choice(available_values)
    digest = cluster.plan(*words) if rng.random() < 0.5 else ""
    create_service(cluster.api, "default", "rival", **dict(iter_rival_specs(service))[value])
    exit_code, report = cluster.apply(digest) if digest else cluster.restore_keys(*words)
    assert exit_code == 3, str(report)
    assert f"{value} of Service {service['metadata']['namespace']}/public" in str(report["errors"])
    assert "default/rival" in str(report["errors"])
    cluster.api.kubectl("delete", "service", "rival")


def cause_and_undo(cluster: KubernetesCluster, application: Application, accident: str) -> Objects:
    """Return the objects that have to exist from now on: those that were restored, and those that were lost."""
    before, first = wait_until_quiet(cluster), cluster.read_revision() + 1
    incident = ACCIDENTS[accident](application)
    after = wait_until_quiet(cluster)
    words = choose_options(cluster, incident, first, application.rng)
    print(f"{application.name}: restore-keys {shlex.join(words)}")
    if application.rng.random() < 0.5:
        service = before[f"/registry/services/specs/{application.name}/public".encode()]
        take_value_until_refused(cluster, service, words, application.rng)

    digest = cluster.plan(*words)
    exit_code, report = cluster.apply(digest)
    assert exit_code == 0, str(report.get("keys_left", report))
    plan = load_key_plan(key_plans_dir(load_cluster(str(cluster.etcd.file)).cluster.pki), digest)
    written_keys = {write.key for write in plan.iter_writes() if write.sha256}
    assert written_keys
    for service in (item for key, item in before.items() if key in written_keys and item["kind"] == "Service"):
        assert list_available_values(cluster.api, service) == []
    lost_keys = {key for key, item in before.items() if not is_same_object(item, after.get(key))}
    return {
        key: item
        for key, item in before.items()
        if key in written_keys or (key in lost_keys and is_irreplaceable(item))
    }


@pytest.mark.parametrize("seed", SEEDS)
def test_what_an_undo_has_restored_stays_and_causes_no_conflict(
    cluster: KubernetesCluster, seed: int, subtests: pytest.Subtests
) -> None:
    applications = {
        accident: Application(cluster.api, f"{accident}-{seed}", random.Random(f"{accident}-{seed}"))
        for accident in random.Random(seed).sample(sorted(ACCIDENTS), len(ACCIDENTS))
    }
    for application in applications.values():
        application.create()
    with controller_manager(cluster.api):  # started now, since its garbage collector notices new CRDs only after 30 s
        wait_until("all volumes are bound", lambda: list_volume_phases(cluster) == {"Bound"}, 120)
        expected: Objects = {}
        for accident, application in applications.items():
            with subtests.test(accident):
                expected |= cause_and_undo(cluster, application, accident)
        time.sleep(OBSERVATION_SECONDS)
        current = read_objects(cluster)

    assert [key for key, item in expected.items() if not is_same_object(item, current.get(key))] == []
    assert list_volume_phases(cluster) == {"Bound"}
    assert cluster.find_allocator_complaints() == []
