"""Settings of a cluster file that have no effect, or not the one that their author expects, because of another.

These are warnings, since an error would stop backups and restores.
"""

import math
from collections.abc import Iterable, Sequence
from datetime import timedelta

from tasks.base.config.cluster import Host
from tasks.base.config.host_checks import ConfigCheckContext
from tasks.base.config.hosts import SshSection
from tasks.base.config.problems import KeyPath
from tasks.base.config.schedule import find_oversized_step
from tasks.base.config.snapshots import MAX_SEGMENT_INTERVAL, RetentionSettings
from tasks.base.config.units import format_duration_setting
from tasks.base.config.values import ConfigSection

_LEAVE_OUT = "leave it out"
#: Settings of `etcd` that matter if another tool has set it up: with `endpoints`, and with `hosts`.
_ENDPOINT_ETCD_SETTINGS = {"version", "release", "start_timeout"}
_EXISTING_ETCD_SETTINGS = {*_ENDPOINT_ETCD_SETTINGS, "existing", "client_scheme", "peer_scheme", "data_dir"}
_ALIAS_SSH_SETTINGS = {"alias", "user", "sudo", "sudo_password", "host_keys", "host_key", "connect_timeout"}
#: The shortest and the longest period of each rule of retention.
_RETENTION_PERIODS = {
    "hourly": (timedelta(hours=1), timedelta(hours=1)),
    "daily": (timedelta(days=1), timedelta(days=1)),
    "weekly": (timedelta(weeks=1), timedelta(weeks=1)),
    "monthly": (timedelta(days=28), timedelta(days=31)),
}


def report_unused_settings(context: ConfigCheckContext) -> None:
    """Warn about each setting that another one, or the lack of another one, defeats."""
    _report_settings_of_other_tools(context)
    _report_login_settings(context)
    _report_backup_settings(context)
    _report_store_settings(context)
    _report_schedules(context)
    _report_monitoring_settings(context)
    file = context.file
    if file.drill.machine == "local":
        _warn(context, ("drill",), file.drill, ["directory"], "drill.machine is local")
    if file.retries.attempts == 1:
        names = ["delays", "timeout", "outage_timeout"]
        _warn(context, ("retries",), file.retries, names, "`attempts: 1` repeats nothing")


def _warn(
    context: ConfigCheckContext,
    path: KeyPath,
    section: ConfigSection,
    names: Iterable[str],
    reason: str,
    hint: str = _LEAVE_OUT,
) -> None:
    """Warn about those of a section's keys that the file sets, unless it turns them off."""
    for name in sorted(section.model_fields_set.intersection(names)):
        value = getattr(section, name)
        is_off = value in (None, (), "none") or (isinstance(value, ConfigSection) and not value.model_fields_set)
        if not is_off:
            context.add_problem((*path, name), f"this has no effect, since {reason}", hint, "warning")


def _report_settings_of_other_tools(context: ConfigCheckContext) -> None:
    file, etcd = context.file, context.file.etcd
    if file.endpoints:
        reason = "a cluster with `endpoints` has no hosts"
        _warn(context, ("etcd",), etcd, etcd.model_fields_set - _ENDPOINT_ETCD_SETTINGS, reason)
        _warn(context, ("pki",), file.pki, file.pki.model_fields_set - {"state_dir", "shared"}, reason)
        _warn(context, ("maintenance",), file.maintenance, ["before_restart", "after_restart"], reason)
        _warn(context, (), file, ["ssh", "restore"], reason)
        uses_tls = any(url.startswith("https:") for url in file.endpoints)
    else:
        uses_tls = "https" in (etcd.client_scheme, etcd.peer_scheme)
    if etcd.existing and not file.endpoints:
        reason = "another tool has set up etcd (etcd.existing)"
        _warn(context, ("etcd",), etcd, etcd.model_fields_set - _EXISTING_ETCD_SETTINGS, reason)
        _warn(context, ("pki",), file.pki, ["ca_days"], reason)
    if context.cluster.is_externally_managed and file.drill.machine != "local":
        reason = "only upgrades are rehearsed there, and another tool upgrades this cluster"
        _warn(context, ("drill",), file.drill, ["machine"], reason, "leave out `machine`, `ssh` and `directory`")
    if not uses_tls:
        _warn(context, (), file, ["client_certificate"], "the members are reached over http")


def _report_login_settings(context: ConfigCheckContext) -> None:
    cluster = context.cluster
    if not cluster.hosts:
        return
    for index, host in context.hosts:
        _report_ssh_section(context, ("hosts", index, "ssh"), context.file.hosts[index].ssh, [host])
    other_machines = (*cluster.restore.before_stop, *cluster.restore.after_verification, cluster.drill_host)
    hosts = [*cluster.all_hosts, *(machine.host for machine in other_machines if machine)]
    _report_ssh_section(context, ("ssh",), context.file.ssh, hosts)


def _report_ssh_section(context: ConfigCheckContext, path: KeyPath, ssh: SshSection, hosts: Sequence[Host]) -> None:
    """Report the keys that none of the hosts which the section applies to uses."""
    logins = [host.ssh for host in hosts if host.connection != "local"]
    if not logins:
        names = ssh.model_fields_set - {"user", "sudo", "sudo_password"}
        _warn(context, path, ssh, names, "there is no login with `connection: local`")
        return
    if all(login.alias for login in logins):
        _warn(context, path, ssh, ssh.model_fields_set - _ALIAS_SSH_SETTINGS, "with ssh.alias, ~/.ssh/config decides")
    elif all(login.key is None for login in logins):
        _warn(context, path, ssh, ["key_passphrase"], "ssh.key is not set", "add `key: ~/.ssh/id_ed25519`")
    if all(host.ssh.sudo == "none" or (host.connection != "local" and host.ssh.user == "root") for host in hosts):
        _warn(context, path, ssh, ["sudo_password"], "sudo is not used: ssh.user is root, or ssh.sudo is none")
    if all(login.host_key and not (login.jump or login.alias) for login in logins):
        _warn(context, path, ssh, ["host_keys", "known_hosts"], "ssh.host_key pins the key")


