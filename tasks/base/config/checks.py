"""Checks that concern several keys of a cluster file: settings that conflict, and known risks."""

import ipaddress
import os
import re
from collections.abc import Sequence
from typing import Literal

from tasks.base.config.client_checks import report_client_problems
from tasks.base.config.cluster import Host
from tasks.base.config.encryption import ENCRYPTION_CHOICE_REMEDY
from tasks.base.config.etcd_defects import describe_defects
from tasks.base.config.host_checks import ConfigCheckContext, report_host_problems
from tasks.base.config.hosts import SshSection
from tasks.base.config.monitoring import AlertReceiver, MonitoringSettings
from tasks.base.config.problems import KeyPath
from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tasks.base.config.restore import HookSection
from tasks.base.config.snapshots import S3_ARCHIVE_CLASSES, SERVER_SETTINGS, S3Settings, StoreSettings
from tasks.base.config.units import format_duration_setting

# As a data directory, these would get etcd's user as owner and mode 0700, which would break the host.
_SYSTEM_DIRS = frozenset(
    f"/{name}"
    for names in (
        "bin boot dev etc home lib lib64 media mnt opt proc root run sbin srv sys tmp usr var",
        "usr/lib usr/local var/cache var/lib var/log var/run var/tmp",
    )
    for name in names.split()
)


#: The oldest releases that know all settings which we write.
_OLDEST_MONITORING_VERSIONS = {"prometheus": (2, 43), "alertmanager": (0, 27)}


def report_config_problems(context: ConfigCheckContext, *, hosts: bool) -> None:
    """Report all settings that conflict, and known risks.

    Args:
        hosts: Whether the file has a usable list of hosts.
    """
    if hosts:
        report_host_problems(context)
    if context.file.endpoints:
        _report_endpoint_problems(context)
    if context.file.etcd.existing:
        _report_existing_etcd_problems(context)
    else:
        _forbid_plain_http(context)
    if context.file.ssh.alias:
        message = "this would be the login address of all hosts, and of the machines for hooks, drills and monitoring"
        context.add_problem(("ssh", "alias"), message, "leave it out here, and put it under the `ssh` of its machine")
    certificate = context.file.client_certificate
    if certificate and (certificate.cert is None) != (certificate.key is None):
        context.add_problem(("client_certificate",), "`cert` and `key` belong together", "set both, or neither")
    for index, host in context.hosts:
        _report_data_dir_problems(context, index, host)
    _report_etcd_problems(context)
    _report_version_problems(context)
    pki = context.cluster.pki
    if pki.leaf_days > pki.ca_days:
        context.add_problem(
            ("pki", "leaf_days"), "longer than the CA's validity", f"at most `leaf_days: {pki.ca_days}`"
        )
    report_client_problems(context)
    _report_snapshot_problems(context)
    _report_hook_problems(context, "before_stop")
    _report_hook_problems(context, "after_verification")
    _report_drill_problems(context)
    _report_monitoring_problems(context)
    _report_receivers_problems(context)
    if context.file.repair == "automatic" and context.cluster.is_externally_managed:
        context.add_problem(("repair",), "members that another tool manages are never repaired", "leave it out")


def _report_endpoint_problems(context: ConfigCheckContext) -> None:
    """Report problems of a cluster with ``endpoints``, which allows no setting that needs a host."""
    file, path = context.file, ("endpoints",)
    if file.hosts:
        context.add_problem(path, "a cluster has either `hosts` or `endpoints`", "leave it out: hosts allow more")
    if len({*file.endpoints}) < len(file.endpoints):
        context.add_problem(path, "the same endpoint twice", "one for each member")
    if file.client_certificate is None and any(url.startswith("https://") for url in file.endpoints):
        hint = "add `client_certificate: {ca: ca.crt}`, with cert and key if the members ask for a certificate"
        context.add_problem(path, "https needs the CA that has signed the members' certificates", hint)
    _forbid_monitoring_host(context, "a monitoring host needs `hosts`")


def _forbid_monitoring_host(context: ConfigCheckContext, message: str) -> None:
    if context.file.monitoring and context.file.monitoring.host:
        hint = "leave it out; the command monitoring writes files for your own Prometheus"
        context.add_problem(("monitoring", "host"), message, hint)


