"""What a restore or a repair gives the members if the cluster file is outdated: the settings that the hosts have."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from typing import Any
from urllib.parse import urlsplit

from pydantic import ValidationError

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.etcd import EtcdSettings, PkiSettings
from tasks.base.config.setting_history import FileStatus
from tasks.base.config.shared_settings import name_entry, name_item
from tasks.base.config.values import PathContext
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.history_file import list_replaced_digests
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.install.host_steps import desired_config_files

#: The variable in a member's env file or unit for each key of ``etcd``.
_VARIABLES = {
    "quota": "ETCD_QUOTA_BACKEND_BYTES",
    "heartbeat_ms": "ETCD_HEARTBEAT_INTERVAL",
    "election_ms": "ETCD_ELECTION_TIMEOUT",
    "snapshot_count": "ETCD_SNAPSHOT_COUNT",
    "tls_min_version": "ETCD_TLS_MIN_VERSION",
    "log_level": "ETCD_LOG_LEVEL",
    "memory_low": "MemoryLow",
    "user": "User",
}
_PORT_VARIABLES = {
    "client_port": "ETCD_ADVERTISE_CLIENT_URLS",
    "peer_port": "ETCD_LISTEN_PEER_URLS",
    "metrics_port": "ETCD_LISTEN_METRICS_URLS",
}


def keep_present_settings(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Cluster:
    """Return the cluster with the hosts' values for its outdated settings, as far as a host still has any. Pure."""
    status = cluster.file_status
    if not status.outdated or cluster.is_externally_managed:
        return cluster
    variables = {host.name: _read_variables(host, facts[host.name]) for host in cluster.with_only_hosts(facts).hosts}
    etcd, hosts = cluster.etcd, cluster.hosts
    if present := next((values for values in variables.values() if "ETCD_NAME" in values), None):
        etcd = _keep_etcd_settings(etcd, present, status)
        hosts = tuple(_keep_metrics_scheme(host, present, status) for host in hosts)
    hosts = tuple(_keep_listeners(host, variables.get(host.name, {}), status) for host in hosts)
    return replace(cluster, etcd=etcd, hosts=hosts, pki=_omit_outdated_grants(cluster.pki, status))


def list_replaced_settings(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Iterator[str]:
    """Yield the settings that the file would return to a value which release 0.3.0 has recorded as replaced. Pure."""
    for host in cluster.with_only_hosts(facts).hosts:
        digests = list_replaced_digests(host, facts[host.name])
        if not digests:
            continue
        present, desired = _read_variables(host, facts[host.name]), dict[str, str]()
        for file in desired_config_files(with_installed_version(cluster, facts), host, facts[host.name]):
            if file.path in (host.paths.unit_file, host.paths.env_file):
                desired |= parse_env_file(file.content.decode())
        for variable in present.keys() | desired.keys():
            line = f"{variable}={desired[variable]}" if variable in desired else variable
            if present.get(variable) != desired.get(variable) and sha256(line.encode()).hexdigest() in digests:
                yield _name_setting(variable, host, is_extra=variable in cluster.etcd.extra or variable not in desired)


def _name_setting(variable: str, host: Host, *, is_extra: bool) -> str:
    if variable.startswith("ETCD_AUTO_COMPACTION_"):
        return "etcd.auto_compaction"
    other_name = name_entry("etcd.extra", variable) if is_extra else f"{name_entry('hosts', host.name)}.settings"
    return next((f"etcd.{key}" for key, name in _VARIABLES.items() if name == variable), other_name)


def _read_variables(host: Host, facts: HostFacts) -> dict[str, str]:
    paths = [path for path in (host.paths.unit_file, host.paths.env_file) if path in facts.files]
    return {name: value for path in paths for name, value in parse_env_file(facts.file(path).text).items()}


def _keep_etcd_settings(etcd: EtcdSettings, present: Mapping[str, str], status: FileStatus) -> EtcdSettings:
    values: dict[str, Any] = {key: present.get(variable) for key, variable in _VARIABLES.items()}
    values["auto_compaction"] = {
        key: present.get(f"ETCD_AUTO_COMPACTION_{key.upper()}") for key in ("mode", "retention")
    }
    values["corruption_checks"] = _has_corruption_checks(present)
    for key, value in values.items():
        if status.is_outdated_in(f"etcd.{key}"):
            with suppress(ValidationError):  # it was edited on the host
                settings = EtcdSettings.model_validate({key: value}, context=PathContext())
                etcd = etcd.model_copy(update={key: getattr(settings, key)})
    names = {name for name in {*present, *etcd.extra} if name_entry("etcd.extra", name) in status.outdated}
    if "monitoring" in status.outdated or status.is_outdated_in("monitoring.metrics.detail"):
        names.add("ETCD_METRICS")
        if "monitoring.metrics.detail" in status.file.digests:
            present = {"ETCD_METRICS": "basic", **present}
    extra = {name: value for name, value in etcd.extra.items() if name not in names}
    return etcd.model_copy(update={"extra": extra | {name: present[name] for name in sorted(names & present.keys())}})


def _has_corruption_checks(present: Mapping[str, str]) -> bool:
    """Etcd 3.5 has a variable for the check at its start, later versions a feature gate."""
    has_gate = "InitialCorruptCheck=true" in present.get("ETCD_FEATURE_GATES", "")
    return has_gate or "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK" in present


def _keep_metrics_scheme(host: Host, present: Mapping[str, str], status: FileStatus) -> Host:
    """Also a new host serves its metrics like the others, and not to the network unless they do."""
    if not status.outdated & {"monitoring", "monitoring.metrics.scheme"}:
        return host
    scheme = present.get("ETCD_LISTEN_METRICS_URLS", "").partition(",")[2].partition(":")[0]
    changes: dict[str, Any] = {"metrics_scheme": scheme} if scheme in ("http", "https") else {"metrics_address": None}
    return replace(host, **changes)


def _keep_listeners(host: Host, present: Mapping[str, str], status: FileStatus) -> Host:
    """Keep ports and metrics, but not the host's addresses: it may no longer have those that it had."""
    entry, changes = name_entry("hosts", host.name), dict[str, Any]()
    with suppress(KeyError, ValueError):  # the host is new, or its file was edited
        for key, variable in _PORT_VARIABLES.items():
            if status.is_outdated_in(f"{entry}.{key}"):
                changes[key] = urlsplit(present[variable].partition(",")[0]).port or getattr(host, key)
        has_same_address = urlsplit(present["ETCD_ADVERTISE_CLIENT_URLS"]).hostname == host.address
        is_outdated = status.is_outdated_in("monitoring.metrics.scheme", f"{entry}.metrics_address")
        if has_same_address and (is_outdated or "monitoring" in status.outdated):
            url = urlsplit(present["ETCD_LISTEN_METRICS_URLS"].partition(",")[2])
            changes |= {"metrics_address": url.hostname, "metrics_scheme": url.scheme or "http"}
    return replace(host, **changes)


def _omit_outdated_grants(pki: PkiSettings, status: FileStatus) -> PkiSettings:
    """No host gets the CA's key, and no certificate a name, that the current file has taken away."""
    names = tuple(name for name in pki.extra_sans if name_item("pki.extra_sans", name) not in status.outdated)
    ca_key = "operator" if "pki.ca_key" in status.outdated else pki.ca_key
    return pki.model_copy(update={"extra_sans": names, "ca_key": ca_key})
