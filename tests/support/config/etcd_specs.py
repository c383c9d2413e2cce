"""Clusters and hosts as the loader would build them, without a cluster file."""

from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from tasks.base.config.cluster import Cluster, Host, HostPaths, SshSettings
from tasks.base.config.etcd import EtcdSettings, PkiSettings
from tasks.base.config.monitoring import MetricsSettings, MonitoringSettings
from tasks.base.config.release import ReleaseSpec
from tasks.base.config.snapshots import SnapshotSettings

LOCAL = SshSettings(address="127.0.0.1", user="me", known_hosts=Path("kh"), connect_timeout=5.0)


def make_paths(prefix: str = "") -> HostPaths:
    """Return the default paths of a host, below ``prefix``."""
    return HostPaths(
        prefix=prefix,
        install_dir=f"{prefix}/opt/bin",
        pki_dir=f"{prefix}/etc/etcd/pki",
        env_file=f"{prefix}/etc/etcd/etcd.env",
        etcdctl_env=f"{prefix}/etc/etcd/etcdctl.env",
        unit_file=f"{prefix}/etc/systemd/system/etcd.service",
        data_dir=f"{prefix}/var/lib/etcd",
        record_dir=f"{prefix}/var/lib/etcd-flows",
        etcdctl_wrapper=f"{prefix}/usr/local/bin/etcdctl",
    )


def make_host(name: str = "etcd-01", address: str = "10.0.0.11", **changes: Any) -> Host:
    """Return a local host with the default ports; ``changes`` replace its fields."""
    default_host = Host(
        name=name,
        address=address,
        peer_address=address,
        listen_address=address,
        peer_listen_address=address,
        client_port=2379,
        peer_port=2380,
        metrics_port=2381,
        labels=(),
        connection="local",
        service="systemd",
        ssh=LOCAL,
        paths=make_paths(),
    )
    return replace(default_host, **changes)


def make_etcd_settings(**changes: Any) -> EtcdSettings:
    """Return the default etcd settings with ``changes``."""
    return EtcdSettings(**{"start_timeout": 60.0, **changes})


def make_cluster(
    *hosts: Host,
    version: str = "3.6.16",
    source: str = "official",
    metrics: Literal["basic", "extensive"] = "basic",
    **changes: Any,
) -> Cluster:
    """Return the cluster prod-a, by default of three hosts; ``changes`` replace its etcd settings."""
    members = hosts or tuple(make_host(f"etcd-0{n}", f"10.0.0.1{n}") for n in (1, 2, 3))
    return Cluster(
        name="prod-a",
        hosts=members,
        release=ReleaseSpec(version, source, None, Path("cache")),
        etcd=make_etcd_settings(**changes),
        pki=PkiSettings(state_dir=Path("state")),
        snapshots=SnapshotSettings(schedule="0 */6 * * *"),
        monitoring=None if metrics == "basic" else MonitoringSettings(metrics=MetricsSettings(detail=metrics)),
    )
