"""The cluster file as a whole, and the cluster that it describes.

Defaults that depend on other keys are resolved here.
"""

import ipaddress
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from pydantic import model_validator

from tasks.base.config.clients import ClientName, ClientSettings
from tasks.base.config.cluster import (
    Cluster,
    DrillHost,
    Host,
    HostPaths,
    JumpHost,
    MemberEndpoint,
    MonitoringHost,
    RestoreHook,
    RestoreHooks,
    SshSettings,
    is_ip_address,
)
from tasks.base.config.etcd import EtcdSettings, PkiSettings
from tasks.base.config.hosts import ClientCertificate, ClientLogin, HostSection, JumpSection, SshSection
from tasks.base.config.monitoring import AlertReceiver, MonitoringSettings
from tasks.base.config.problems import KeyPath
from tasks.base.config.restore import DrillSettings, HookSection, MaintenanceSettings, RestoreSection
from tasks.base.config.retries import RetrySettings
from tasks.base.config.schedule import expand_hashed_cron
from tasks.base.config.shared_settings import list_shared_settings
from tasks.base.config.snapshots import SnapshotSettings
from tasks.base.config.values import (
    ClusterName,
    ConfigSection,
    EndpointUrl,
    PathContext,
    config_field,
    config_section,
    list_endpoint_urls,
)

_MAX_ENDPOINTS = 50
_VERBATIM_SECTIONS = ("labels", "extra", "tags", "sha256")


def is_verbatim_key(path: KeyPath) -> bool:
    """Whether an unquoted value at this key path is text as written (``site: no``)."""
    return len(path) > 1 and path[-2] in _VERBATIM_SECTIONS


class ClusterFile(ConfigSection):
    """An etcd-flows cluster file."""

    name: ClusterName = config_field(
        ...,
        "Name of the cluster, unique among all clusters: its CA and backups are found by this name. A DNS label.",
        "prod-a",
    )
    hosts: tuple[HostSection, ...] = config_field(
        (), "One host per member; usually three or five.", [{"name": "etcd-01", "address": "10.0.0.11"}], max_length=50
    )
    endpoints: tuple[EndpointUrl, ...] = config_field(
        (),
        "Instead of `hosts`, for an etcd that another tool manages: the client URLs of all members, as a list or as "
        "etcdctl takes them; without a scheme, https if there is a `client_certificate`. Flows that need no "
        "SSH then work: backups, drills, checks, `restore-keys`.",
        ["https://10.0.0.11:2379"],
        max_length=_MAX_ENDPOINTS,
    )
    client_certificate: ClientCertificate | None = config_field(
        None,
        "The CA for `endpoints`, or for the members of `etcd.existing`, and a client certificate if they ask for one. "
        "Default: none, for http.",
        {"ca": "ca.crt", "cert": "healthcheck-client.crt", "key": "healthcheck-client.key"},
    )
    client_login: ClientLogin | None = config_field(
        None,
        "User and password, if etcd's authentication is enabled. Default: none; etcd then takes the common name of the "
        "client certificate as the user.",
        {"user": "root", "password": "env:ETCDCTL_PASSWORD"},
    )
    ssh: SshSection = config_section("How to log in to all hosts.", {"user": "ubuntu"})
    retries: RetrySettings = config_section(
        "How often, and for how long, tasks are repeated after temporary errors.", {"attempts": 20}
    )
    etcd: EtcdSettings = config_section("Version and settings of etcd, the same on all members.", {"quota": "8GiB"})
    pki: PkiSettings = config_section(
        "Certificates: lifetimes, key types, where the CA's key is kept.", {"leaf_days": 90}
    )
    clients: dict[ClientName, ClientSettings] | None = config_field(
        None,
        "The applications that use the cluster, by name. With this section, even as `{}`, etcd's authentication is "
        "enabled, and each of them has a user. Default: none, users are not managed.",
        {"kube-apiserver": {"admin": True}},
    )
    snapshots: SnapshotSettings = config_section(
        "Backups: when, where to, how protected, how long kept.",
        {"stores": [{"name": "local", "directory": "/srv/backups"}]},
    )
    drill: DrillSettings = config_section("Restore drills: when, where, and how long one may take.", {"rto": "15m"})
    restore: RestoreSection = config_section(
        "Commands for the cluster's clients, run before and after a restore.",
        {"before_stop": [{"name": "stop-apiserver", "command": "kubectl ..."}]},
    )
    maintenance: MaintenanceSettings = config_section(
        "When to defragment databases, and commands to run before and after a flow restarts a single member.",
        {"schedule": "30 2 * * 6"},
    )
    receivers: tuple[AlertReceiver, ...] = config_field(
        (),
        "Who is notified of this cluster's faults, and of their end: by `serve` or your own Prefect server, and by the "
        "Alertmanager on the monitoring host. Default: nobody.",
        [{"name": "oncall", "webhook": {"url": "https://alerts.example.com/"}}],
        max_length=20,
    )
    repair: Literal["prepared", "automatic"] = config_field(
        "prepared",
        "What the service does if one member's data is gone or damaged, and all others are healthy: it starts "
        "replace-member, which waits for approval (prepared) or does not (automatic). Default: prepared.",
        "automatic",
    )
    monitoring: MonitoringSettings | None = config_field(
        None,
        "Metrics and alerts. Default: none; members then serve metrics on loopback only, where flows read them.",
        {"metrics": {"scheme": "http"}},
    )

    @model_validator(mode="before")
    @classmethod
    def _read_endpoints_as_etcdctl_does(cls, data: Any) -> Any:
        endpoints = data.get("endpoints") if isinstance(data, dict) else None
        if isinstance(endpoints, tuple) and all(isinstance(endpoint, str) for endpoint in endpoints):
            endpoints = ",".join(endpoints)
        if not isinstance(endpoints, str):
            return data
        urls = list_endpoint_urls(endpoints, uses_tls=data.get("client_certificate") is not None)
        # One text can have any number of them, and pydantic counts only the valid ones.
        return {**data, "endpoints": tuple(urls[: _MAX_ENDPOINTS + 1])}


