"""Renders all files that configure a member, with pure functions: the same cluster file gives the same bytes.

Layout and order of the settings are the same as etcdadm's, which operators know; settings that etcdadm does not write
follow at the end. GOMAXPROCS, which etcdadm sets to the number of CPUs, is omitted: that is Go's default, and a fixed
number would prevent newer Go versions from following the CPU limit of a cgroup.
"""

import ipaddress

from tasks.base.config.cluster import Cluster, Host, bracket_ipv6
from tasks.errors import InputError
from tasks.machines.hosts.env_file import render_env_file
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.install.etcdctl_files import render_etcdctl_env, render_etcdctl_wrapper
from tasks.machines.releases.etcd_versions import VersionFeatures, version_features
from tasks.machines.ssh.shell import FileWrite


def _client_listen_urls(host: Host) -> str:
    """URLs for client traffic: the listen address, and the member's loopback address for tools on the host itself."""
    listen = ipaddress.ip_address(host.listen_address)
    loopback = () if listen.is_unspecified or listen.is_loopback else (host.loopback_address,)
    return ",".join(
        f"https://{bracket_ipv6(address)}:{host.client_port}" for address in (host.listen_address, *loopback)
    )


def render_etcd_env(cluster: Cluster, host: Host) -> str:
    """``etcd.env`` of one member: all settings except those of its timeline, which are in the state file.

    Raises:
        InputError: ``etcd.extra`` contains settings that this version does not accept.
    """
    features = version_features(cluster.release.version)
    problems = unsupported_setting_errors(cluster)
    if problems:
        raise InputError("; ".join(problems), remedy="correct the cluster file")
    pki = host.paths.pki_dir
    # On loopback for the flows' gates, and at the metrics address for Prometheus. With https, the latter uses the
    # client listener's certificates, and also requires a client certificate (embed/etcd.go, serveMetrics, 3.5 to 3.7).
    metrics = dict.fromkeys((host.metrics_url, host.scrape_url))
    etcdadm_settings = (
        ("ETCD_NAME", host.name),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", host.peer_url),
        ("ETCD_LISTEN_PEER_URLS", f"https://{bracket_ipv6(host.peer_listen_address)}:{host.peer_port}"),
        ("ETCD_CLIENT_CERT_AUTH", "true"),
        ("ETCD_PEER_CERT_FILE", f"{pki}/peer.crt"),
        ("ETCD_PEER_KEY_FILE", f"{pki}/peer.key"),
        ("ETCD_PEER_TRUSTED_CA_FILE", f"{pki}/ca.crt"),
        ("ETCD_ADVERTISE_CLIENT_URLS", host.client_url),
        ("ETCD_LISTEN_CLIENT_URLS", _client_listen_urls(host)),
        ("ETCD_PEER_CLIENT_CERT_AUTH", "true"),
        ("ETCD_CERT_FILE", f"{pki}/server.crt"),
        ("ETCD_KEY_FILE", f"{pki}/server.key"),
        ("ETCD_TRUSTED_CA_FILE", f"{pki}/ca.crt"),
        ("ETCD_STRICT_RECONFIG_CHECK", "true"),
        ("ETCD_LOGGER", "zap"),
        ("ETCD_LOG_OUTPUTS", "stderr"),
        ("ETCD_LISTEN_METRICS_URLS", ",".join(dict.fromkeys(metrics))),
    )
    rows = {**dict((*etcdadm_settings, *_tuning_settings(cluster, features))), **cluster.etcd.extra}
    header = (
        f"# Member {host.name} of etcd cluster {cluster.name}, etcd {cluster.release.version}.\n# "
        f"{MANAGED_FILE_HEADER}\n"
    )
    return header + render_env_file(rows.items())


