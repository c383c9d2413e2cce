"""The cluster that a cluster file describes: complete, validated, immutable.

:mod:`tasks.base.config.load` creates it: all defaults are filled in, all paths are absolute. Secrets are stored as
references (:class:`~tasks.base.config.secrets.SecretRef`), never as values.
"""

import ipaddress
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field, is_dataclass, replace
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

from pydantic import BaseModel

from tasks.base.config.clients import ClientSettings
from tasks.base.config.etcd import EtcdSettings, PkiSettings, UrlScheme
from tasks.base.config.hosts import ClientCertificate, ClientLogin, JumpSection, SshSection
from tasks.base.config.monitoring import (
    AlertmanagerSettings,
    AlertReceiver,
    GrafanaSettings,
    MonitoringSettings,
    NodeExporterSettings,
    PrometheusSettings,
)
from tasks.base.config.release import ReleaseSpec
from tasks.base.config.restore import DrillSettings, MaintenanceSettings
from tasks.base.config.retries import RetrySettings
from tasks.base.config.secrets import SecretRef
from tasks.base.config.setting_history import FileStatus
from tasks.base.config.snapshots import SnapshotSettings

#: What a command needs from a cluster: members that respond, SSH access to their hosts, or a setup by etcd-flows.
ClusterCapability = Literal["members", "hosts", "setup"]


def bracket_ipv6(address: str) -> str:
    """Format an address for a URL: an IPv6 address is put in brackets (RFC 3986, 3.2.2)."""
    return f"[{address}]" if ":" in address else address


def is_ip_address(address: str) -> bool:
    """Whether the address is an IP literal, not a name."""
    try:
        ipaddress.ip_address(address)
    except ValueError:
        return False
    return True


def is_loopback_address(address: str) -> bool:
    """Whether an IP address or name always means the machine on which it is used."""
    if is_ip_address(address):
        return ipaddress.ip_address(address).is_loopback
    return address == "localhost"


class JumpHost(JumpSection):
    """The jump host through which a host is reached; another one may precede it."""

    user: str
    jump: JumpHost | None = None


class SshSettings(SshSection):
    """How to log in to a host: the cluster's settings, overridden by the host's own."""

    address: str
    jump: JumpHost | None = None


@dataclass(frozen=True)
class HostPaths:
    """Paths on a host: etcdadm's layout, below an optional prefix."""

    prefix: str
    install_dir: str  # /opt/bin
    pki_dir: str  # /etc/etcd/pki
    env_file: str  # /etc/etcd/etcd.env
    etcdctl_env: str  # /etc/etcd/etcdctl.env
    unit_file: str  # /etc/systemd/system/etcd.service
    data_dir: str  # /var/lib/etcd
    record_dir: str  # /var/lib/etcd-flows: state file, release receipt and lock
    etcdctl_wrapper: str  # /usr/local/bin/etcdctl

    @property
    def state_file(self) -> str:
        """The file that says which data the member may use; see :mod:`tasks.machines.timelines.record`."""
        return f"{self.record_dir}/timeline.env"

    @property
    def timelines_dir(self) -> str:
        """Where root's copies of the data directories' records are; see :mod:`tasks.machines.timelines.record`."""
        return f"{self.record_dir}/timelines"

    @property
    def checksums_file(self) -> str:
        """The file with the checksums of the installed etcd programs."""
        return f"{self.record_dir}/programs"


