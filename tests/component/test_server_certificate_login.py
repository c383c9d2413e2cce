"""A member's server certificate as ``client_certificate``: its name never gets the role root, and backups go on."""

from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tests.support.etcd.loopback import NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.existing_clusters.secured_etcd import run_secured_etcd

pytestmark = [pytest.mark.component, pytest.mark.timeout(300)]


def format_login(directory: Path | str, name: str) -> str:
    files = f"ca: {directory}/ca.crt, cert: {directory}/{name}.crt, key: {directory}/{name}.key"
    return f"client_certificate: {{{files}}}\n"


def list_remedies(report: dict[str, Any]) -> list[str]:
    findings = report["findings"]
    return [item["remedy"] for item in findings if item["check"] == "users" and item["level"] == "warning"]


def test_clients_are_applied_with_the_operators_certificate(etcd_release_dir: Path) -> None:
    with run_loopback_cluster(etcd_release_dir, DEFAULT_ETCD_VERSION, {}) as members:
        login = format_login(members.cluster.hosts[0].paths.pki_dir, "server")
        members.file.write_text(f"{members.file.read_text()}{login}clients: {{}}\n")
        state_dir = members.cluster.pki.state_dir
        hidden = {state_dir / name: members.root / name for name in ("ca.key", "client.crt")}
        for path, elsewhere in hidden.items():
            path.rename(elsewhere)
        (error,) = members.run("bootstrap-cluster", "--confirm", "demo", code=3)["errors"]
        assert "remove client_certificate" in error["remedy"]

        for path, elsewhere in hidden.items():
            elsewhere.rename(path)
        members.run("bootstrap-cluster", "--confirm", "demo")
        assert NAMES[0] not in members.etcdctl(NAMES[0], "user list").split()
        members.run("snapshot-backup")
        (remedy,) = list_remedies(members.check_members())
        assert "remove client_certificate" in remedy


def test_another_tools_cluster_is_advised_to_use_a_password(tmp_path: Path, etcd_release_dir: Path) -> None:
    with run_secured_etcd(tmp_path, DEFAULT_ETCD_VERSION, "mutual TLS") as etcd:
        etcd.enable_authentication("pw")
        members = LoopbackCluster(tmp_path, {"ETCD_FLOWS_RELEASES": str(etcd_release_dir)})
        (tmp_path / "backups").mkdir()
        stores = f"snapshots: {{stores: [{{name: a, directory: {tmp_path}/backups}}]}}\n"
        start = f"name: demo\nendpoints: ['{etcd.variables['ETCDCTL_ENDPOINTS']}']\n{stores}"
        for name, is_server in (("server", True), ("client", False)):
            members.file.write_text(start + format_login(tmp_path / "pki", name))
            errors = str(members.run("snapshot-backup", code=1)["errors"])
            assert ("client_login" in errors, "give the role root" in errors) == (True, not is_server)

            etcd.etcdctl("user", "add", name, "--no-password")
            etcd.etcdctl("user", "grant-role", name, "root")
            members.run("snapshot-backup")
            remedies = list_remedies(members.run("check-cluster", code=1))  # these certificates expire tomorrow
            assert ["client_login" in remedy for remedy in remedies] == [True] * is_server
