"""Resources are named as with kubectl, and an unknown name is refused."""

import json

import pytest

from tasks.errors import InputError
from tasks.operations.undo.resource_names import resolve_resources
from tests.support.keys.key_spaces import make_keyspace


def make_definition(plural: str, group: str, kind: str, short_name: str) -> dict[bytes, bytes]:
    spec = {"group": group, "names": {"plural": plural, "kind": kind, "shortNames": [short_name]}}
    document = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {},
        "spec": spec,
    }
    key = f"/registry/apiextensions.k8s.io/customresourcedefinitions/{plural}.{group}"
    return {key.encode(): json.dumps(document).encode()}


STATE = make_keyspace(
    make_definition("certificates", "cert-manager.io", "Certificate", "cert")
    | make_definition("certificates", "acme.io", "Certificate", "acme")
    | make_definition("networkpolicies", "calico.org", "NetworkPolicy", "cnp")
    | {b"/registry/newtypes/a": b""}
)


@pytest.mark.parametrize(
    ("word", "resources"),
    [
        ("configmap,Secret,pdb", "configmaps secrets poddisruptionbudgets"),
        ("deployment.v1.apps", "deployments"),
        ("networkpolicy,networkpolicy.calico.org", "networkpolicies networkpolicies.calico.org"),
        ("customresourcedefinition", "customresourcedefinitions.apiextensions.k8s.io"),
        ("cert,certificate.acme.io", "certificates.cert-manager.io certificates.acme.io"),
        ("newtypes", "newtypes"),
    ],
)
def test_each_name_that_kubectl_knows_selects_its_resource(word: str, resources: str) -> None:
    assert resolve_resources([word], [make_keyspace({}), STATE], "/registry") == tuple(resources.split())


@pytest.mark.parametrize(
    ("word", "reason"),
    [("configmapz", "neither"), ("deployments.batch", "neither"), ("cm,", "neither"), ("certificate", "several")],
)
def test_an_unknown_or_ambiguous_name_is_refused(word: str, reason: str) -> None:
    with pytest.raises(InputError, match=reason):
        resolve_resources([word], [STATE], "/registry")
