"""Facts of three hosts that pass all preflight checks, and a scenario in which tests break some."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding
from tasks.errors import EtcdFlowsError
from tasks.health.preflight import judge_hosts, observe_hosts
from tasks.machines.hosts.facts import DataDirFact, HostFacts, ServiceFact
from tasks.machines.preflight.connectivity import ConnectionResult, MemberPort, list_member_ports
from tasks.machines.preflight.probe import HostProbe, NameLookup, PathProbe, dirs_to_be_written

GIB = 1 << 30
DISK = PathProbe("/", True, True, "/", frozenset({"rw", "relatime"}), 100 * GIB)
NAMES = {"etcd-01": ("10.0.0.11",), "etcd-02": ("10.0.0.12",), "etcd-03": ("10.0.0.13",)}


def passing_facts(host: Host, **changes: Any) -> HostFacts:
    """Return the facts of a suitable bare host, with ``changes``."""
    facts = HostFacts(
        host=host.name,
        hostname=host.name,
        arch="amd64",
        machine="x86_64",
        os_id="debian",
        os_version="12",
        kernel="6.1",
        systemd=252,
        login_user="root",
        cpus=4,
        memory_bytes=16 * GIB,
        clock_offset=0.01,
        clock_error=0.02,
        missing_tools=(),
        etcd_version=None,
        etcd_user=False,
        service=ServiceFact(False),
        data_dir=DataDirFact("absent", (), "", 0, False, 100 * GIB),
        files={},
    )
    return replace(facts, **changes)


def passing_probe(host: Host, **changes: Any) -> HostProbe:
    """Return the probe result of a suitable bare host, with ``changes``."""
    probe = HostProbe(
        host=host.name,
        root=True,
        sockets=(),
        addresses=frozenset({"127.0.0.1", "::1", *NAMES[host.name]}),
        firewalls={},
        paths=dict.fromkeys(dirs_to_be_written(host), DISK),
        names={f"{name}.example": NameLookup(addresses, 0) for name, addresses in NAMES.items()},
        fsync_ms=(1.0,) * 99 + (5.0,),
        fsync_failed="",
        timesync=True,
        container=False,
        selinux="off",
    )
    return replace(probe, **changes)


class PreflightScenario:
    """The facts, probes and connection results of all hosts."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = replace(cluster, hosts=tuple(replace(host, connection="ssh") for host in cluster.hosts))
        self.facts = {host.name: passing_facts(host) for host in cluster.hosts}
        self.probes = {host.name: passing_probe(host) for host in cluster.hosts}
        self.errors: dict[str, EtcdFlowsError] = {}
        self.outcomes: dict[tuple[str, str, str], Mapping[str, Any]] = {}

    def set_facts(self, host: str, **changes: Any) -> None:
        self.facts[host] = replace(self.facts[host], **changes)

    def set_probe(self, host: str, **changes: Any) -> None:
        self.probes[host] = replace(self.probes[host], **changes)

    def connection_results(self) -> dict[str, tuple[ConnectionResult, ...]]:
        ports = list_member_ports(self.cluster, self.facts)
        return {name: tuple(self._connection_result(name, t) for t in ports if t.host != name) for name in self.probes}

    def _connection_result(self, name: str, target: MemberPort) -> ConnectionResult:
        changes = self.outcomes.get((name, target.host, target.kind), {})
        return replace(ConnectionResult(name, target, "connected", 0.4), **changes)

    def findings(self, *accept: str) -> tuple[Finding, ...]:
        return judge_hosts(
            observe_hosts(self.cluster, self.facts, self.probes, self.connection_results(), self.errors), accept
        )

    def problems(self) -> list[Finding]:
        """The findings that are not ok."""
        return [finding for finding in self.findings() if finding.level != "ok"]