class ClusterResolver:
    """Builds the cluster from a valid file.

    Args:
        context: Resolves relative paths.
    """

    def __init__(self, file: ClusterFile, context: PathContext) -> None:
        self.file = file
        self.context = context

    def cluster(self, source: Path | None, expanded_texts: Collection[str] = ()) -> Cluster:
        """Build the cluster, with all defaults filled in.

        Args:
            source: The file's path.
            expanded_texts: The values in which a ``${NAME}`` was replaced.
        """
        file, restore, hosts = self.file, self.file.restore, tuple(map(self._resolve_member, self.file.hosts))
        state_dir = file.pki.state_dir or self.context.state_home / "etcd-flows" / file.name
        return Cluster(
            name=file.name,
            hosts=hosts,
            endpoints=tuple(map(self._resolve_endpoint, file.endpoints)),
            client_certificate=file.client_certificate,
            client_login=file.client_login,
            clients=file.clients,
            release=file.etcd.release.for_version(file.etcd.version),
            etcd=file.etcd,
            retries=file.retries,
            pki=file.pki.model_copy(update={"state_dir": state_dir}),
            snapshots=self._expand_schedules(file.snapshots, schedule="backup", verify_schedule="verification"),
            restore=RestoreHooks(
                (
                    *map(self._resolve_hook, restore.before_stop),
                    *_static_pod_hooks("stop-kubernetes", "stop_control_plane", hosts),
                ),
                (
                    *_static_pod_hooks("start-apiserver", _START_API_SERVER, hosts),
                    *map(self._resolve_hook, restore.after_verification),
                    *_static_pod_hooks("start-controllers", _START_CONTROLLERS, hosts),
                ),
            ),
            drill=self._expand_schedules(file.drill, schedule="drill"),
            maintenance=self._expand_schedules(file.maintenance, schedule="maintenance"),
            drill_host=self._resolve_drill_host(),
            receivers=self._list_receivers(),
            repair=file.repair,
            monitoring=file.monitoring,
            monitoring_host=self._resolve_monitoring_host(file.monitoring) if file.monitoring else None,
            source=source,
            shared_settings=list_shared_settings(file, expanded_texts),
            settings_with_defaults=list_shared_settings(file, expanded_texts, with_defaults=True),
        )

    def _list_receivers(self) -> tuple[AlertReceiver, ...]:
        monitoring = self.file.monitoring
        return (*self.file.receivers, *(monitoring.receivers if monitoring else ()))

    def _expand_schedules[Settings: ConfigSection](self, settings: Settings, **purposes: str) -> Settings:
        """Replace ``H`` in the named cron settings; each keyword gives the purpose that its value is derived from."""
        schedules = {
            key: expand_hashed_cron(getattr(settings, key), self.file.name, purpose)
            for key, purpose in purposes.items()
        }
        return settings.model_copy(update=schedules)

    def _has_separate_metrics_port(self) -> bool:
        """Whether members that another tool has set up serve metrics over http, and not only on their client port."""
        metrics = self.file.monitoring.metrics if self.file.monitoring else None
        return bool(metrics and metrics.scheme == "http" and "scheme" in metrics.model_fields_set)

    def _resolve_endpoint(self, url: str) -> MemberEndpoint:
        certificate = self.file.client_certificate if url.startswith("https:") else None
        scrape_url = url
        if self._has_separate_metrics_port():
            port = HostSection.model_fields["metrics_port"].default
            scrape_url = f"http://{url.split('://')[1].rpartition(':')[0]}:{port}"
        return MemberEndpoint(url, certificate, scrape_url, login=self.file.client_login)

    def _resolve_member(self, host: HostSection) -> Host:
        resolved, etcd = self._resolve_host(host), self.file.etcd
        if not etcd.existing:
            return resolved
        has_metrics_port = self._has_separate_metrics_port()
        return replace(
            resolved,
            existing=etcd.existing,
            client_certificate=self.file.client_certificate,
            service="static-pod" if etcd.existing.startswith("/") else "systemd",
            client_scheme=etcd.client_scheme,
            peer_scheme=etcd.peer_scheme,
            has_metrics_port=has_metrics_port,
            metrics_scheme="http" if has_metrics_port else etcd.client_scheme,
        )

    def _resolve_host(self, host: HostSection) -> Host:
        monitoring = self.file.monitoring
        listen = host.listen_address or (host.address if is_ip_address(host.address) else self._wildcard_address())
        peer_listen = host.peer_listen_address
        if peer_listen is None and host.peer_address is None:
            peer_listen = listen
        elif peer_listen is None:
            peer_listen = host.peer_address if is_ip_address(host.peer_address or "") else self._wildcard_address()
        return Host(
            name=host.name,
            address=host.address,
            peer_address=host.peer_address or host.address,
            listen_address=listen,
            peer_listen_address=peer_listen or listen,
            client_port=host.client_port,
            peer_port=host.peer_port,
            metrics_port=host.metrics_port,
            labels=tuple(host.labels.items()),
            connection=host.connection,
            service=host.service,
            ssh=_resolve_ssh(self.file.ssh, host.ssh, host.address),
            paths=self._resolve_paths(host),
            login=self.file.client_login,
            metrics_address=_resolve_metrics_address(host, listen) if monitoring else _get_named_metrics_address(host),
            metrics_scheme=monitoring.metrics.scheme if monitoring else "http",
        )

    def _wildcard_address(self) -> str:
        """The listen address of a host whose address is a name: :: only if the file's IP addresses are all IPv6."""
        ip_addresses = [
            address
            for host in self.file.hosts
            for address in (host.address, host.peer_address)
            if address and is_ip_address(address)
        ]
        is_ipv6_only = ip_addresses and all(ipaddress.ip_address(address).version == 6 for address in ip_addresses)
        return "::" if is_ipv6_only else "0.0.0.0"  # noqa: S104 - the documented default for names; TLS guards the port

    def _resolve_paths(self, host: HostSection) -> HostPaths:
        prefix, etcd = host.prefix or "", self.file.etcd
        install_dir = "/opt/etcd-flows/bin" if etcd.existing else etcd.install_dir
        return HostPaths(
            prefix=prefix,
            install_dir=prefix + install_dir,
            pki_dir=prefix + etcd.pki_dir,
            env_file=f"{prefix}{etcd.config_dir}/etcd.env",
            etcdctl_env=f"{prefix}{etcd.config_dir}/etcdctl.env",
            unit_file=f"{prefix}/etc/systemd/system/etcd.service",
            data_dir=("" if etcd.existing else prefix) + (host.data_dir or etcd.data_dir),
            record_dir=f"{prefix}/var/lib/etcd-flows",
            etcdctl_wrapper=f"{prefix}/usr/local/bin/etcdctl",
        )

    def _resolve_machine(self, machine: str, ssh: SshSection, local_ssh: SshSection) -> Host:
        """A host of the file, this machine (``local_ssh``) or any other; login settings are merged as for members."""
        member = next((host for host in self.file.hosts if host.name == machine), None)
        if member is not None:
            return self._resolve_host(member.model_copy(update={"ssh": _merge_ssh_sections(member.ssh, ssh)}))
        # The section is not validated: an address need not be a valid member name.
        if machine == "local":
            local_host = HostSection.model_construct(
                name="local", address="127.0.0.1", ssh=local_ssh, connection="local"
            )
            return self._resolve_host(local_host)
        return self._resolve_host(HostSection.model_construct(name=machine, address=machine, ssh=ssh))

    def _resolve_hook(self, hook: HookSection) -> RestoreHook:
        host = self._resolve_machine(hook.machine, hook.ssh, SshSection(sudo="none"))
        return RestoreHook(hook.name, host, hook.command, hook.timeout, tuple(sorted(hook.secrets.items())))

    def _resolve_drill_host(self) -> DrillHost | None:
        drill = self.file.drill
        if drill.machine == "local":
            return None
        ssh = _merge_ssh_sections(SshSection(sudo="none"), drill.ssh)
        host = HostSection.model_construct(name=drill.machine, address=drill.machine, ssh=ssh)
        return DrillHost(self._resolve_host(host), drill.directory)

    def _resolve_monitoring_host(self, monitoring: MonitoringSettings) -> MonitoringHost | None:
        section = monitoring.host
        if section is None:
            return None
        return MonitoringHost(
            host=self._resolve_machine(section.machine, section.ssh, SshSection()),
            listen_address=section.listen_address,
            prometheus=monitoring.prometheus,
            alertmanager=monitoring.alertmanager,
            node_exporter=monitoring.node_exporter,
            grafana=monitoring.grafana,
            receivers=self._list_receivers(),
            rules=monitoring.rules,
        )