@dataclass(frozen=True)
class Host:
    """One host and the member that runs on it."""

    name: str  # member name; also the certificate's CN
    address: str  # advertised to clients (IP or DNS name)
    peer_address: str  # advertised to peers (IP or DNS name)
    listen_address: str  # IP that client traffic is bound to
    peer_listen_address: str  # IP that peer traffic is bound to
    client_port: int
    peer_port: int
    metrics_port: int
    labels: tuple[tuple[str, str], ...]  # for example site and rack; the operator's notes, which no flow uses
    connection: Literal["ssh", "local"]  # ``ssh``, or ``local`` for the machine the worker runs on
    # What keeps the process running: ``systemd``, the kubelet or, for demos without root, ``supervisor``. With
    # ``existing``, it selects the kind of host: ask that what to do, see :mod:`tasks.machines.hosts.kinds`.
    service: Literal["systemd", "static-pod", "supervisor"]
    ssh: SshSettings
    paths: HostPaths
    # The unit or manifest with which another tool runs the member; empty if the member has the setup of etcd-flows.
    # It is ``etcd.existing``, or, until an adoption has switched the member, the unit that was found on the host.
    existing: str = ""
    login: ClientLogin | None = None  # for etcdctl on the host; None if its certificate is enough
    client_certificate: ClientCertificate | None = None  # for etcdctl on the host of another tool's member
    metrics_address: str | None = None  # IP on which metrics are served in addition to loopback; None for loopback only
    metrics_scheme: UrlScheme = "http"  # scheme of that listener; https requires a client certificate
    # Only an etcd that another tool has set up can lack TLS, or a port for metrics; its client port then serves them.
    client_scheme: UrlScheme = "https"
    peer_scheme: UrlScheme = "https"
    has_metrics_port: bool = True

    @property
    def client_url(self) -> str:
        """Advertised client URL."""
        return f"{self.client_scheme}://{bracket_ipv6(self.address)}:{self.client_port}"

    @property
    def peer_url(self) -> str:
        """Advertised peer URL; with the token it determines the member's id."""
        return f"{self.peer_scheme}://{bracket_ipv6(self.peer_address)}:{self.peer_port}"

    @property
    def loopback_address(self) -> str:
        """The loopback address that belongs to this member (its own, when members share one machine)."""
        if is_ip_address(self.listen_address) and ipaddress.ip_address(self.listen_address).is_loopback:
            return self.listen_address
        return "127.0.0.1"

    @property
    def is_kubeadm_node(self) -> bool:
        """Whether kubeadm has set up this host, so that Kubernetes' control plane may run next to the member."""
        return self.service == "static-pod"

    @property
    def metrics_url(self) -> str:
        """URL of metrics and health checks on loopback, over plain HTTP; always enabled, since readiness checks need
        it.
        """
        return f"http://{bracket_ipv6(self.loopback_address)}:{self.metrics_port}"

    @property
    def scrape_url(self) -> str:
        """URL at which Prometheus scrapes the member; on loopback if metrics are served only there."""
        if not self.has_metrics_port:
            return self.client_url
        if self.metrics_address is None:
            return self.metrics_url
        return f"{self.metrics_scheme}://{bracket_ipv6(self.metrics_address)}:{self.metrics_port}"

    def with_other_unit(self, unit: str) -> Host:
        """Return a copy whose member is run by this systemd unit of another tool."""
        return replace(self, existing=unit)


@dataclass(frozen=True)
class MemberEndpoint:
    """A member's client port, and how to log in there. With `endpoints`, nothing else is known about a member."""

    client_url: str
    certificate: ClientCertificate | None  # None for http
    scrape_url: str  # URL at which it serves metrics
    host_name: str = ""  # empty with `endpoints`
    login: ClientLogin | None = None  # None if etcd needs no password

    @property
    def name(self) -> str:
        """Its host's name, or else its address and port: the name in the member list is unknown while it is down."""
        return self.host_name or urlsplit(self.client_url).netloc

    @property
    def metrics_scheme(self) -> str:
        """Scheme of :attr:`scrape_url`."""
        return urlsplit(self.scrape_url).scheme


@dataclass(frozen=True)
class RestoreHook:
    """A command for the cluster's clients, run before or after a restore."""

    name: str
    host: Host  # where it runs: a member's host, another machine, or this one (``connection: local``)
    command: str
    timeout: float  # seconds
    secrets: tuple[tuple[str, SecretRef], ...] = ()  # environment variables and the references to their values
    is_built_in: bool = False  # whether it is ours, for a kubeadm node; the hooks for other nodes don't depend on it


@dataclass(frozen=True)
class RestoreHooks:
    """The hooks around a restore, in the order in which they run."""

    before_stop: tuple[RestoreHook, ...] = ()
    after_verification: tuple[RestoreHook, ...] = ()


@dataclass(frozen=True)
class DrillHost:
    """A machine for drills that is neither the worker nor a member's host."""

    host: Host
    directory: str  # each drill creates its own directory in it


@dataclass(frozen=True)
class MonitoringHost:
    """The monitoring host, and the settings of the programs on it."""

    host: Host
    listen_address: str  # IP address there that the programs listen on; node_exporter always listens on loopback
    prometheus: PrometheusSettings
    alertmanager: AlertmanagerSettings
    node_exporter: NodeExporterSettings
    grafana: GrafanaSettings | None  # None if the cluster file switches it off
    receivers: tuple[AlertReceiver, ...]
    rules: tuple[Path, ...]  # the operator's own rule files, on the worker


