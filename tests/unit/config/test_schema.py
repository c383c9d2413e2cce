"""The JSON schema of the cluster file agrees with the loader."""

from collections.abc import Iterator
from typing import Any

import jsonschema
import pytest
import yaml

from deployments.cli.commands.schema import build_cluster_file_schema
from tasks.base.config.cluster_file import ClusterFile
from tasks.base.config.encryption import AGE_RECIPIENT_PLACEHOLDER
from tasks.base.config.etcd import EtcdSettings
from tasks.base.config.hosts import ClientCertificate, ClientLogin
from tasks.base.config.monitoring import MonitoringSettings
from tasks.base.config.snapshots import SIGNING_KEY_PLACEHOLDER
from tasks.base.config.validation_errors import config_sections_by_path
from tests.support.config.cluster_files import EXAMPLES, MINIMAL, parse_cluster_text
from tools.reference import reference_rows

SCHEMA = build_cluster_file_schema()
VALIDATOR = jsonschema.Draft202012Validator(SCHEMA)


def properties() -> Iterator[tuple[str, str, dict[str, Any], bool]]:
    for group_name, group in (("", SCHEMA), *SCHEMA["$defs"].items()):
        for name, value in group["properties"].items():
            yield group_name, name, value, name in group.get("required", ())


def test_the_schema_is_valid_json_schema() -> None:
    jsonschema.Draft202012Validator.check_schema(SCHEMA)
    assert SCHEMA["$schema"].endswith("2020-12/schema")
    assert SCHEMA["title"]
    assert SCHEMA["$id"]


@pytest.mark.parametrize(("group", "name", "value", "required"), list(properties()))
def test_every_key_is_described(group: str, name: str, value: dict[str, Any], required: bool) -> None:
    assert len(value["description"]) > 20
    assert required != ("default" in value)
    assert value["examples"]
    validator = jsonschema.Draft202012Validator({**value, "$defs": SCHEMA["$defs"]})
    for example in value["examples"]:
        has_placeholder = any(key in str(example) for key in (AGE_RECIPIENT_PLACEHOLDER, SIGNING_KEY_PLACEHOLDER))
        assert has_placeholder or validator.is_valid(example)
    if not required:
        validator.validate(value["default"])


def _all_groups_are_closed() -> Iterator[bool]:
    for group in (SCHEMA, *SCHEMA["$defs"].values()):
        yield group["additionalProperties"] is False


def test_the_schema_forbids_unknown_keys() -> None:
    assert all(_all_groups_are_closed())


@pytest.mark.parametrize("name", ["example.yaml", "full.yaml"])
def test_the_examples_match_the_schema(name: str) -> None:
    VALIDATOR.validate(yaml.safe_load((EXAMPLES / name).read_text()))


def _sections_at(value: Any, path: list[str]) -> Iterator[dict[str, Any]]:
    """Return the values at a path of keys; for a list, those of all its entries."""
    if isinstance(value, list):
        for item in value:
            yield from _sections_at(item, path)
    elif isinstance(value, dict):
        if path:
            yield from _sections_at(value.get(path[0]), path[1:])
        else:
            yield value


def test_the_full_example_has_every_key() -> None:
    data = yaml.safe_load((EXAMPLES / "full.yaml").read_text())
    missing_keys = {(section, name) for section in config_sections_by_path().values() for name in section.model_fields}
    for section_path, section in config_sections_by_path().items():
        for section_data in _sections_at(data, section_path.split(".") if section_path else []):
            for entry in section_data.values() if section_path == "clients" else [section_data]:
                missing_keys -= {(section, name) for name in entry}
    instead_of_hosts = {(ClusterFile, "endpoints"), (ClusterFile, "client_certificate"), (ClusterFile, "client_login")}
    login = {(section, name) for section in (ClientCertificate, ClientLogin) for name in section.model_fields}
    for_existing_etcd = {(EtcdSettings, key) for key in ("existing", "client_scheme", "peer_scheme")}
    instead_of_top_level = {(MonitoringSettings, "receivers")}
    assert missing_keys == {*for_existing_etcd, *instead_of_hosts, *login, *instead_of_top_level}, (
        "each file has one or the other"
    )


@pytest.mark.parametrize(
    "rest",
    [
        "sssh: {}",
        "ssh: {prot: 22}",
        "ssh: {port: twenty-two}",
        "ssh: {port: 70000}",
        "ssh: {sudo: maybe}",
        "ssh: {password: hunter2hunter2}",
        "etcd: {extra: [a]}",
        "hosts: []",
    ],
)
def test_the_schema_refuses_what_the_loader_refuses(rest: str) -> None:
    data = {**yaml.safe_load(MINIMAL), **yaml.safe_load(rest)}
    assert not VALIDATOR.is_valid(data)


def test_the_schema_accepts_values_from_the_environment() -> None:
    text = MINIMAL + 'ssh: {port: "${PORT:-22}", agent: "${AGENT:-true}", sudo: "${SUDO:-auto}"}\n'
    parse_cluster_text(text)
    VALIDATOR.validate(yaml.safe_load(text))


def test_the_reference_lists_every_key_once() -> None:
    rows = list(reference_rows(SCHEMA))
    keys = [row[0].strip("`") for row in rows]
    assert len(keys) == len(set(keys))
    names = {key.rpartition(".")[2].rstrip("[]{}") for key in keys}
    assert names == {name for _, name, _, _ in properties()}
    assert {"ssh.jump.address", "etcd.release.source", "etcd.auto_compaction.mode", "hosts[].peer_address"} <= set(keys)
    assert all("|" not in cell.replace("\\|", "") for row in rows for cell in row)