def _forbid_plain_http(context: ConfigCheckContext) -> None:
    for name in ("client_scheme", "peer_scheme"):
        if getattr(context.file.etcd, name) == "http":
            message = "this needs etcd.existing: clusters that etcd-flows sets up or adopts always use TLS"
            context.add_problem(("etcd", name), message, "leave it out")


def _report_existing_etcd_problems(context: ConfigCheckContext) -> None:
    """Report settings that conflict with ``etcd.existing``."""
    for index, host in enumerate(context.file.hosts):
        if host.service == "supervisor":
            context.add_problem(("hosts", index, "service"), "this can't be used with etcd.existing", "leave it out")
    _forbid_monitoring_host(context, "a monitoring host can't be set up for an etcd that another tool has set up")


def _report_duplicate_names(
    context: ConfigCheckContext,
    path: KeyPath,
    kind: str,
    sections: Sequence[StoreSettings | HookSection | AlertReceiver],
) -> None:
    names: set[str] = set()
    for index, section in enumerate(sections):
        if section.name in names:
            context.add_problem(
                (*path, index, "name"), f"another {kind} has the name {section.name}", "use another name"
            )
        names.add(section.name)


def _report_ssh_on_local_machine(context: ConfigCheckContext, path: KeyPath, machine: str, ssh: SshSection) -> None:
    if machine == "local" and ssh.model_fields_set:
        context.add_problem(
            (*path, "ssh"), "there is no login on `local`", "leave it out, or name a machine: `machine: 10.0.0.31`"
        )


def _is_inside(path: str, parent: str) -> bool:
    return path == parent or path.startswith(parent + "/")


def _report_data_dir_problems(context: ConfigCheckContext, index: int, host: Host) -> None:
    own_data_dir = context.file.hosts[index].data_dir
    key: KeyPath = ("hosts", index, "data_dir") if own_data_dir else ("etcd", "data_dir")
    paths, data_dir = host.paths, host.paths.data_dir
    if data_dir.removeprefix(paths.prefix) in _SYSTEM_DIRS:
        context.add_problem(
            key, "a system directory cannot be etcd's data directory", "use one below it: `/var/lib/etcd`"
        )
    other_dirs = {
        "etcd.pki_dir": paths.pki_dir,
        "etcd.config_dir": paths.env_file.rpartition("/")[0],
        "etcd.install_dir": paths.install_dir,
        "the record directory /var/lib/etcd-flows": paths.record_dir,
    }
    for name, other_dir in other_dirs.items():
        if _is_inside(data_dir, other_dir) or (
            _is_inside(other_dir, data_dir) and data_dir.removeprefix(paths.prefix) not in _SYSTEM_DIRS
        ):
            context.add_problem(
                key, f"the data directory and {name} must not contain each other", "use separate directories"
            )


def _report_etcd_problems(context: ConfigCheckContext) -> None:
    etcd = context.cluster.etcd
    election_hint = f"ten heartbeat intervals: `election_ms: {10 * etcd.heartbeat_ms}`"
    if etcd.heartbeat_ms > 5000:  # etcd refuses an election timeout above 50 s
        election_hint = "`heartbeat_ms: 100`"
    if etcd.election_ms < 5 * etcd.heartbeat_ms:
        context.add_problem(
            ("etcd", "election_ms"),
            f"{etcd.election_ms} ms is less than five heartbeat intervals of {etcd.heartbeat_ms} ms; etcd would not "
            "start",
            election_hint,
        )
    elif etcd.election_ms < 10 * etcd.heartbeat_ms:
        context.add_problem(
            ("etcd", "election_ms"),
            f"less than ten heartbeat intervals of {etcd.heartbeat_ms} ms: even a short delay causes elections",
            election_hint,
            "warning",
        )
    if etcd.quota > 8 * 2**30:
        context.add_problem(
            ("etcd", "quota"),
            "more than the 8GiB that etcd suggests: startup, snapshots and restores take longer",
            None,
            "warning",
        )
    path: KeyPath = ("etcd", "auto_compaction", "retention")
    mode, retention = etcd.auto_compaction.mode, etcd.auto_compaction.retention
    is_number = re.fullmatch(r"\d+", retention) is not None
    if mode == "revision" and not is_number:
        context.add_problem(
            path, "with `mode: revision`, this must be a number of revisions", "`retention: 1000`, or `mode: periodic`"
        )
    if mode == "periodic" and is_number and int(retention) != 0:
        context.add_problem(path, "a duration needs a unit", "`8h`, or `mode: revision`")