def _tuning_settings(cluster: Cluster, features: VersionFeatures) -> tuple[tuple[str, str], ...]:
    """Settings that etcdadm does not write, if this version supports them."""
    etcd = cluster.etcd
    rows = [
        ("ETCD_LOG_LEVEL", etcd.log_level),
        ("ETCD_QUOTA_BACKEND_BYTES", str(etcd.quota)),
        ("ETCD_AUTO_COMPACTION_MODE", etcd.auto_compaction.mode),
        ("ETCD_AUTO_COMPACTION_RETENTION", etcd.auto_compaction.retention),
        ("ETCD_HEARTBEAT_INTERVAL", str(etcd.heartbeat_ms)),
        ("ETCD_ELECTION_TIMEOUT", str(etcd.election_ms)),
    ]
    rows += [("ETCD_PEER_CERT_ALLOWED_HOSTNAME", name) for name in etcd.allowed_peer_names]
    if cluster.metrics_detail != "basic":
        rows.append(("ETCD_METRICS", cluster.metrics_detail))
    if etcd.snapshot_count is not None:
        rows.append(("ETCD_SNAPSHOT_COUNT", str(etcd.snapshot_count)))
    if features.tls_min_version:
        rows.append(("ETCD_TLS_MIN_VERSION", etcd.tls_min_version))
    if etcd.corruption_checks:
        rows.extend(features.corruption_checks)
    return tuple(rows)


def unsupported_setting_errors(cluster: Cluster) -> tuple[str, ...]:
    """Settings in the cluster file that this version of etcd does not accept: one sentence each.

    Raises:
        InputError: The version is not supported.
    """
    features = version_features(cluster.release.version)
    errors: list[str] = []
    for name in cluster.etcd.extra:
        if name.startswith("ETCD_EXPERIMENTAL_") and not features.experimental_flags:
            errors.append(f"{name} was removed in etcd 3.7 (this cluster is to run etcd {features.version})")
        elif name == "ETCD_ENABLE_V2" and not features.v2_api:
            errors.append(f"{name} was removed in etcd 3.6 (this cluster is to run etcd {features.version})")
    if cluster.etcd.tls_min_version != "TLS1.2" and not features.tls_min_version:
        errors.append(
            f"etcd {features.version} has no --tls-min-version (it came with 3.5.8), so TLS1.3 can't be required"
        )
    return tuple(errors)


def member_config_paths(host: Host) -> tuple[str, ...]:
    """Paths of the files of :func:`render_config_files`; they do not depend on the version of etcd."""
    paths = host.paths
    return paths.env_file, paths.etcdctl_env, paths.etcdctl_wrapper, *get_host_kind(host).service_paths


def render_config_files(cluster: Cluster, host: Host, facts: HostFacts | None = None) -> tuple[FileWrite, ...]:
    """Every configuration file of one member.

    Args:
        facts: If they show that /usr/local is read-only, as on Flatcar, the wrapper is left out: no flow needs it.

    Raises:
        InputError: The wrapper would overwrite the program that it calls, or a setting is invalid.
        Refused: Another tool has set up the member.
    """
    paths = host.paths
    if paths.etcdctl_wrapper == f"{paths.install_dir}/etcdctl":
        raise InputError(
            f"install_dir {paths.install_dir} is also where root's etcdctl wrapper goes: it would overwrite etcdctl",
            host=host.name,
            remedy="choose another install_dir, such as /opt/bin",
        )
    kind = get_host_kind(host)
    owner = kind.file_owner
    wrapper = FileWrite(paths.etcdctl_wrapper, render_etcdctl_wrapper(cluster, host).encode(), 0o755, owner, owner)
    return (
        FileWrite(paths.env_file, render_etcd_env(cluster, host).encode(), 0o640, owner, kind.get_data_owner(cluster)),
        FileWrite(paths.etcdctl_env, render_etcdctl_env(cluster, host).encode(), 0o600, owner, owner),
        *(() if facts and facts.wrapper_read_only else (wrapper,)),
        kind.render_service_file(cluster),
    )


def check_extra_settings(cluster: Cluster) -> None:
    """Refuse a cluster file whose ``etcd.extra`` is invalid for its version."""
    problems = unsupported_setting_errors(cluster)
    if problems:
        raise InputError("; ".join(problems), remedy="correct the cluster file")
