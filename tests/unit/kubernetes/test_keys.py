"""Parsing the keys and values of Kubernetes; unknown ones are never mistaken for objects."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.data.cluster.keyspace import prefix_key_range, single_key_range
from tasks.data.kubernetes.keys import (
    KubernetesMetadata,
    KubernetesObjectName,
    OwnerReference,
    parse_kubernetes_key,
    parse_kubernetes_metadata,
    resource_key_prefixes,
)
from tasks.errors import InputError
from tasks.operations.undo.selection import build_key_selection
from tests.support.keys.key_spaces import json_object, protobuf_object

KEYS = {
    b"/registry/pods/shop/web-1": KubernetesObjectName("pods", "shop", "web-1"),
    b"/registry/namespaces/shop": KubernetesObjectName("namespaces", "", "shop"),
    b"/registry/minions/node-1": KubernetesObjectName("nodes", "", "node-1"),
    b"/registry/services/specs/shop/web": KubernetesObjectName("services", "shop", "web"),
    b"/registry/services/endpoints/shop/web": KubernetesObjectName("endpoints", "shop", "web"),
    b"/registry/ingress/shop/web": KubernetesObjectName("ingresses", "shop", "web"),
    b"/registry/example.com/widgets/shop/w1": KubernetesObjectName("widgets.example.com", "shop", "w1"),
    b"/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com": KubernetesObjectName(
        "customresourcedefinitions.apiextensions.k8s.io", "", "widgets.example.com"
    ),
    b"/registry/clusterroles/system:node": KubernetesObjectName("clusterroles", "", "system:node"),
    b"/registry/masterleases/10.0.0.1": KubernetesObjectName("masterleases", "", "10.0.0.1"),
}


@pytest.mark.parametrize(("key", "expected"), KEYS.items(), ids=lambda value: getattr(value, "resource", None))
def test_keys_are_named_as_in_kubectl(key: bytes, expected: KubernetesObjectName) -> None:
    assert parse_kubernetes_key(key) == expected
    assert parse_kubernetes_key(key.replace(b"/registry", b"/kubernetes.io"), "/kubernetes.io/") == expected
    selection = build_key_selection(
        resources=[expected.resource],
        namespaces=[expected.namespace] if expected.namespace else [],
        names=[expected.name],
    )
    assert key in selection
    assert [other_key for other_key in KEYS if other_key in selection] == [key]


@pytest.mark.parametrize(
    "key", [b"compact_rev_key", b"/registry", b"/registry/", b"/registry/pods/", b"/other/pods/a/b"]
)
def test_other_keys_are_not_kubernetes_objects(key: bytes) -> None:
    assert parse_kubernetes_key(key) is None


@given(st.binary(max_size=40))
def test_any_key_is_parsed_without_an_error(tail: bytes) -> None:
    parse_kubernetes_key(tail)
    parse_kubernetes_key(b"/registry/" + tail)


def test_resources_map_to_their_key_prefixes() -> None:
    assert resource_key_prefixes("po") == (b"/registry/pods/",)
    assert resource_key_prefixes("deployments.apps") == (b"/registry/deployments/",)
    assert resource_key_prefixes("leases.coordination.k8s.io") == (
        b"/registry/leases/",
        b"/registry/coordination.k8s.io/leases/",
    )
    assert resource_key_prefixes("newtypes.newgroup.k8s.io")[0] == b"/registry/newtypes/", "a later version may have it"
    assert resource_key_prefixes("widgets.example.com") == (b"/registry/example.com/widgets/",)
    assert b"/registry/apiextensions.k8s.io/customresourcedefinitions/" in resource_key_prefixes("crd")


def test_selections_contain_exactly_the_chosen_keys() -> None:
    combined_selection = build_key_selection(resources=["pods", "cm"], namespaces=["a", "b"])
    assert combined_selection.spans == tuple(
        prefix_key_range(b"/registry/%s/%s/" % pair)
        for pair in ((b"configmaps", b"a"), (b"configmaps", b"b"), (b"pods", b"a"), (b"pods", b"b"))
    )
    everything_in = build_key_selection(namespaces=["shop"], keys=["/other"])
    assert everything_in.ranges_to_read == (single_key_range(b"/other"), prefix_key_range(b"/registry/"))
    selected_keys = [key for key in (*KEYS, b"/other", b"/registry/pods/shopping/x") if key in everything_in]
    assert selected_keys == [
        key for key, object_name in KEYS.items() if object_name.namespace == "shop" or key.endswith(b"namespaces/shop")
    ] + [b"/other"]
    assert build_key_selection(prefixes=[""]).spans == (prefix_key_range(b""),)
    assert build_key_selection(prefixes=["/a", "/a/b"]).spans == (prefix_key_range(b"/a"),)


@pytest.mark.parametrize(
    "words",
    [{}, {"names": ["x"]}, {"resources": ["pods"], "namespaces": ["a/b"]}, {"resources": [""]}],
    ids=["nothing", "name-alone", "slash", "empty"],
)
def test_invalid_selections_are_refused(words: dict[str, list[str]]) -> None:
    with pytest.raises(InputError):
        build_key_selection(**words)  # type: ignore[arg-type]


OWNER = ("ReplicaSet", "web-5d", "8d0f6f6e-0000-4000-8000-000000000001")


@pytest.mark.parametrize("make", [protobuf_object, json_object])
def test_owners_and_deletions_are_found(make: object) -> None:
    value = make("web-1", "11111111-0000-4000-8000-000000000001", OWNER)  # type: ignore[operator]
    assert parse_kubernetes_metadata(value) == KubernetesMetadata(
        "11111111-0000-4000-8000-000000000001", (OwnerReference(*OWNER, controller=True),)
    )
    assert parse_kubernetes_metadata(make("web-1", "u")).owners == ()  # type: ignore[operator]
    token = parse_kubernetes_metadata(make("ci-token", "u", account=("ci", "a")))  # type: ignore[operator]
    assert token.owners == (OwnerReference("ServiceAccount", "ci", "a", "v1"),)
    assert parse_kubernetes_metadata(make("web-1", "u", deleted=1_797_775_200)).terminating == 1_797_775_200  # type: ignore[operator]


def test_encrypted_values_report_their_encryption_key() -> None:
    assert parse_kubernetes_metadata(b"k8s:enc:aescbc:v1:key1:\x00\x01\x02").encrypted == "aescbc key1"
    assert parse_kubernetes_metadata(b"k8s:enc:kms:v2:vault:\x0a\x01").encrypted == "kms vault"
    assert parse_kubernetes_metadata(b"k8s:enc:secretbox:v1:\xff\xff").encrypted == "secretbox"
    assert parse_kubernetes_metadata(b"plain") == KubernetesMetadata()


@given(st.binary(max_size=60))
def test_any_value_is_parsed_without_an_error(tail: bytes) -> None:
    for head in (b"", b"k8s\0", b"{", b"k8s:enc:", b'{"metadata":'):
        parse_kubernetes_metadata(head + tail)
