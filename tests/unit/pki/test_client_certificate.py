"""Certificates for applications, from the command line."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tasks.pki.authority import create_ca
from tests.support.cli.outputs import invoke
from tests.support.pki.factory import make_pki


@pytest.fixture
def cluster_file(tmp_path: Path) -> Path:
    file = tmp_path / "prod-a.yaml"
    file.write_text(
        "name: prod-a\npki: {state_dir: ./state}\nhosts:\n"
        "  - {name: etcd-01, address: 10.0.0.11}\n  - {name: etcd-02, address: 10.0.0.12}\n"
    )
    return file


def issue(cluster_file: Path, name: str, *words: str) -> Any:
    argv = ["client-certificate", str(cluster_file), name, "--dir", str(cluster_file.parent / "keys"), *words]
    return invoke(argv)


@pytest.mark.parametrize(
    ("target", "common_name", "setting"),
    [
        ("kubernetes", ["app"], "--etcd-servers=https://10.0.0.11:2379,https://10.0.0.12:2379"),
        ("patroni", [], "hosts: 10.0.0.11:2379,10.0.0.12:2379"),
        ("etcdctl", ["app"], "ETCDCTL_CERT="),
        ("python", ["app"], "etcd3.client("),
    ],
)
def test_a_certificate_is_issued_and_the_clients_settings_are_printed(
    cluster_file: Path, target: str, common_name: list[str], setting: str
) -> None:
    create_ca(make_pki(cluster_file.parent / "state"), "prod-a", datetime.now(UTC))
    result = issue(cluster_file, "app", "--for", target, "--days", "30")
    assert result.exit_code == 0, result.output
    assert setting in result.output
    keys = cluster_file.parent / "keys"
    cert = x509.load_pem_x509_certificate((keys / "app.crt").read_bytes())
    cert.verify_directly_issued_by(x509.load_pem_x509_certificate((keys / "ca.crt").read_bytes()))
    assert [attribute.value for attribute in cert.subject.get_attributes_for_oid(NameOID.COMMON_NAME)] == common_name
    usage = cert.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usage) == [ExtendedKeyUsageOID.CLIENT_AUTH]
    assert (cert.not_valid_after_utc - datetime.now(UTC)).days in (29, 30)
    assert (keys / "app.key").stat().st_mode & 0o777 == 0o600


def test_the_key_of_root_gives_access_despite_authentication(cluster_file: Path) -> None:
    create_ca(make_pki(cluster_file.parent / "state"), "prod-a", datetime.now(UTC))
    assert "all data in the cluster, unless etcd's authentication is enabled." in issue(cluster_file, "app").output
    assert "all data in the cluster." in issue(cluster_file, "root").output


def test_refused_without_the_ca_and_with_a_name_that_is_a_path(cluster_file: Path) -> None:
    for name, words in (("app", "there is no CA"), ("../app", "can't be the name of a client")):
        result = issue(cluster_file, name)
        assert result.exit_code == 2
        assert words in result.output
    assert not (cluster_file.parent / "keys").exists()
