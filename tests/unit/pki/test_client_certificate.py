"""Certificates for applications, from the command line."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tasks.base.config.load import load_cluster
from tasks.data.clients.issued_certificates import read_issued_certificates
from tasks.machines.pki.authority import create_ca
from tasks.machines.pki.client import ensure_client_certificate
from tasks.operations.monitoring.flow_metrics import application_cert_metrics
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


def test_only_a_renewal_in_its_directory_or_a_dismissal_ends_the_record_of_a_certificate(cluster_file: Path) -> None:
    create_ca(make_pki(cluster_file.parent / "state"), "prod-a", datetime.now(UTC))
    cluster, other_directory = load_cluster(cluster_file).cluster, str(cluster_file.parent / "other")
    for words, days_in_use in (
        (("--days", "10"), [10]),
        (("--days", "40", "--dir", other_directory), [10, 40]),
        (("--days", "20"), [20, 40]),
        (("--dismiss",), [40]),
        (("--dismiss",), []),
        (("--dismiss",), []),
    ):
        assert issue(cluster_file, "app", *words).exit_code == 0
        certificates = read_issued_certificates(cluster)
        assert [record.days for record in certificates.in_use] == days_in_use
        samples = application_cert_metrics(cluster, certificates).samples
        assert [sample.value for sample in samples] == [record.not_after for record in certificates.in_use[:1]]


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


def read_all(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


@pytest.fixture
def keys(cluster_file: Path) -> Path:
    """A directory with the files of the application `app`."""
    create_ca(make_pki(cluster_file.parent / "state"), "prod-a", datetime.now(UTC))
    assert issue(cluster_file, "app").exit_code == 0
    return cluster_file.parent / "keys"


@pytest.mark.parametrize("target", ["etcdctl", "patroni"])
def test_a_certificate_is_renewed_in_place(cluster_file: Path, keys: Path, target: str) -> None:
    for _ in range(2):
        before = read_all(keys)
        assert issue(cluster_file, "app", "--for", target).exit_code == 0
        after = read_all(keys)
        assert {name for name in after if after[name] != before.get(name)} == {"app.crt", "app.key"}


def test_a_certificate_is_renewed_in_place_after_the_ca_was_replaced(cluster_file: Path, keys: Path) -> None:
    state = cluster_file.parent / "state"
    (state / "ca.crt").rename(state / "ca-former.crt")
    (state / "ca.key").unlink()
    authority = create_ca(make_pki(state), "prod-a", datetime.now(UTC))
    assert issue(cluster_file, "app").exit_code == 0
    assert (keys / "ca.crt").read_bytes() == authority.cert_pem


def test_a_renewal_resumes_after_a_kill_between_key_and_certificate(cluster_file: Path, keys: Path) -> None:
    previous = (keys / "app.crt").read_bytes()
    assert issue(cluster_file, "app").exit_code == 0
    (keys / "app.crt").rename(keys / ".app.crt.new")
    (keys / "app.crt").write_bytes(previous)
    assert issue(cluster_file, "app").exit_code == 0
    assert sorted(read_all(keys)) == ["app.crt", "app.key", "ca.crt"]


@pytest.mark.parametrize(
    ("name", "sources"),
    [
        ("ca.crt", ["namesake/ca.crt"]),
        ("ca.crt", ["keys/ca.crt", "other/ca.crt"]),
        ("ca.crt", ["keys/ca.crt", "state/ca.key"]),
        ("app.crt", ["keys/web.crt"]),
        ("app.crt", ["other/ca.crt"]),
        ("app.key", ["keys/web.key"]),
        ("app.key", ["age.key"]),
        ("app.key", ["keys/app.key", "keys/web.key"]),
    ],
)
def test_other_files_are_not_replaced(cluster_file: Path, keys: Path, name: str, sources: list[str]) -> None:
    top = cluster_file.parent
    create_ca(make_pki(top / "namesake"), "prod-a", datetime.now(UTC))
    create_ca(make_pki(top / "other"), "kube", datetime.now(UTC))
    (top / "age.key").write_text("AGE-SECRET-KEY-1\n")
    assert issue(cluster_file, "web").exit_code == 0
    (keys / name).write_bytes(b"".join((top / source).read_bytes() for source in sources))
    before = read_all(keys)
    result = issue(cluster_file, "app")
    assert (result.exit_code, read_all(keys)) == (2, before)
    assert str(keys / name) in result.output
    assert f"--dir {keys}/app-keys" in " ".join(result.output.split())


def test_the_state_directory_keeps_its_ca_and_its_client(cluster_file: Path, keys: Path) -> None:
    state = cluster_file.parent / "state"
    settings = make_pki(state)
    ensure_client_certificate(settings, create_ca(settings, "prod-a", datetime.now(UTC)), datetime.now(UTC))
    before = read_all(state)
    for name in ("ca", "client"):
        assert invoke(["client-certificate", str(cluster_file), name, "--dir", str(state)]).exit_code == 2
    assert read_all(state) == before