def _report_version_problems(context: ConfigCheckContext) -> None:
    """Report a release that has known defects, or can't be installed or started with these settings."""
    release, path = context.cluster.release, ("etcd", "version")
    numbers, _, pre_release = release.version.partition("-")
    minor = int(numbers.split(".")[1])
    if release.pins and release.version_set and release.version not in (pin.split("/")[0] for pin in release.pins):
        context.add_problem(
            ("etcd", "release", "sha256"),
            f"etcd {release.version} has no pinned checksum, so it can't be installed",
            f"add `{release.version}: CHECKSUM`",
            "warning",
        )
    if pre_release:
        context.add_problem(path, "a pre-release, not meant for production", None, "warning")
    elif defects := describe_defects(release.version):
        context.add_problem(path, defects, f"use the newest: `{NEWEST_ETCD_VERSIONS[f'3.{minor}']}`", "warning")
    for name in context.cluster.etcd.extra:
        if release.version_set and minor >= 7 and name.startswith("ETCD_EXPERIMENTAL_"):
            message = "etcd 3.7 has no experimental settings and would not start"
            context.add_problem(("etcd", "extra", name), message, "leave it out; its upgrade notes name the successor")
    if release.source.startswith("http://") and not release.pins:
        context.add_problem(
            ("etcd", "release", "source"),
            "over plain http the checksums can be forged together with the release",
            "use https, or pin etcd.release.sha256",
            "warning",
        )


def _report_snapshot_problems(context: ConfigCheckContext) -> None:
    snapshots = context.cluster.snapshots
    _report_duplicate_names(context, ("snapshots", "stores"), "store", snapshots.stores)
    if snapshots.kubernetes_keys:
        _report_kubernetes_keys_problems(context)
    valid_names = {store.name for store in snapshots.stores if _store_location(store)}
    store_names = [name for name in snapshots.stores_without_encryption_choice if name in valid_names]
    if store_names:  # no error, which would refuse restores, too
        message = f"until this is set, no new backups are stored in {', '.join(store_names)}"
        context.add_problem(("snapshots", "encryption"), message, ENCRYPTION_CHOICE_REMEDY, "warning")
    store_by_location: dict[tuple[str, ...], str] = {}
    for index, store in enumerate(snapshots.stores):
        path: KeyPath = ("snapshots", "stores", index)
        _report_store_problems(context, path, store)
        # Two stores in the same place have only one copy, and every backup would fail in the second store.
        location = _store_location(store)
        if location and store_by_location.setdefault(location, store.name) != store.name:
            message = f"the same place as the store {store_by_location[location]}: one copy would count as two"
            context.add_problem(path, message, "use another place, or leave it out")


def _report_kubernetes_keys_problems(context: ConfigCheckContext) -> None:
    path = ("snapshots", "kubernetes_keys")
    if not context.file.snapshots.encryption.enabled:
        context.add_problem(
            path, "these keys are never stored unencrypted", "add `snapshots.encryption: {identity: file:age.key}`"
        )
    if not (context.file.hosts and (context.file.etcd.existing or "").startswith("/")):
        hint = "leave it out; or, with hosts, add `etcd.existing: /etc/kubernetes/manifests/etcd.yaml`"
        context.add_problem(path, "these keys are read over SSH from kubeadm's nodes", hint)


def _store_location(store: StoreSettings) -> tuple[str, ...]:
    for kind, server in store.servers.items():
        return kind, *server.location
    return (os.path.normpath(store.directory),) if store.directory is not None else ()


def _report_store_problems(context: ConfigCheckContext, path: KeyPath, store: StoreSettings) -> None:
    *first_kinds, last_kind = ("directory", *SERVER_SETTINGS)
    kinds = [kind for kind in (*first_kinds, last_kind) if getattr(store, kind) is not None]
    if len(kinds) != 1:
        conflict = f"{' and '.join(kinds)} are set" if kinds else "none is set"
        hint = "make a store of each" if kinds else "add `directory: /srv/backups`"
        context.add_problem(path, f"a store has one of {', '.join(first_kinds)} and {last_kind}; {conflict}", hint)
    if store.azure and store.azure.account_key and store.azure.sas_token:
        context.add_problem((*path, "azure"), "credentials are set twice: account_key and sas_token", "leave one out")
    if store.s3:
        _report_bucket_problems(context, path, store, store.s3)