def _report_backup_settings(context: ConfigCheckContext) -> None:
    snapshots, drill = context.file.snapshots, context.file.drill
    path: KeyPath = ("snapshots", "continuous")
    if not snapshots.stores:
        reason, hint = "there is no store", "add `snapshots.stores: [{name: local, directory: /srv/backups}]`"
        names = ["schedule", "verify_schedule", "continuous", "retention"]
        _warn(context, ("snapshots",), snapshots, names, reason, hint)
        _warn(context, ("drill",), drill, ["schedule", "rto"], reason, hint)
        return
    if snapshots.encryption.enabled and snapshots.encryption.identity is None:
        reason, hint = "the worker can't decrypt backups", "add `snapshots.encryption.identity: file:age.key`"
        _warn(context, ("drill",), drill, ["schedule"], reason, hint)
    continuous = snapshots.continuous
    max_ages = [snapshots.get_store_retention(store.name).max_age or timedelta.max for store in snapshots.stores]
    if continuous.interval is None:
        _warn(context, path, continuous, ["keep"], "no new changes are stored", "add `interval: 10s`")
    elif "keep" in continuous.model_fields_set and continuous.keep > max(max_ages):
        message = "changes can't be restored that long, since max_age removes their snapshots earlier"
        hint = f"a longer max_age, or `{format_duration_setting(max(max_ages), 'dhs')}`"
        context.add_problem((*path, "keep"), message, hint, "warning")
    if continuous.interval and continuous.interval > MAX_SEGMENT_INTERVAL:
        context.add_problem((*path, "interval"), "changes are stored at least once a minute", "`1min`", "warning")
    _report_retention(context, ("snapshots", "retention"), snapshots.retention, snapshots.retention)


def _report_store_settings(context: ConfigCheckContext) -> None:
    snapshots = context.file.snapshots
    for index, store in enumerate(snapshots.stores):
        path: KeyPath = ("snapshots", "stores", index)
        if store.retention:
            _report_retention(context, (*path, "retention"), store.retention, snapshots.get_store_retention(store.name))
        if (s3 := store.s3) is None:
            continue
        if s3.lock == "none":
            _warn(context, (*path, "s3"), s3, ["lock_for"], "`lock` is none", "`lock: governance`, or leave it out")
        if s3.access_key is None:
            _warn(context, (*path, "s3"), s3, ["session_token"], "access_key and secret_key are not set")
        if (s3.endpoint or "").startswith("http://"):
            _warn(context, (*path, "s3"), s3, ["ca"], "the endpoint has no TLS")


def _report_retention(
    context: ConfigCheckContext, path: KeyPath, section: RetentionSettings, rules: RetentionSettings
) -> None:
    """Report a ``max_age`` that contradicts the rules; ``rules`` are the section's, with those that it inherits."""
    if section.max_age is None:
        return
    for name, (shortest, _) in _RETENTION_PERIODS.items():
        if name in section.model_fields_set and ((getattr(section, name) or 0) - 1) * shortest > section.max_age:
            message = "not that many are kept, since max_age removes them earlier"
            context.add_problem((*path, name), message, "a longer max_age; or leave it out", "warning")
    reach = max((getattr(rules, name) or 0) * longest for name, (_, longest) in _RETENTION_PERIODS.items())
    if "last" not in rules.model_fields_set and section.max_age > max(reach, timedelta(days=3)) * 1.1:
        months = min(math.ceil(section.max_age / timedelta(days=30.5)) + 1, 10_000)
        message = "backups are not kept that long: max_age only removes, and the other rules keep none of that age"
        context.add_problem((*path, "max_age"), message, f"add `monthly: {months}`", "warning")


def _report_schedules(context: ConfigCheckContext) -> None:
    file = context.file
    schedules = {
        ("snapshots", "schedule"): file.snapshots.schedule,
        ("snapshots", "verify_schedule"): file.snapshots.verify_schedule,
        ("drill", "schedule"): file.drill.schedule,
        ("maintenance", "schedule"): file.maintenance.schedule,
    }
    for path, schedule in schedules.items():
        if schedule and (field := find_oversized_step(schedule)):
            message = f"this runs more often than its step says, since cron counts only within the {field}"
            context.add_problem(path, message, 'put the step into a later field: `"H H/2 * * *"`', "warning")


def _report_monitoring_settings(context: ConfigCheckContext) -> None:
    monitoring, path = context.file.monitoring, ("monitoring",)
    if monitoring is None:
        return
    if monitoring.host is None:
        names = ["prometheus", "alertmanager", "node_exporter", "grafana", "rules"]
        _warn(context, path, monitoring, names, "there is no monitoring.host")
    hint = "add `monitoring.textfile_directory: /var/lib/prometheus/node-exporter`"
    if monitoring.textfile_directory is None:
        _warn(context, path, monitoring, ["textfile_target"], "there is no textfile_directory", hint)
    if not monitoring.exports_flow_metrics:
        reason = "Prometheus gets no metrics about backups"
        _warn(context, (*path, "alerts"), monitoring.alerts, ["backup_age", "drill_age"], reason, hint)
