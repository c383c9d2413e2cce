"""Clusters and in-memory host files for tests of certificates."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tasks.base.config.cluster import Cluster, Host, HostPaths, SshSettings
from tasks.base.config.etcd import EtcdSettings, PkiSettings
from tasks.base.config.release import ReleaseSpec
from tasks.machines.hosts.facts import DataDirFact, FileFact, HostFacts, ServiceFact
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.renewal import pki_fact_paths, pki_write_marker_path
from tasks.machines.pki.writing import WriteCertificates
from tasks.machines.ssh.shell import FileWrite

NOW = datetime(2026, 8, 1, 12, 0, tzinfo=UTC)


def make_pki(state_dir: Path, **changes: Any) -> PkiSettings:
    """Return PKI settings with this state directory."""
    return PkiSettings(**{"state_dir": state_dir, **changes})


def make_host(name: str = "etcd-01", address: str = "10.0.0.11", **changes: Any) -> Host:
    """Return an SSH host with the default paths; ``changes`` replace its fields."""
    ssh = SshSettings(address=address, known_hosts=Path("/k"))
    etc = "/etc/etcd"
    paths = HostPaths(
        "",
        "/opt/bin",
        f"{etc}/pki",
        f"{etc}/etcd.env",
        f"{etc}/etcdctl.env",
        "/etc/systemd/system/etcd.service",
        "/var/lib/etcd",
        "/var/lib/etcd-flows",
        "/usr/local/bin/etcdctl",
    )
    base = Host(name, address, address, address, address, 2379, 2380, 2381, (), "ssh", "systemd", ssh, paths)
    return replace(base, **changes)


def make_cluster(state_dir: Path, hosts: Iterable[Host] | None = None, **pki: Any) -> Cluster:
    """Return the cluster prod-a, by default of three hosts, with these PKI settings."""
    release = ReleaseSpec("3.6.16", "official", None, state_dir)
    cluster_hosts = (
        tuple(hosts) if hosts is not None else tuple(make_host(f"etcd-0{i}", f"10.0.0.1{i}") for i in (1, 2, 3))
    )
    return Cluster("prod-a", cluster_hosts, release, EtcdSettings(), make_pki(state_dir, **pki))


@dataclass
class InMemoryDisk:
    """A host's files in memory, written and observed like real ones; writing can be interrupted."""

    host: Host
    files: dict[str, FileFact] = field(default_factory=dict)
    login: str = "root"

    def write(self, file: FileWrite) -> None:
        self.put(file.path, file.content, file.mode, file.owner, file.group)

    def put(self, path: str, content: bytes, mode: int = 0o644, owner: str = "root", group: str = "root") -> None:
        directory = path.rpartition("/")[0]
        self.files.setdefault(directory, FileFact(directory, "dir", 0o755, "root", "root"))
        self.files[path] = FileFact(path, "file", mode, owner, group, len(content), None, content)

    def facts(self) -> HostFacts:
        looked_at, read_paths = pki_fact_paths(self.host)
        files = {path: self.files.get(path, FileFact(path, "absent")) for path in (*looked_at, *read_paths)}
        for path in looked_at:
            files[path] = replace(files[path], content=None)
        return HostFacts(
            self.host.name, self.host.name, "amd64", "x86_64", "debian", "12", "6.1", 252, self.login, 2, 2**32, 0.0,
            0.1, (), None, True, ServiceFact(True), DataDirFact("absent", (), "", 0, False, None), files,
        )  # fmt: skip

    def apply(
        self,
        action: WriteCertificates,
        authority: CertificateAuthority,
        *,
        now: datetime = NOW,
        operations: int = 10**6,
    ) -> None:
        """Apply the same writes as the real action, but stop after ``operations`` of them."""
        from tasks.machines.pki.writing import pki_files_to_write

        assert json.loads(action.fingerprint())["host"] == self.host.name
        issued_leaves = [(leaf, authority.issue(leaf, now)) for leaf in action.leaves]
        writes = pki_files_to_write(action, authority, issued_leaves)
        for file in writes[:operations]:
            self.write(file)
        if operations <= len(writes):
            return
        for expected in action.modes:
            owner, group = (expected.owner or "me:me").split(":")
            self.files[expected.path] = replace(self.files[expected.path], mode=expected.mode, owner=owner, group=group)
        if action.leaves or action.clear_marker:
            self.files.pop(pki_write_marker_path(self.host), None)