def _report_bucket_problems(context: ConfigCheckContext, path: KeyPath, store: StoreSettings, s3: S3Settings) -> None:
    snapshots = context.cluster.snapshots
    if s3.kms_key and not s3.server_side_encryption.startswith("aws:kms"):
        context.add_problem((*path, "s3", "kms_key"), "this key would not be used", "`server_side_encryption: aws:kms`")
    if "lock_for" in s3.model_fields_set and (*path, "s3", "lock") not in context.places:
        hint = "add `lock: governance` or `lock: compliance`, if the bucket has object lock; or leave it out"
        context.add_problem((*path, "s3", "lock_for"), "nothing is locked, since `lock` is not set", hint)
    if (s3.access_key is None) != (s3.secret_key is None):
        context.add_problem((*path, "s3"), "access_key and secret_key belong together", "set both, or neither")
    if s3.access_key and s3.profile:
        context.add_problem((*path, "s3", "profile"), "credentials are set twice: keys and a profile", "leave one out")
    if s3.endpoint and s3.endpoint.startswith("http://") and snapshots.accepts_plain_data(store.name):
        message = "over plain http the whole content of the cluster can be read in transit"
        context.add_problem((*path, "s3", "endpoint"), message, "use https, or snapshots.encryption", "warning")
    if s3.storage_class in S3_ARCHIVE_CLASSES:
        message = "archived snapshots can't be verified, and a restore has to wait for hours until they can be read"
        context.add_problem((*path, "s3", "storage_class"), message, "`STANDARD_IA` or `GLACIER_IR`", "warning")
    max_age = snapshots.get_store_retention(store.name).max_age
    if s3.lock != "none" and max_age and s3.lock_for > max_age:
        message = f"objects in {store.name} stay locked for longer than max_age"
        section = path if store.retention and store.retention.max_age else ("snapshots",)
        context.add_problem(
            (*section, "retention", "max_age"),
            message,
            f"at least `{format_duration_setting(s3.lock_for, 'dhs')}`",
            "warning",
        )


def _report_hook_problems(
    context: ConfigCheckContext, hook_point: Literal["before_stop", "after_verification"]
) -> None:
    path: KeyPath = ("restore", hook_point)
    hooks: tuple[HookSection, ...] = getattr(context.file.restore, hook_point)
    _report_duplicate_names(context, path, "hook", hooks)
    for index, hook in enumerate(hooks):
        _report_ssh_on_local_machine(context, (*path, index), hook.machine, hook.ssh)


def _report_drill_problems(context: ConfigCheckContext) -> None:
    drill, drill_host = context.file.drill, context.cluster.drill_host
    _report_ssh_on_local_machine(context, ("drill",), drill.machine, drill.ssh)
    if drill_host is None:
        return
    for _, host in context.hosts:
        if drill.machine == host.name or drill_host.host.ssh.address in (host.address, host.ssh.address):
            context.add_problem(
                ("drill", "machine"),
                f"that is {host.name}, a member's machine",
                "a rehearsal would compete with the member for disk and memory; use a machine without a member",
            )


def _report_monitoring_problems(context: ConfigCheckContext) -> None:
    monitoring = context.file.monitoring
    if monitoring is not None:
        _report_monitoring_section_problems(context, monitoring)
    for index, host in context.hosts:
        key: KeyPath = ("hosts", index, "metrics_address")
        if monitoring is not None:
            _report_metrics_address_problems(context, key, host)
        elif context.file.hosts[index].metrics_address != host.metrics_address:
            context.add_problem(key, "has no effect, since it can't be all addresses", "`10.0.0.11`", "warning")


