"""Checks that concern several keys of a cluster file: settings that conflict, and known risks."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Sequence
from typing import Literal

from tasks.config.cluster import Host
from tasks.config.host_checks import ConfigCheckContext, report_host_problems
from tasks.config.hosts import SshSection
from tasks.config.monitoring import AlertReceiver, MonitoringSettings
from tasks.config.problems import KeyPath
from tasks.config.restore import HookSection
from tasks.config.snapshots import S3_ARCHIVE_CLASSES, StoreSettings

# As a data directory, these would get etcd's user as owner and mode 0700, which would break the host.
_SYSTEM_DIRS = frozenset(
    f"/{name}"
    for names in (
        "bin boot dev etc home lib lib64 media mnt opt proc root run sbin srv sys tmp usr var",
        "usr/lib usr/local var/cache var/lib var/log var/run var/tmp",
    )
    for name in names.split()
)


#: Settings of `etcd` that matter if another tool has set it up.
_OF_EXISTING = {"existing", "data_dir", "version", "release", "start_timeout"}


def report_config_problems(checked: ConfigCheckContext, *, hosts: bool) -> None:
    """Report all settings that conflict, and known risks.

    Args:
        hosts: Whether the file has a usable list of hosts.
    """
    if hosts:
        report_host_problems(checked)
    if checked.file.endpoints:
        _endpoints(checked)
    if checked.file.etcd.existing:
        _existing(checked)
    for index, host in checked.hosts:
        _data_dir(checked, index, host)
    _etcd(checked)
    _version(checked)
    pki = checked.cluster.pki
    if pki.leaf_days > pki.ca_days:
        checked.add_problem(("pki", "leaf_days"), "longer than the CA's validity", "at most pki.ca_days")
    _snapshots(checked)
    _hooks(checked, "before_stop")
    _hooks(checked, "after_verification")
    _drill(checked)
    _monitoring(checked)


def _endpoints(checked: ConfigCheckContext) -> None:
    """Members that another tool manages; nothing that needs a host can be set for them."""
    file, path = checked.file, ("endpoints",)
    if file.hosts:
        checked.add_problem(
            path, "a cluster has either `hosts` or `endpoints`", "remove the endpoints: hosts allow more"
        )
    if len({*file.endpoints}) < len(file.endpoints):
        checked.add_problem(path, "the same endpoint twice", "one for each member")
    if file.client_certificate is None and any(url.startswith("https://") for url in file.endpoints):
        text = "https needs a client certificate"
        checked.add_problem(path, text, "client_certificate: {ca: ca.crt, cert: healthcheck-client.crt, key: ...}")
    _no_monitoring_host(checked, "a monitoring host needs `hosts`")


def _no_monitoring_host(checked: ConfigCheckContext, why: str) -> None:
    if checked.file.monitoring and checked.file.monitoring.host:
        hint = "leave it out; the command `monitoring` writes files for your own Prometheus"
        checked.add_problem(("monitoring", "host"), why, hint)


def _existing(checked: ConfigCheckContext) -> None:
    """An etcd that another tool has set up: only few settings of it have an effect."""
    for name in sorted(checked.file.etcd.model_fields_set - _OF_EXISTING):
        text = "this has no effect, since another tool has set up etcd (etcd.existing)"
        checked.add_problem(("etcd", name), text, "leave it out", "warning")
    for index, host in enumerate(checked.file.hosts):
        if host.prefix or host.service == "supervisor":
            key = "prefix" if host.prefix else "service"
            checked.add_problem(("hosts", index, key), "this can't be used with etcd.existing", "leave it out")
    _no_monitoring_host(checked, "a monitoring host can't be set up for an etcd that another tool has set up")


def _unique(
    checked: ConfigCheckContext, path: KeyPath, kind: str, named: Sequence[StoreSettings | HookSection | AlertReceiver]
) -> None:
    seen: set[str] = set()
    for index, one in enumerate(named):
        if one.name in seen:
            checked.add_problem((*path, index, "name"), f"another {kind} has the name {one.name}", "use another name")
        seen.add(one.name)


def _local_login(checked: ConfigCheckContext, path: KeyPath, machine: str, ssh: SshSection) -> None:
    if machine == "local" and ssh.model_fields_set:
        checked.add_problem((*path, "ssh"), "there is no login on `local`", "leave ssh out, or set `machine: ADDRESS`")


def _inside(path: str, parent: str) -> bool:
    return path == parent or path.startswith(parent + "/")


def _data_dir(checked: ConfigCheckContext, index: int, host: Host) -> None:
    own = checked.file.hosts[index].data_dir
    key: KeyPath = ("hosts", index, "data_dir") if own else ("etcd", "data_dir")
    paths, data = host.paths, host.paths.data_dir
    if data.removeprefix(paths.prefix) in _SYSTEM_DIRS:
        checked.add_problem(
            key, "a system directory cannot be etcd's data directory", "use one below it: /var/lib/etcd"
        )
    others = {
        "etcd.pki_dir": paths.pki_dir,
        "etcd.config_dir": paths.env_file.rpartition("/")[0],
        "etcd.install_dir": paths.install_dir,
        "the record directory /var/lib/etcd-flows": paths.record_dir,
    }
    for name, other in others.items():
        if _inside(data, other) or (_inside(other, data) and data.removeprefix(paths.prefix) not in _SYSTEM_DIRS):
            checked.add_problem(key, f"the data directory and {name} must not contain each other", None)


def _etcd(checked: ConfigCheckContext) -> None:
    etcd = checked.cluster.etcd
    if etcd.election_ms < 5 * etcd.heartbeat_ms:
        checked.add_problem(
            ("etcd", "election_ms"),
            f"{etcd.election_ms} ms is less than five heartbeat intervals of {etcd.heartbeat_ms} ms; etcd would not "
            "start",
            f"{10 * etcd.heartbeat_ms} or more (ten heartbeat intervals)",
        )
    elif etcd.election_ms < 10 * etcd.heartbeat_ms:
        checked.add_problem(
            ("etcd", "election_ms"),
            f"less than ten heartbeat intervals of {etcd.heartbeat_ms} ms: even a short delay causes elections",
            f"{10 * etcd.heartbeat_ms} or more",
            "warning",
        )
    if etcd.quota > 8 * 2**30:
        checked.add_problem(
            ("etcd", "quota"),
            "more than the 8GiB that etcd suggests: startup, snapshots and restores take longer",
            None,
            "warning",
        )
    path: KeyPath = ("etcd", "auto_compaction", "retention")
    mode, retention = etcd.auto_compaction.mode, etcd.auto_compaction.retention
    bare = re.fullmatch(r"\d+", retention) is not None
    if mode == "revision" and not bare:
        checked.add_problem(
            path, "with `mode: revision`, this must be a number of revisions", "1000, or mode: periodic"
        )
    if mode == "periodic" and bare and int(retention) != 0:
        checked.add_problem(path, "a duration needs a unit", f"{retention}h, or mode: revision")


def _version(checked: ConfigCheckContext) -> None:
    """Report releases with known bugs (etcd docs, upgrade and security notes; etcd #20650, CVE-2026-33413)."""
    release, path = checked.cluster.release, ("etcd", "version")
    numbers, _, pre_release = release.version.partition("-")
    _, minor, patch = (int(part) for part in numbers.split("."))
    if not release.version_set and release.sha256:
        checked.add_problem(
            ("etcd", "release", "sha256"),
            "a checksum belongs to one version, and no version is set",
            "set etcd.version to the version of that tarball",
            "warning",
        )
    if pre_release:
        checked.add_problem(path, "a pre-release, not meant for production", None, "warning")
    safe, closed = {5: (23, 28), 6: (5, 9)}.get(minor, (0, 0))
    if patch < safe:
        text = f"releases before 3.{minor}.{safe} can corrupt data while defragmenting"
        checked.add_problem(path, text, f"use the newest 3.{minor}", "warning")
    elif patch < closed:
        text = f"releases before 3.{minor}.{closed} let clients exceed their permissions if etcd's authentication is on"
        checked.add_problem(path, text, f"use the newest 3.{minor}", "warning")
    for name in checked.cluster.etcd.extra:
        if release.version_set and minor >= 7 and name.startswith("ETCD_EXPERIMENTAL_"):
            text = "etcd 3.7 has no experimental settings and would not start"
            checked.add_problem(("etcd", "extra", name), text, "see its upgrade notes")
    if release.source.startswith("http://") and release.sha256 is None:
        checked.add_problem(
            ("etcd", "release", "source"),
            "over plain http the checksums can be forged together with the release",
            "use https, or pin etcd.release.sha256",
            "warning",
        )


def _snapshots(checked: ConfigCheckContext) -> None:
    snapshots = checked.cluster.snapshots
    _unique(checked, ("snapshots", "stores"), "store", snapshots.stores)
    places: dict[tuple[str, ...], str] = {}
    for index, store in enumerate(snapshots.stores):
        path: KeyPath = ("snapshots", "stores", index)
        _store(checked, path, store)
        # Two stores in the same place have only one copy, and every backup would fail in the second store.
        place = _place(store)
        if place and places.setdefault(place, store.name) != store.name:
            text = f"the same place as the store {places[place]}: one copy would count as two"
            checked.add_problem(path, text, "use another place, or leave it out")


def _place(store: StoreSettings) -> tuple[str, ...]:
    if store.s3 is not None:
        return ((store.s3.endpoint or "").rstrip("/"), store.s3.bucket, store.s3.prefix)
    return (os.path.normpath(store.directory),) if store.directory is not None else ()


def _store(checked: ConfigCheckContext, path: KeyPath, store: StoreSettings) -> None:
    if (store.directory is None) == (store.s3 is None):
        both = "both are set" if store.s3 else "neither is set"
        checked.add_problem(path, f"a store is either a directory or s3; {both}", "directory: /srv/backups")
    s3, snapshots = store.s3, checked.cluster.snapshots
    if s3 is None:
        return
    if (s3.access_key is None) != (s3.secret_key is None):
        checked.add_problem((*path, "s3"), "access_key and secret_key belong together", "set both, or neither")
    if s3.access_key and s3.profile:
        checked.add_problem((*path, "s3", "profile"), "credentials are set twice: keys and a profile", "leave one out")
    if s3.endpoint and s3.endpoint.startswith("http://") and not snapshots.encryption.enabled:
        text = "over plain http the whole content of the cluster can be read in transit"
        checked.add_problem((*path, "s3", "endpoint"), text, "use https, or snapshots.encryption", "warning")
    if s3.storage_class in S3_ARCHIVE_CLASSES:
        text = "archived snapshots can't be verified, and a restore has to wait for hours until they can be read"
        checked.add_problem((*path, "s3", "storage_class"), text, "STANDARD_IA, or GLACIER_IR", "warning")
    max_age = snapshots.retention.max_age
    if s3.lock != "none" and max_age and s3.lock_for > max_age:
        text = f"objects in {store.name} stay locked for longer than max_age"
        key = ("snapshots", "retention", "max_age")
        checked.add_problem(key, text, "a lock_for of at most max_age", "warning")


def _hooks(checked: ConfigCheckContext, which: Literal["before_stop", "after_verification"]) -> None:
    path: KeyPath = ("restore", which)
    hooks: tuple[HookSection, ...] = getattr(checked.file.restore, which)
    _unique(checked, path, "hook", hooks)
    for index, hook in enumerate(hooks):
        _local_login(checked, (*path, index), hook.machine, hook.ssh)


def _drill(checked: ConfigCheckContext) -> None:
    drill, place = checked.file.drill, checked.cluster.drill_host
    _local_login(checked, ("drill",), drill.machine, drill.ssh)
    for _, host in checked.hosts if place else ():
        if drill.machine == host.name or (place and place.host.ssh.address in (host.address, host.ssh.address)):
            checked.add_problem(
                ("drill", "machine"),
                f"that is {host.name}, a member's machine",
                "a rehearsal would compete with the member for disk and memory; use a machine without a member",
            )


def _monitoring(checked: ConfigCheckContext) -> None:
    monitoring = checked.file.monitoring
    if monitoring is not None:
        _monitoring_section(checked, monitoring)
    for index, host in checked.hosts:
        key: KeyPath = ("hosts", index, "metrics_address")
        if monitoring is not None:
            _metrics_address(checked, key, host)
        elif checked.file.hosts[index].metrics_address:
            checked.add_problem(key, "has no effect without a `monitoring` section", "monitoring: {}", "warning")


def _metrics_address(checked: ConfigCheckContext, key: KeyPath, host: Host) -> None:
    if host.metrics_address is None:
        if host.address.endswith(".invalid"):  # placeholder for an address that could not be read (RFC 6761, 6.4)
            return
        checked.add_problem(
            key,
            "required, since neither address nor listen_address is a single IP address",
            "the IP address at which Prometheus reaches the host: 10.0.0.11",
        )
    elif ipaddress.ip_address(host.metrics_address).is_unspecified:
        # It would use the port on loopback, too, where all flows check the member's health over plain http.
        checked.add_problem(key, "can't be all addresses, since loopback has its own listener", "10.0.0.11")
    elif host.metrics_scheme == "https" and host.metrics_address == host.loopback_address:
        checked.add_problem(
            key, "this loopback address serves plain http, which the flows need", "another address for https"
        )


def _monitoring_section(checked: ConfigCheckContext, monitoring: MonitoringSettings) -> None:
    path: KeyPath = ("monitoring",)
    _unique(checked, (*path, "receivers"), "receiver", monitoring.receivers)
    for index, receiver in enumerate(monitoring.receivers):
        _receiver(checked, (*path, "receivers", index), receiver)
    if monitoring.host is None or checked.cluster.monitoring_host is None:
        if monitoring.receivers:
            text = "nobody is notified without a monitoring host"
            checked.add_problem((*path, "receivers"), text, "host: {machine: 10.0.0.21}", "warning")
        return
    _local_login(checked, (*path, "host"), monitoring.host.machine, monitoring.host.ssh)
    host = checked.cluster.monitoring_host.host
    if host.service != "systemd":
        checked.add_problem((*path, "host", "machine"), "the monitoring host must have systemd", "another machine")
    if not ipaddress.ip_address(monitoring.host.listen_address).is_loopback:
        text = "anyone who can reach that address sees all metrics and can silence alerts"
        remedy = "leave it out, and put a proxy with a login on that machine"
        checked.add_problem((*path, "host", "listen_address"), text, remedy, "warning")
    _ports(checked, monitoring, host)


def _receiver(checked: ConfigCheckContext, path: KeyPath, receiver: AlertReceiver) -> None:
    ways = ("webhook", "slack", "pagerduty", "opsgenie", "email")
    given = [name for name in ways if getattr(receiver, name) is not None]
    if len(given) != 1:
        found = " and ".join(given) or "none"
        text = f"a receiver needs exactly one of {', '.join(ways[:-1])} and {ways[-1]}; found {found}"
        checked.add_problem(path, text, "webhook: {url: https://alerts.example.com/}")
    hook, mail = receiver.webhook, receiver.email
    if hook and (hook.url is None) == (hook.secret_url is None):
        checked.add_problem((*path, "webhook"), "set one of url and secret_url", "url: https://alerts.example.com/")
    if mail and (mail.user is None) != (mail.password is None):
        checked.add_problem((*path, "email"), "user and password belong together", "set both, or neither")


def _ports(checked: ConfigCheckContext, monitoring: MonitoringSettings, host: Host) -> None:
    taken: dict[int, str] = {}
    if host in checked.cluster.hosts:
        taken = {host.client_port: "clients", host.peer_port: "peers", host.metrics_port: "etcd's metrics"}
    for name in ("prometheus", "alertmanager", "node_exporter"):
        port = getattr(monitoring, name).port
        if port in taken:
            checked.add_problem(
                ("monitoring", name, "port"), f"{port} is used twice, also for {taken[port]}", "another port"
            )
        taken[port] = name
