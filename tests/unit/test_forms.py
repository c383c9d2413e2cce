"""The forms in Prefect's UI, of the flows as they are."""

from typing import Any

import pytest
from jsonschema import Draft202012Validator

from deployments.server.register import import_prefect_flow
from deployments.server.specs import ClusterEntry, DeploymentSpec, Placement, build_parameter_schema
from flows.declarations import FLOWS

ENTRY = ClusterEntry(["etcd-01", "etcd-02"], ["local", "offsite"])


def form_of(entrypoint: str, **other_clusters: ClusterEntry) -> dict[str, Any]:
    flow = next(declaration.flow for declaration in FLOWS if declaration.flow.entrypoint == entrypoint)
    deployment = DeploymentSpec(flow, Placement("pool"), {"prod-a": ENTRY, **other_clusters})
    return build_parameter_schema(import_prefect_flow(entrypoint).parameters.model_dump(exclude_unset=True), deployment)


@pytest.mark.parametrize("entrypoint", [declaration.flow.entrypoint for declaration in FLOWS])
def test_each_form_accepts_its_defaults_and_rejects_unknown_fields(entrypoint: str) -> None:
    form = form_of(entrypoint)
    Draft202012Validator.check_schema(form)
    check = Draft202012Validator(form)
    examples = {"member": "etcd-01", "stage": "trust"}
    required_values = {name: examples[name] for name in form.get("required", ()) if name in examples}
    assert check.is_valid({"cluster": "prod-a", **required_values})
    assert not check.is_valid({"cluster": "prod-b", **required_values}), "that is another deployment's"
    assert not check.is_valid({"cluster": "prod-a", "reson": "misspelt", **required_values}), (
        "reported before the run starts"
    )
    defaults = {name: field["default"] for name, field in form["properties"].items() if "default" in field}
    assert check.is_valid({**required_values, **defaults}), "as the form sends them"
    for name, field in form["properties"].items():
        assert field.get("description"), name
        assert "`" not in field["description"]
        assert "_" not in field["title"]
        assert "anyOf" not in field, f"{name}: the UI would ask whether it is None"
    assert sorted(field["position"] for field in form["properties"].values()) == list(range(len(form["properties"])))


def test_a_form_offers_only_the_members_of_its_cluster() -> None:
    check = Draft202012Validator(form_of("flows.replace_member.replace_member"))
    assert check.is_valid({"cluster": "prod-a", "member": "etcd-02"})
    assert not check.is_valid({"cluster": "prod-a", "member": "etcd-2"})


def test_a_shared_form_offers_all_clusters_and_their_members_and_preselects_none() -> None:
    form = form_of("flows.replace_member.replace_member", other=ClusterEntry(["etcd-01", "node"], []))
    assert form["properties"]["cluster"]["enum"] == ["other", "prod-a"]
    assert "default" not in form["properties"]["cluster"]
    assert form["properties"]["member"]["enum"] == ["etcd-01", "node", "etcd-02"]
    assert not Draft202012Validator(form).is_valid({"member": "node"})


@pytest.mark.parametrize(
    ("entrypoint", "valid_values", "invalid_values"),
    [
        ("flows.disaster_restore.disaster_restore", {"accept": ["old-members-off"]}, {"accept": ["all"]}),
        ("flows.disaster_restore.disaster_restore", {"store": "offsite"}, {"store": "elsewhere"}),
        ("flows.disaster_restore.disaster_restore", {"store": ""}, {"store": None}),
        ("flows.restore_keys.restore_keys", {"accept": ["no-safety-snapshot"]}, {"accept": ["no-bump"]}),
        ("flows.bootstrap_cluster.bootstrap_cluster", {"accept": ["corrupt"]}, {"accept": ["has-quorum"]}),
        ("flows.bootstrap_cluster.bootstrap_cluster", {"accept": ["disk-speed"]}, {"accept": ["reachable"]}),
        ("flows.bootstrap_cluster.bootstrap_cluster", {"store": "that of another cluster"}, {"store": 1}),
    ],
)
def test_a_form_rejects_values_that_are_not_among_its_choices(
    entrypoint: str, valid_values: dict[str, Any], invalid_values: dict[str, Any]
) -> None:
    check = Draft202012Validator(form_of(entrypoint))
    assert check.is_valid({"cluster": "prod-a", **valid_values})
    assert not check.is_valid({"cluster": "prod-a", **invalid_values})


def test_the_restore_form_offers_plan_only_before_the_confirmation() -> None:
    restore = form_of("flows.disaster_restore.disaster_restore")["properties"]
    first = sorted(restore, key=lambda name: restore[name]["position"])[:6]
    assert first == ["cluster", "plan_only", "snapshot", "confirm", "reason", "requested_by"]
    assert restore["dead"]["default"] == []
    assert restore["from_data_dir"]["title"] == "From data dir"