@dataclass(frozen=True)
class Cluster:
    """A complete cluster file, resolved."""

    name: str
    hosts: tuple[Host, ...]
    release: ReleaseSpec
    etcd: EtcdSettings
    pki: PkiSettings
    retries: RetrySettings = field(default_factory=RetrySettings)
    snapshots: SnapshotSettings = field(default_factory=SnapshotSettings)
    restore: RestoreHooks = RestoreHooks()
    drill: DrillSettings = field(default_factory=DrillSettings)
    drill_host: DrillHost | None = None  # where drills restore; None for the machine that the flow runs on
    maintenance: MaintenanceSettings = field(default_factory=MaintenanceSettings)
    receivers: tuple[AlertReceiver, ...] = ()  # with those in the section `monitoring`
    repair: Literal["prepared", "automatic"] = "prepared"  # whether a repair that the service starts waits for approval
    monitoring: MonitoringSettings | None = None  # None if members serve their metrics on loopback only
    monitoring_host: MonitoringHost | None = None  # the monitoring host, None if the file has none
    endpoints: tuple[MemberEndpoint, ...] = ()  # the members, if another tool manages them; there are no hosts then
    client_certificate: ClientCertificate | None = None  # None if our own CA issues one
    client_login: ClientLogin | None = None  # None if etcd needs no password
    clients: Mapping[str, ClientSettings] | None = None  # by name; None if the users are not managed
    source: Path | None = field(default=None, compare=False)
    # The digests of the file's settings, which stay as they are when a flow replaces other fields.
    shared_settings: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)
    settings_with_defaults: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)
    # Whether the file is outdated; it is not, until a flow has read the hosts or the stores and has replaced this.
    file_status: FileStatus = field(default_factory=FileStatus, compare=False, repr=False)

    @property
    def members(self) -> tuple[Host | MemberEndpoint, ...]:
        """All members: on hosts, or reached only through their client ports."""
        return self.hosts or self.endpoints

    @property
    def is_externally_managed(self) -> bool:
        """Whether another tool has set up etcd: then only data and, on `hosts`, members are managed, nothing else."""
        return bool(self.endpoints or self.etcd.existing)

    @property
    def all_hosts(self) -> tuple[Host, ...]:
        """The members' hosts, and the monitoring host if it is not one of them."""
        if self.monitoring_host is None or self.monitoring_host.host.name in {host.name for host in self.hosts}:
            return self.hosts
        return (*self.hosts, self.monitoring_host.host)

    @property
    def metrics_detail(self) -> Literal["basic", "extensive"]:
        """ETCD_METRICS of all members."""
        return self.monitoring.metrics.detail if self.monitoring else "basic"

    @property
    def drill_schedule(self) -> str | None:
        """When drills run, as cron; None without a schedule, or if the worker has no store or no key to open it."""
        encryption = self.snapshots.encryption
        can_open_snapshots = bool(self.snapshots.stores) and (not encryption.enabled or encryption.identity is not None)
        return self.drill.schedule if can_open_snapshots else None

    @property
    def quorum(self) -> int:
        """Number of members in a majority."""
        return len(self.hosts) // 2 + 1

    @property
    def tolerated_failures(self) -> int:
        """Number of members that a majority does not need."""
        return len(self.hosts) - self.quorum

    @property
    def initial_cluster(self) -> str:
        """``name=peer-url`` of all members, in the format of ETCD_INITIAL_CLUSTER."""
        return ",".join(f"{host.name}={host.peer_url}" for host in self.hosts)

    @property
    def cli_argument(self) -> str:
        """The argument that names this cluster in commands: its file's path, valid on this machine, else its name."""
        return str(self.source or self.name)

    def with_version(self, version: str) -> Cluster:
        """Return a copy with another version of etcd."""
        return replace(self, release=replace(self.release, version=version))

    def supports(self, capability: ClusterCapability) -> bool:
        """Whether the cluster has a capability that a command needs; see :data:`ClusterCapability`."""
        return capability == "members" or bool(self.hosts and (capability == "hosts" or not self.is_externally_managed))

    def with_other_units(self, units: Mapping[str, str]) -> Cluster:
        """Return a copy in which some members are run by systemd units of another tool, given by host name."""
        hosts = (host.with_other_unit(units[host.name]) if host.name in units else host for host in self.hosts)
        return replace(self, hosts=tuple(hosts))

    def with_only_hosts(self, names: Container[str]) -> Cluster:
        """Return a copy that has only the hosts with these names."""
        return replace(self, hosts=tuple(host for host in self.hosts if host.name in names))

    def member(self, name: str) -> Host | MemberEndpoint:
        """Return the member with that name.

        Raises:
            KeyError: There is none.
        """
        return {member.name: member for member in self.members}[name]

    def host(self, name: str) -> Host:
        """Return the host with that name.

        Raises:
            KeyError: There is none.
        """
        return {host.name: host for host in self.hosts}[name]


def find_secret_references(settings: object) -> Iterator[tuple[str, SecretRef]]:
    """Yield key path and reference of each secret in a cluster or a part of it; a shared reference only once."""
    yielded = set()
    for path, reference in _walk_secret_references(settings, ""):
        if reference not in yielded:
            yielded.add(reference)
            yield path, reference


def _walk_secret_references(settings: object, key_path: str) -> Iterator[tuple[str, SecretRef]]:
    if isinstance(settings, SecretRef):
        yield key_path, settings
    elif isinstance(settings, tuple):
        for number, item in enumerate(settings):
            yield from _walk_secret_references(item, f"{key_path}[{getattr(item, 'name', number)}]")
    elif is_dataclass(settings) or isinstance(settings, (BaseModel, dict)):
        for name, value in (settings if isinstance(settings, dict) else vars(settings)).items():
            yield from _walk_secret_references(value, f"{key_path}.{name}".lstrip("."))