#: Puts back the manifests that ``stop_control_plane`` has put aside, see ``tasks/machines/hosts/kinds/static_pod.sh``.
_START_API_SERVER = "pod_back kube-apiserver.yaml"
_START_CONTROLLERS = "pod_back kube-controller-manager.yaml; pod_back kube-scheduler.yaml"


def _static_pod_hooks(name: str, command: str, hosts: Iterable[Host]) -> Iterator[RestoreHook]:
    """Hooks that stop or start Kubernetes on the hosts of kubeadm's members."""
    for host in hosts:
        if host.is_kubeadm_node:
            yield RestoreHook(f"{name}-{host.name}", host, command, timeout=120.0, is_built_in=True)


def _merge_ssh_sections(defaults: SshSection, overrides: SshSection) -> SshSection:
    """Login settings, key by key: those set in ``overrides``, else those of ``defaults``."""
    return defaults.model_copy(update={name: getattr(overrides, name) for name in overrides.model_fields_set})


def _resolve_ssh(cluster_ssh: SshSection, host_ssh: SshSection, address: str) -> SshSettings:
    ssh = _merge_ssh_sections(cluster_ssh, host_ssh)
    return SshSettings(
        **{**dict(ssh), "address": ssh.address or address, "jump": _resolve_jump_host(ssh.jump, ssh.user)}
    )


def _resolve_jump_host(jump: JumpSection | None, user: str) -> JumpHost | None:
    if jump is None:
        return None
    user = jump.user or user
    return JumpHost(**{**dict(jump), "user": user, "jump": _resolve_jump_host(jump.jump, user)})


def _get_named_metrics_address(host: HostSection) -> str | None:
    is_usable = host.metrics_address and not ipaddress.ip_address(host.metrics_address).is_unspecified
    return host.metrics_address if is_usable else None


def _resolve_metrics_address(host: HostSection, listen: str) -> str | None:
    """An IP address that belongs to this host only, or None if the file has none."""
    for address in (host.metrics_address, listen, host.address):
        explicit = address is not None and address == host.metrics_address
        if address and is_ip_address(address) and (explicit or not ipaddress.ip_address(address).is_unspecified):
            return address
    return None
