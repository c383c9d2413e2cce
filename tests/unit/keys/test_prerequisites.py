"""A plan writes only objects that Kubernetes keeps and can serve; it adds, leaves out or refuses for that."""

import json
from pathlib import Path
from typing import Any

import pytest

from flows.declarations.backups import RestoreKeys
from tasks.data.cluster.keyspace import current_keyspace
from tasks.errors import InputError, Refused
from tasks.operations.undo.apply import TransactionLimits, apply_key_plan
from tasks.operations.undo.cascade import find_dependents
from tasks.operations.undo.compare import compare_keyspaces
from tasks.operations.undo.plan import KeyRestorePolicy
from tasks.operations.undo.selection import build_key_selection
from tests.support.keys.key_spaces import make_keyspace, protobuf_volume
from tests.support.keys.plan_model import EVERYTHING, HEADER, PLAIN, as_snapshot, make_etcd

State = dict[bytes, bytes]
NAMESPACE, SETTINGS, JOB = b"/registry/namespaces/s", b"/registry/configmaps/s/c", b"/registry/jobs/s/j"
CRD, GATEWAY = b"/registry/apiextensions.k8s.io/customresourcedefinitions/gateways.a.io", b"/registry/a.io/gateways/s/g"
POD, ROLE = b"/registry/pods/s/p", b"/registry/clusterroles/r"
OWNER = {"ownerReferences": [{"apiVersion": "a.io/v1", "kind": "Gateway", "name": "g", "uid": "g"}]}
MARKED = {"deletionTimestamp": "2026-01-01T00:00:00Z"}
FINISHED = {"conditions": [{"type": "Complete", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z"}]}


def encode(uid: str, metadata: dict[str, Any] | None = None, **fields: Any) -> bytes:
    return json.dumps(
        {"apiVersion": "a.io/v1", "kind": "Any", "metadata": {"uid": uid, **(metadata or {})}, **fields}
    ).encode()


def encode_crd(version: str = "v1", scope: str = "Namespaced", metadata: dict[str, Any] | None = None) -> bytes:
    names = {"plural": "gateways", "kind": "Gateway"}
    return encode(
        "d", metadata, spec={"group": "a.io", "scope": scope, "names": names, "versions": [{"name": version}]}
    )


EMPTY = {NAMESPACE: encode("n")}
OLD = {**EMPTY, CRD: encode_crd(), GATEWAY: encode("g"), SETTINGS: encode("c", OWNER)}


def list_writes(old: State, now: State, prefix: bytes, directory: Path, policy: KeyRestorePolicy = PLAIN) -> set[bytes]:
    selection = build_key_selection(prefixes=[prefix.decode()])
    plan = compare_keyspaces(
        make_keyspace(old), make_keyspace(now), selection, policy, HEADER, directory, get=now.get
    ).plan
    return {write.key for write in plan.iter_writes()}


@pytest.mark.parametrize(
    ("old", "now", "prefix", "expected"),
    [
        (OLD, EMPTY, SETTINGS, {SETTINGS, GATEWAY, CRD}),
        (OLD, {**EMPTY, CRD: OLD[CRD], GATEWAY: OLD[GATEWAY]}, SETTINGS, {SETTINGS}),
        ({**OLD, GATEWAY: encode("g", MARKED)}, EMPTY, b"/", {CRD}),
        ({**OLD, ROLE: encode("r", OWNER)}, EMPTY, ROLE, {ROLE}),
        ({**EMPTY, JOB: encode("j", spec={"ttlSecondsAfterFinished": 9}, status=FINISHED)}, EMPTY, JOB, set()),
        ({**EMPTY, POD: encode("p", spec={"nodeName": "gone"})}, EMPTY, POD, set()),
    ],
    ids=["owners-deleted", "owner-exists", "already-being-deleted", "never-collected", "expired", "node-deleted"],
)
def test_deleted_prerequisites_are_added_and_obsolete_objects_left_out(
    old: State, now: State, prefix: bytes, expected: set[bytes], tmp_path: Path
) -> None:
    assert list_writes(old, now, prefix, tmp_path) == expected


@pytest.mark.parametrize(
    ("old", "now", "reason"),
    [
        (OLD, {GATEWAY: encode("other")}, "created again with another UID"),
        (OLD, {GATEWAY: encode("g", MARKED)}, "still deleting /registry/a.io/gateways/s/g"),
        (OLD, {CRD: encode_crd(metadata=MARKED)}, "still deleting /registry/apiextensions"),
        (OLD, {CRD: encode_crd("v2")}, "no longer has the version v1"),
        (OLD, {CRD: encode_crd(scope="Cluster")}, "has another scope"),
        ({**OLD, CRD: encode_crd(metadata=MARKED)}, {}, "deletion had already started"),
    ],
    ids=["new-owner", "owner-terminating", "crd-terminating", "version", "scope", "state-too-late"],
)
def test_what_kubernetes_would_delete_or_could_not_read_is_refused(
    old: State, now: State, reason: str, tmp_path: Path
) -> None:
    with pytest.raises(Refused, match=reason):
        list_writes(old, EMPTY | now, SETTINGS, tmp_path)


def test_a_namespace_is_not_deleted_without_its_objects(tmp_path: Path) -> None:
    policy = KeyRestorePolicy(delete_extra=True)
    with pytest.raises(Refused, match="kubectl delete namespace s"):
        list_writes({}, OLD, NAMESPACE, tmp_path, policy)
    assert list_writes({}, OLD, b"/", tmp_path, policy) == set(OLD)


def test_everything_that_depends_on_a_definition_is_found() -> None:
    state = make_keyspace({**OLD, POD: encode("p")})
    assert find_dependents(state, [CRD], "/registry") == {GATEWAY, SETTINGS}


@pytest.mark.parametrize(
    "options",
    [
        {"apply": "0" * 12, "on_conflict": "overwrite"},
        {"apply": "0" * 12, "keys": ["/a"]},
        {"apply": "0" * 12, "accept": ["leave-out-taken"]},
        {"undo": "5", "delete_extra": True},
    ],
    ids=["rule-with-apply", "key-with-apply", "override-with-apply", "delete-extra-with-undo"],
)
def test_an_option_that_would_have_no_effect_is_an_error(options: dict[str, Any]) -> None:
    with pytest.raises(InputError, match="can't be combined"):
        RestoreKeys(**options)


def test_an_owner_is_not_deleted_if_that_would_delete_a_disk(tmp_path: Path) -> None:
    claim = {b"/registry/persistentvolumeclaims/s/data": encode("u", OWNER, spec={"volumeName": "pv"})}
    now = {**OLD, **claim, b"/registry/persistentvolumes/pv": protobuf_volume("pv", "s/data", "u")}
    with pytest.raises(Refused, match="kubectl patch pv pv "):
        list_writes({}, now, GATEWAY, tmp_path, KeyRestorePolicy(delete_extra=True))


def test_dependents_are_not_written_if_their_owner_was_created_again_after_the_plan(tmp_path: Path) -> None:
    old, now = as_snapshot(make_etcd(OLD)), make_etcd(EMPTY)
    current = current_keyspace(now.live())
    plan = compare_keyspaces(old, current, EVERYTHING, PLAIN, HEADER, tmp_path, get=now.values.get).plan
    now.put(GATEWAY, encode("other"))
    assert apply_key_plan(plan, old, now.live(), TransactionLimits(), pause=0.0).unwritten == {GATEWAY, SETTINGS}
