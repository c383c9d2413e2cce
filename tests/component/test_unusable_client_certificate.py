"""What the command line says if etcd does not accept the client certificate, and there is no SSH."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.support.cli.subprocess_runner import run_cli
from tests.support.etcd import pki
from tests.support.existing_clusters.secured_etcd import SecuredEtcd, run_secured_etcd

pytestmark = pytest.mark.component


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredEtcd]:
    with run_secured_etcd(tmp_path_factory.mktemp("etcd"), DEFAULT_ETCD_VERSION, "mutual TLS") as member:
        yield member


def run_with_certificate(etcd: SecuredEtcd, home: Path, ca: Path, cert: Path, command: str, *words: str) -> str:
    """Run a command that has to fail, and return its output."""
    (home / "prod-a.yaml").write_text(
        f"name: prod-a\nendpoints: [{etcd.variables['ETCDCTL_ENDPOINTS']}]\n"
        f"client_certificate: {{ca: {ca}, cert: {cert}, key: {cert.with_suffix('.key')}}}\n"
        f"snapshots: {{stores: [{{name: local, directory: {home}}}]}}\n"
    )
    result = run_cli(command, "prod-a.yaml", *words, cwd=home, HOME=str(home), XDG_STATE_HOME=str(home))
    assert result.returncode == 1, result.stdout + result.stderr
    return result.stdout + result.stderr


@pytest.mark.parametrize(
    "command", ["history --prefix /", "snapshot-backup", "check-cluster", "status", "doctor", "etcdctl -- get key"]
)
def test_an_expired_certificate_is_named_once_with_its_date(etcd: SecuredEtcd, tmp_path: Path, command: str) -> None:
    folder = etcd.root / "pki"
    expiry = pki.write_expired_client_certificate(folder, "old")
    output = run_with_certificate(etcd, tmp_path, folder / "ca.crt", folder / "old.crt", *command.split())
    assert output.count(f"{folder}/old.crt expired on {expiry:%Y-%m-%d %H:%M} UTC") == 1, output
    assert ("check-cluster prod-a.yaml" if command == "status" else "replace it and its key") in output
    assert "firewall" not in output


def test_grpc_prints_nothing_about_a_failed_handshake(etcd: SecuredEtcd, tmp_path: Path) -> None:
    other = pki.write_certificates(tmp_path / "other", "client")
    output = run_with_certificate(etcd, tmp_path, other / "ca.crt", other / "client.crt", "snapshot-backup")
    assert "no member of prod-a can be read" in output
    assert not re.search(r"\.cc:\d+\]|absl::", output), output
