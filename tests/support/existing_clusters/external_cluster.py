"""A cluster on lab hosts that another tool has set up, and whose setup no flow may change."""

import shutil
from dataclasses import dataclass

import yaml

from tests.lab.hosts import LabHost
from tests.support.cli.cluster_cli import SHA256, ClusterCli, find_leftovers
from tests.support.cli.docs_runner import DocsRunner, link_installed_program


def describe_files(host: LabHost, *paths: str) -> str:
    """List mode, owner, modification time and checksum of the files below ``paths``, for comparing."""
    return host.exec(
        f"find {' '.join(paths)} -type f -printf '%p %m %u:%g %T@\\n' -exec {SHA256} {{}} + 2>/dev/null | LC_ALL=C sort"
    )


def set_up_operator(product: ClusterCli, hosts: list[LabHost]) -> dict[str, str]:
    """Install etcd-flows, and configure ssh with a copy of the lab's key in the home; returns the environment."""
    home = product.directory
    program = link_installed_program(home).with_name("ssh")
    program.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F "$HOME/.ssh/config" "$@"\n')
    program.chmod(0o755)
    (home / ".ssh").mkdir()
    key = shutil.copy(hosts[0].lab_context.client_key, home / f".ssh/key-of-{home.name}")
    (home / ".ssh/config").write_text(f"User root\nIdentityFile {key}\n")
    (home / ".ssh/known_hosts").write_text("".join(host.known_hosts_lines() for host in hosts))
    environ = product.environment()
    return environ | {"PATH": f"{program.parent}:{environ['PATH']}"}


def init_cluster_file(product: ClusterCli, hosts: list[LabHost], *options: str) -> None:
    """Have ``init`` write the cluster file."""
    home, environ = product.directory, set_up_operator(product, hosts)
    product.store_dir.mkdir()
    reader = DocsRunner(
        "docs/existing-clusters.md", "tests/support/existing_clusters/external_cluster.py", home, environ
    )
    reader.replace("kube-prod", "prod-a")
    reader.replace("cp-1 cp-2 cp-3", " ".join([*(host.address for host in hosts), *options]))
    reader.replace("/srv/backups", str(product.store_dir))
    reader.run_chapter("Restore and repair with SSH")
    assert reader.skipped_commands() == []
    content = yaml.safe_load((home / "prod-a.yaml").read_text())
    content["etcd"]["release"] = {"source": str(product.mirror), "cache": str(product.cache)}
    product.write(content)


@dataclass
class ExternalCluster:
    """A running cluster that another tool has set up.

    Args:
        etcdctl_command: With the other tool's certificate, for the member with ``{name}`` and ``{address}``.
        setup: Paths of the files that must never change.
    """

    product: ClusterCli
    hosts: list[LabHost]
    etcdctl_command: str
    setup: tuple[str, ...]
    before: list[str]

    @classmethod
    def discover(cls, product: ClusterCli, hosts: list[LabHost], etcdctl_command: str, *setup: str) -> ExternalCluster:
        """Record the setup of a running cluster, and have ``init`` write its cluster file."""
        before = [describe_files(host, *setup) for host in hosts]
        init_cluster_file(product, hosts)
        return cls(product, hosts, etcdctl_command, setup, before)

    def etcdctl(self, host: LabHost, command: str) -> str:
        """Run etcdctl against one member, and return its stdout."""
        return host.exec(f"{self.etcdctl_command.format(name=host.name, address=host.address)} {command}")

    def wait(self, host: LabHost) -> None:
        """Wait until a member serves clients."""
        etcdctl = self.etcdctl_command.format(name=host.name, address=host.address)
        host.exec(f"until {etcdctl} endpoint health; do sleep 0.2; done")

    def assert_unchanged(self) -> None:
        """Assert that the setup is unchanged, all members have the same data, and nothing is advised."""
        assert [describe_files(host, *self.setup) for host in self.hosts] == self.before
        check_report = self.product.run("check-cluster").json
        assert not check_report["command"], check_report
        errors = [finding for finding in check_report["findings"] if finding["level"] == "error"]
        assert not errors, errors
        assert len(self.hosts) == 1 or any("same data" in finding["text"] for finding in check_report["findings"]), (
            check_report
        )
        assert [find_leftovers(host) for host in self.hosts] == [[]] * len(self.hosts)

    def value(self, key: str) -> list[str]:
        """Return the value of a key on each member."""
        return [self.etcdctl(host, f"get {key} --print-value-only").strip() for host in self.hosts]


#: The kubelet restarts etcd immediately, which then forms a new cluster according to its manifest.
LOSE_DATA = "kill -9 $(pidof etcd); find /var/lib/etcd -mindepth 1 -delete; sleep 2"
