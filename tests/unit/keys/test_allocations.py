"""Which allocated values are conflicts, and what happens if one arises during a run."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tasks.data.cluster.keyspace import current_keyspace
from tasks.data.kubernetes.allocations import Bitmap, parse_allocations
from tasks.errors import Refused
from tasks.machines.etcd.rpc import ConditionalWrite
from tasks.operations.undo.apply import KeyWriteProgress, TransactionLimits, apply_key_plan
from tasks.operations.undo.compare import compare_keyspaces
from tasks.operations.undo.plan import KeyRestorePolicy, SavedKeyPlan
from tests.support.keys.plan_model import EVERYTHING, HEADER, InMemoryEtcd, as_snapshot, make_etcd, with_namespaces

Objects = dict[bytes, bytes]

OVERWRITE = KeyRestorePolicy("overwrite")
PORTS = b"/registry/ranges/servicenodeports"
NO_PORTS = {PORTS: Bitmap("30000-32767", 0).encode()}


def make_object(directory: str, kind: str, path: str, uid: str = "", **fields: Any) -> Objects:
    namespace, _, name = path.rpartition("/")
    metadata = {"namespace": namespace, "name": name, "uid": uid or path, **fields.pop("metadata", {})}
    document = {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}
    return {f"/registry/{directory}/{path}".encode(): json.dumps(document).encode()}


def make_service(path: str, port: int = 0, **spec: Any) -> Objects:
    return make_object("services/specs", "Service", path, spec={"ports": [{"nodePort": port}], **spec})


def make_claim(path: str, uid: str = "") -> Objects:
    fields = {"spec": {"volumeName": "disk"}, "status": {"phase": "Bound"}}
    return make_object("persistentvolumeclaims", "PersistentVolumeClaim", path, uid, **fields)


def make_volume(claim_path: str, uid: str = "") -> Objects:
    namespace, name = claim_path.split("/")
    reference = {"namespace": namespace, "name": name, "uid": uid or claim_path}
    return make_object("persistentvolumes", "PersistentVolume", "disk", spec={"claimRef": reference})


def make_service_cidr(name: str, cidr: str) -> Objects:
    return make_object("servicecidrs", "ServiceCIDR", name, spec={"cidrs": [cidr]})


WEB = make_service("shop/web", 30080, clusterIP="10.96.5.5")
(WEB_KEY,) = WEB
RIVAL = make_service("lab/api", 30080)


def create_plan(old: InMemoryEtcd, now: InMemoryEtcd, directory: Path, policy: KeyRestorePolicy) -> SavedKeyPlan:
    header, current = replace(HEADER, spans=EVERYTHING.ranges_to_read), current_keyspace(now.live())
    get = with_namespaces(now)
    return compare_keyspaces(as_snapshot(old), current, EVERYTHING, policy, header, directory, get=get).plan


CONFLICTS = {
    "port": (WEB, RIVAL, "node port 30080 of Service shop/web is allocated to Service lab/api"),
    "health-check": (WEB, make_service("lab/api", healthCheckNodePort=30080), "node port 30080 of Service shop/web"),
    "overwritten": (WEB, RIVAL | make_service("shop/web", 30081), "allocated to Service lab/api"),
    "second-ip": (
        make_service("shop/web", clusterIPs=["10.96.5.5", "fd00:0::5"]),
        make_service("lab/api", clusterIPs=["fd00::5"]),
        "cluster IP fd00::5 of Service shop/web is allocated to Service lab/api",
    ),
    "foreign-ip": (WEB, make_object("ipaddresses", "IPAddress", "10.96.5.5"), "allocated to IPAddress 10.96.5.5"),
    "port-range": (WEB, {PORTS: Bitmap("31000-32767", 0).encode()}, "30080 of Service shop/web is outside"),
    "ip-range": (WEB, make_service_cidr("kubernetes", "10.0.0.0/24"), "10.96.5.5 of Service shop/web is outside"),
    "claim": (
        make_claim("shop/data"),
        make_volume("lab/data"),
        "volume disk of PersistentVolumeClaim shop/data is allocated to PersistentVolumeClaim lab/data",
    ),
    "volume": (make_volume("shop/data"), make_volume("lab/data") | make_claim("lab/data"), "Claim lab/data"),
    "no-volume": (make_claim("shop/data"), {}, "volume disk of PersistentVolumeClaim shop/data would not exist"),
    "claim-of-that-name": (make_claim("shop/data"), make_volume("shop/data", "new"), "another PersistentVolumeClaim"),
}


@pytest.mark.parametrize(("old", "now", "expected"), CONFLICTS.values(), ids=CONFLICTS)
def test_a_value_that_is_not_available_is_refused(old: Objects, now: Objects, expected: str, tmp_path: Path) -> None:
    with pytest.raises(Refused, match=expected):
        create_plan(make_etcd(old), make_etcd(now), tmp_path, OVERWRITE)


NO_CONFLICTS = {
    "headless": (make_service("shop/db", clusterIP="None"), make_service("lab/db", clusterIP="None")),
    "swapped": (WEB | make_service("lab/api", 30081), make_service("shop/web", 30081) | RIVAL),
    "range-is-restored": (WEB | make_service_cidr("more", "10.96.0.0/16"), make_service_cidr("first", "10.0.0.0/24")),
    "kept-outside-range": (WEB, make_service("shop/web", 30080) | {PORTS: Bitmap("31000-32767", 0).encode()}),
    "other-cluster": (WEB, {key.replace(b"/registry/", b"/tenant/"): value for key, value in RIVAL.items()}),
    "own-volume": (make_claim("shop/data"), make_volume("shop/data")),
    "damaged": (WEB, make_service("lab/api", ports=7) | {PORTS: Bitmap("30000-32767", 0).encode()[:-9]}),
}


@pytest.mark.parametrize(("old", "now"), NO_CONFLICTS.values(), ids=NO_CONFLICTS)
def test_available_values_are_restored(old: Objects, now: Objects, tmp_path: Path) -> None:
    snapshot, cluster = make_etcd(old), make_etcd(now)
    plan = create_plan(snapshot, cluster, tmp_path, OVERWRITE)
    progress = apply_key_plan(plan, as_snapshot(snapshot), cluster.live(), TransactionLimits(operations=1), pause=0)
    assert progress.unwritten_reasons == []
    assert cluster.values.items() >= old.items()


def test_the_volume_of_a_bound_claim_is_never_deleted(tmp_path: Path) -> None:
    old, now = make_etcd(make_claim("shop/data")), make_etcd(make_claim("shop/data") | make_volume("shop/data"))
    with pytest.raises(Refused, match="volume disk of PersistentVolumeClaim shop/data would not exist"):
        create_plan(old, now, tmp_path, KeyRestorePolicy(delete_extra=True))
    policy = KeyRestorePolicy(delete_extra=True, accept=("leave-out-taken",))
    assert create_plan(old, now, tmp_path, policy).write_count == 0


def test_on_request_a_service_is_left_out_with_its_dependents(tmp_path: Path) -> None:
    owner = {"ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": "web", "uid": "shop/web"}]}
    settings = make_object("configmaps", "ConfigMap", "shop/settings")
    old = WEB | settings | make_object("secrets", "Secret", "shop/web-tls", metadata=owner)
    plan = create_plan(make_etcd(old), make_etcd(RIVAL), tmp_path, KeyRestorePolicy(accept=("leave-out-taken",)))
    assert [write.key for write in plan.iter_writes()] == [*settings]
    assert "NOT restored: node port 30080 of Service shop/web is allocated to Service lab/api" in plan.warnings


def test_on_request_a_crd_is_left_out_with_its_custom_resources(tmp_path: Path) -> None:
    def make_crd(plural: str) -> Objects:
        fields = {"spec": {"group": "example.com"}, "status": {"acceptedNames": {"plural": plural, "kind": "Widget"}}}
        directory = "apiextensions.k8s.io/customresourcedefinitions"
        return make_object(directory, "CustomResourceDefinition", f"{plural}.example.com", "", **fields)

    old, now = make_crd("widgets") | make_object("example.com/widgets", "Widget", "shop/main"), make_crd("things")
    plan = create_plan(make_etcd(old), make_etcd(now), tmp_path, KeyRestorePolicy(accept=("leave-out-taken",)))
    assert (plan.write_count, plan.counts["taken"][0]) == (0, 2)


def test_the_plan_says_that_encrypted_services_are_not_checked(tmp_path: Path) -> None:
    plan = create_plan(make_etcd({WEB_KEY: b"k8s:enc:aescbc:v1:key1:x"}), make_etcd({}), tmp_path, OVERWRITE)
    assert any(str(warning).startswith("not checked, because of encryption") for warning in plan.warnings)


class RacingEtcd(InMemoryEtcd):
    """Another client writes these objects just before the first transaction with a certain key."""

    def start_race(self, key: bytes, objects: Objects) -> None:
        self.objects_by_key = {key: objects}

    def write_if(self, writes: Sequence[ConditionalWrite]) -> bool:
        for write in writes:
            for key, value in self.objects_by_key.pop(write.key, {}).items():
                self.put(key, value)
        return super().write_if(writes)


def restore_web_in_race(key: bytes, objects: Objects, directory: Path) -> tuple[RacingEtcd, KeyWriteProgress]:
    snapshot, cluster = make_etcd(WEB), RacingEtcd(make_etcd(NO_PORTS).data, revision=10)
    plan = create_plan(snapshot, cluster, directory, OVERWRITE)
    cluster.start_race(key, objects)
    return cluster, apply_key_plan(plan, as_snapshot(snapshot), cluster.live(), TransactionLimits())


def test_a_port_that_is_allocated_at_the_same_time_stays_reserved(tmp_path: Path) -> None:
    cluster, _ = restore_web_in_race(PORTS, {PORTS: Bitmap("30000-32767", 1 << 5).encode()}, tmp_path)
    assert parse_allocations(cluster.data[PORTS]).bitmap == Bitmap("30000-32767", 1 << 5 | 1 << 80)


def test_a_service_is_not_written_if_its_port_is_taken_during_the_run(tmp_path: Path) -> None:
    cluster, progress = restore_web_in_race(PORTS, RIVAL | {PORTS: Bitmap("30000-32767", 1 << 80).encode()}, tmp_path)
    assert WEB_KEY not in cluster.values
    assert progress.unwritten_reasons == [(WEB_KEY, CONFLICTS["port"][2])]


def test_a_duplicate_that_could_not_be_prevented_is_reported(tmp_path: Path) -> None:
    _, progress = restore_web_in_race(WEB_KEY, RIVAL, tmp_path)
    assert progress.duplicates == 1