def _report_metrics_address_problems(context: ConfigCheckContext, key: KeyPath, host: Host) -> None:
    if host.metrics_address is None:
        if host.address.endswith(".invalid"):  # placeholder for an address that could not be read (RFC 6761, 6.4)
            return
        context.add_problem(
            key,
            "required, since neither address nor listen_address is a single IP address",
            "the IP address at which Prometheus reaches the host: `metrics_address: 10.0.0.11`",
        )
    elif ipaddress.ip_address(host.metrics_address).is_unspecified:
        # It would use the port on loopback, too, where all flows check the member's health over plain http.
        context.add_problem(key, "can't be all addresses, since loopback has its own listener", "`10.0.0.11`")
    elif host.metrics_scheme == "https" and host.metrics_address == host.loopback_address:
        context.add_problem(
            key, "this loopback address serves plain http, which the flows need", "another address for https"
        )


def _report_monitoring_section_problems(context: ConfigCheckContext, monitoring: MonitoringSettings) -> None:
    path: KeyPath = ("monitoring",)
    if monitoring.host is None or context.cluster.monitoring_host is None:
        return
    _report_ssh_on_local_machine(context, (*path, "host"), monitoring.host.machine, monitoring.host.ssh)
    host = context.cluster.monitoring_host.host
    if host.service != "systemd":
        context.add_problem((*path, "host", "machine"), "the monitoring host must have systemd", "another machine")
    if not ipaddress.ip_address(monitoring.host.listen_address).is_loopback:
        message = "anyone who can reach that address sees all metrics and can silence alerts"
        remedy = "leave it out, and put a proxy with a login on that machine"
        context.add_problem((*path, "host", "listen_address"), message, remedy, "warning")
    for name, oldest in _OLDEST_MONITORING_VERSIONS.items():
        if tuple(map(int, getattr(monitoring, name).version.split(".")[:2])) < oldest:
            message = f"releases before {oldest[0]}.{oldest[1]} would not start with our settings"
            context.add_problem((*path, name, "version"), message, "leave it out")
    _report_port_conflicts(context, monitoring, host)


def _report_receivers_problems(context: ConfigCheckContext) -> None:
    file = context.file
    path: KeyPath = ("receivers",) if file.receivers else ("monitoring", "receivers")
    if file.receivers and file.monitoring and file.monitoring.receivers:
        hint = "move them to the top-level `receivers`"
        context.add_problem(("monitoring", "receivers"), "receivers are listed in two places", hint)
        return
    _report_duplicate_names(context, path, "receiver", context.cluster.receivers)
    for index, receiver in enumerate(context.cluster.receivers):
        _report_receiver_problems(context, (*path, index), receiver)


def _report_receiver_problems(context: ConfigCheckContext, path: KeyPath, receiver: AlertReceiver) -> None:
    if receiver.heartbeat and "severity" in receiver.model_fields_set:
        message = "this has no effect: a heartbeat gets no messages about faults"
        context.add_problem((*path, "severity"), message, "leave it out", "warning")
    integrations = ("webhook", "slack", "pagerduty", "opsgenie", "email")
    configured = [name for name in integrations if getattr(receiver, name) is not None]
    if len(configured) != 1:
        configured_text = " and ".join(configured) or "none"
        message = (
            f"a receiver needs exactly one of {', '.join(integrations[:-1])} and {integrations[-1]}; found "
            f"{configured_text}"
        )
        hint = "make a receiver of each" if configured else "add `webhook: {url: https://alerts.example.com/}`"
        context.add_problem(path, message, hint)
    webhook, email = receiver.webhook, receiver.email
    if webhook and (webhook.url is None) == (webhook.secret_url is None):
        hint = "leave one out" if webhook.url else "add `url: https://alerts.example.com/`"
        context.add_problem((*path, "webhook"), "set one of url and secret_url", hint)
    if email and (email.user is None) != (email.password is None):
        context.add_problem((*path, "email"), "user and password belong together", "set both, or neither")


def _report_port_conflicts(context: ConfigCheckContext, monitoring: MonitoringSettings, host: Host) -> None:
    user_by_port: dict[int, str] = {}
    if host in context.cluster.hosts:
        user_by_port = {host.client_port: "clients", host.peer_port: "peers", host.metrics_port: "etcd's metrics"}
    for name in ("prometheus", "alertmanager", "node_exporter", "grafana"):
        settings = getattr(monitoring, name)
        if settings is None:
            continue
        port = settings.port
        if port in user_by_port:
            context.add_problem(
                ("monitoring", name, "port"), f"{port} is used twice, also for {user_by_port[port]}", "another port"
            )
        user_by_port[port] = name
