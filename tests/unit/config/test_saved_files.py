"""A file with a byte order mark or with tabs is read like a clean one, or the error names the cause."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from deployments.service import switch
from tasks.base.config.secrets import SecretRef, resolve_secret
from tasks.base.config.yaml_reader import YamlLoader
from tasks.data.kubernetes.encryption import parse_encryption_config
from tasks.errors import EtcdFlowsError, InputError
from tasks.machines.hosts.control_plane_files import parse_kubernetes_yaml
from tasks.machines.hosts.static_pods import parse_static_pod
from tasks.machines.pki.authority import parse_ca
from tasks.machines.ssh.connection import read_ssh_private_key
from tasks.operations.monitoring.files import read_rule_file

Save = Callable[..., Path]


@pytest.fixture
def save(tmp_path: Path) -> Save:
    def save_text(text: str, encoding: str = "utf-8-sig") -> Path:
        path = tmp_path / "file"
        path.touch(0o600)
        path.write_text(text, encoding)
        return path

    return save_text


def test_a_byte_order_mark_is_no_part_of_a_secret(save: Save) -> None:
    assert resolve_secret(SecretRef("file", str(save("pw\r\n")))).reveal() == "pw"


def test_the_service_has_its_first_variable(save: Save, monkeypatch: pytest.MonkeyPatch) -> None:
    path = save("AK=a\r\nSK=b\r\n")
    monkeypatch.setattr(switch, "SECRETS_FILE", path)
    monkeypatch.setattr(switch, "WORKER_FILE", path.with_name("absent"))
    assert switch.read_service_environment().items() >= {("AK", "a"), ("SK", "b")}
    save("AK=a\r\n", "utf-16")
    with pytest.raises(InputError, match="is not UTF-8"):
        switch.read_service_environment()


@pytest.mark.parametrize(
    "read", [lambda path: read_ssh_private_key(path, None, "a"), lambda path: parse_ca(path.read_bytes(), "ca.crt")]
)
def test_a_mark_that_other_programs_reject_is_named(save: Save, read: Callable[[Path], object]) -> None:
    pem = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    with pytest.raises(EtcdFlowsError, match="starts with a byte order mark"):
        read(save(pem.decode()))


@pytest.mark.parametrize(
    "text",
    [
        "a: b\t# comment\nc: 'd' \t \t# comment\n",
        "a:\tb\t\r\nc:\t# comment\r\n  - d\t",
        "\t# comment\na:\n  b: c\n\t# comment\n\t\n  d: e\n",
        "a: {b: c,\td: [e\t]}\t# comment\n",
        '{\n\t"a": [\n\t\t"b"\n\t]\n}',
        "a: |-\t# comment\n  b\nc: >\t\n  d\n",
    ],
)
def test_a_tab_between_tokens_is_white_space(text: str) -> None:
    assert yaml.load(text, YamlLoader) == yaml.safe_load(text.replace("\t", " "))  # noqa: S506 - a SafeLoader


def test_a_tab_in_a_value_stays() -> None:
    text = "a: |\t# comment\n  b\t# c\nd: 'e\t# f'\n"
    assert yaml.load(text, YamlLoader) == {"a": "b\t# c\n", "d": "e\t# f"}  # noqa: S506 - a SafeLoader


def test_the_files_of_other_programs_may_have_tabs(save: Save) -> None:
    pod = {"metadata": {"name": "etcd"}, "spec": {"containers": [{"image": "etcd:3.6.4-0"}]}}
    assert parse_static_pod("/etcd.json", json.dumps(pod, indent="\t").encode())
    assert parse_kubernetes_yaml(b"kind: Pod\t# comment\n") == {"kind": "Pod"}
    assert parse_encryption_config(b"resources: []\t# comment\n", "/encryption.yaml")
    assert read_rule_file(save("groups: []\t# comment\n")) == "groups: []\t# comment\n"
