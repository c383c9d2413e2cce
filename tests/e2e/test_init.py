"""``init`` on hosts behind a ProxyCommand, with a password for sudo, with k3s, or with an old etcd."""

import os
import pty
import subprocess

import pytest
import yaml

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import CLI, CliResult, ClusterCli
from tests.support.etcd.debian_etcd import require_etcd_34
from tests.support.existing_clusters import other_units
from tests.support.existing_clusters.external_cluster import set_up_operator

PASSWORD = "correct-horse-7351"


def prepare_operator(product: ClusterCli, host: LabHost) -> None:
    product.environ |= set_up_operator(product, [host])
    product.store_dir.mkdir()


def list_init_words(product: ClusterCli, destination: str) -> list[str]:
    return [*CLI, "init", "new", destination, "--backups", str(product.store_dir), "--no-encryption"]


def run_init(product: ClusterCli, destination: str, **environ: str) -> CliResult:
    return CliResult.from_process(product.start(*list_init_words(product, destination), **environ))


def type_password_into_init(product: ClusterCli, destination: str) -> str:
    """Run ``init`` on a terminal, and return all that it shows."""
    terminal, device = pty.openpty()
    command, screen = ["setsid", "--ctty", "--wait", *list_init_words(product, destination)], b""
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), device)
    with subprocess.Popen(command, cwd=product.directory, env=product.environment(), **streams):  # type: ignore[call-overload]
        os.close(device)
        with os.fdopen(terminal, "r+b", buffering=0) as stream, pytest.raises(OSError, match="Input/output"):  # noqa: PT012
            while True:  # until the program has ended
                screen += stream.read(4096)
                if screen.endswith(b": ") and b"Password for sudo" in screen.splitlines()[-1]:
                    stream.write(f"{PASSWORD}\n".encode())
    return screen.decode()


def test_a_cluster_is_built_behind_a_proxy_command_and_with_a_password_for_sudo(lab: Lab, product: ClusterCli) -> None:
    (host,) = lab.boot_fresh_hosts(1)
    host.add_user("careful", sudo="password", password=PASSWORD)
    host.exec("ip route replace default dev eth0")
    prepare_operator(product, host)
    config, file = product.directory / ".ssh/config", product.directory / "new.yaml"
    config.write_text(
        f"Host db_1\nHostName i-0a1b2c\nUser careful\nHostKeyAlias {host.address}\n"
        f"ProxyCommand ssh -W 127.0.0.1:22 {host.address}\n"
        f"Host *\nUserKnownHostsFile {product.directory}/.ssh/known_hosts\n{config.read_text()}"
    )
    assert "in the variable SUDO_PASSWORD" in run_init(product, "db_1").output
    assert "sudo refused the password of careful" in run_init(product, "db_1", SUDO_PASSWORD="wrong").output
    screen = type_password_into_init(product, "db_1")
    assert "wrote new.yaml" in screen
    assert PASSWORD not in screen + file.read_text()
    content = yaml.safe_load(file.read_text())
    assert content["hosts"] == [{"name": "db_1", "address": host.address, "ssh": {"alias": "db_1"}}]
    assert content["ssh"] == {"user": "careful", "connect_timeout": 30, "sudo_password": "env:SUDO_PASSWORD"}

    product.write(content | {"etcd": {"release": {"source": str(product.mirror), "cache": str(product.cache)}}})
    product.environ["SUDO_PASSWORD"] = PASSWORD
    product.bootstrap()
    host.exec("etcdctl put greeting hello")
    host.exec("iptables -I INPUT -i eth0 -p tcp --dport 2379 -j REJECT")
    product.run_ok("snapshot-backup")
    host.exec("etcdctl del greeting")
    product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "new")
    assert host.exec("etcdctl get greeting --print-value-only").strip() == "hello"


def test_no_file_is_written_for_a_node_of_k3s_or_rke2_or_for_an_old_etcd(lab: Lab, product: ClusterCli) -> None:
    (host,) = lab.boot_fresh_hosts(1)
    prepare_operator(product, host)
    for command, refusal in (
        ("cp /bin/sleep /opt/k3s-server; systemd-run -q /opt/k3s-server 600", "is a node of k3s"),
        ("mkdir -p /var/lib/rancher/rke2/server", "is a node of rke2"),
    ):
        host.exec(command)
        result = run_init(product, host.address)
        assert (result.code, refusal in result.output) == (2, True), result.output
    other_units.install_cluster(other_units.KUBESPRAY, [host], require_etcd_34())
    result = run_init(product, host.address)
    assert (result.code, "etcd 3.4.23 is too old" in result.output) == (2, True), result.output
    assert not list(product.directory.glob("new*"))
