"""etcd-flows' own metrics about backups, drills, certificates and clusters, and their file on a host."""

import hashlib
import math
import posixpath
import shlex
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Literal, get_args

lazy from prometheus_client import CollectorRegistry, Gauge, generate_latest
lazy from prometheus_client.parser import text_string_to_metric_families

from tasks.base.config.backup_age import CLOCK_SKEW_TOLERANCE, max_backup_age_seconds
from tasks.base.config.cluster import Cluster
from tasks.base.config.monitoring import TEXTFILE_DIRECTORY
from tasks.base.local import state_dir as store
from tasks.base.local.file_locks import try_lock
from tasks.base.local.no_links import open_regular_file
from tasks.data.clients.issued_certificates import IssuedCertificates
from tasks.data.copies import LostKeys
from tasks.data.snapshots import Catalog, VerificationLevel
from tasks.data.snapshots.verify import DrillRecord
from tasks.errors import CommandFailed, EtcdFlowsError
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.ssh.scripts import FileWrite, build_write_files_script
from tasks.machines.ssh.shell import Shell, open_shell

#: Subject of a metric: each store, each member, or something that a cluster has only one of.
MetricGroup = Literal["store", "member", "application", "backup", "drill", "restore", "heartbeat", "file"]

#: Groups with several subjects per cluster; the label that identifies the subject is named after the group.
MULTI_SUBJECT_GROUPS = ("store", "member")


# The metrics of the flows: names, meanings, and how new values replace old ones. Pure.
#
# Names follow Prometheus's conventions (prometheus.io/docs/practices/naming): base units, ``_timestamp_seconds`` for
# points in time. All are gauges, since they report the current state and don't count events.


@dataclass(frozen=True)
class MetricFamily:
    """Name and help text of a metric."""

    name: str
    group: MetricGroup
    help: str


_PREFIX = "etcd_flows_"

_DEFINITIONS: tuple[tuple[MetricGroup, str, str], ...] = (
    ("store", "store_readable", "1 if the store was readable at the last attempt, else 0."),
    ("store", "store_read_timestamp_seconds", "When the store was last read."),
    ("store", "snapshots", "Valid backups of the cluster in the store."),
    ("store", "snapshots_unsound", "Snapshots in the store that are damaged, not trusted or failed verification."),
    ("store", "snapshots_with_lost_keys", "Backups that are pinned because the next one lacks most of their keys."),
    ("store", "snapshot_taken_timestamp_seconds", "When the newest valid backup in the store was taken."),
    ("store", "snapshot_revision", "The newest backup has all changes up to this etcd revision."),
    ("store", "snapshot_database_bytes", "Size of the database in the newest backup."),
    ("store", "snapshot_stored_bytes", "Stored size of the newest backup."),
    (
        "store",
        "snapshot_level",
        "Verification of the newest backup: 0 uploaded, 1 checksum compared, 2 opened, 3 restored.",
    ),
    (
        "store",
        "snapshot_verified_taken_timestamp_seconds",
        "When the newest backup that was verified (opened or restored) was taken.",
    ),
    ("store", "snapshots_verified_timestamp_seconds", "Each verified snapshot was last read at or after this time."),
    ("store", "changes_stored_timestamp_seconds", "Newest point in time that can be restored from stored changes."),
    ("member", "member_seen_timestamp_seconds", "When check-cluster last checked the member's host."),
    ("member", "data_disk_free_bytes", "Free space on the disk of the member's data directory."),
    ("member", "certificate_not_after_timestamp_seconds", "When a certificate on the member's host expires."),
    ("member", "clock_offset_seconds", "Offset of the host's clock from that of the worker."),
    ("member", "clock_error_seconds", "Uncertainty of the measured clock offset."),
    (
        "application",
        "application_certificate_not_after_timestamp_seconds",
        "When an application's certificate expires.",
    ),
    ("backup", "backup_success", "1 if the last backup succeeded in every store, else 0."),
    ("backup", "backup_ended_timestamp_seconds", "When the last backup ended, successful or not."),
    ("backup", "backup_succeeded_timestamp_seconds", "When the last successful backup ended."),
    ("backup", "backup_duration_seconds", "Duration of the last successful backup."),
    ("drill", "drill_success", "1 if the last restore drill succeeded, else 0."),
    ("drill", "drill_ended_timestamp_seconds", "When the last drill ended, successful or not."),
    ("drill", "drill_succeeded_timestamp_seconds", "When the last successful drill ended."),
    ("drill", "drill_duration_seconds", "Duration of the last successful drill, including verification."),
    ("restore", "restore_success", "1 if the last disaster-restore ended with a verified cluster, else 0."),
    ("restore", "restore_ended_timestamp_seconds", "When the last disaster-restore ended."),
    ("restore", "restore_writable_seconds", "Time without writes in the last restore."),
    ("restore", "restore_proven_seconds", "Time from the outage to the verified cluster in the last restore."),
    ("heartbeat", "heartbeat_timestamp_seconds", "When a check last found that backups and messages work."),
    ("heartbeat", "heartbeat_withheld_timestamp_seconds", "When a check last found that they don't."),
    ("file", "rto_target_seconds", "Maximum duration of a restore (drill.rto in the cluster file)."),
    ("file", "backup_age_limit_seconds", "Maximum age of the newest backup in a store."),
    ("file", "drill_age_limit_seconds", "Maximum age of the last successful drill."),
    ("file", "written_timestamp_seconds", "When these metrics were last written, by any flow."),
)
METRIC_FAMILIES = tuple(MetricFamily(_PREFIX + name, group, text) for group, name, text in _DEFINITIONS)
_GROUPS = {family.name: family.group for family in METRIC_FAMILIES}

MetricLabels = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class MetricSample:
    """One value. ``labels`` are in alphabetical order and don't include ``cluster``."""

    name: str
    value: float
    labels: MetricLabels = ()

    @property
    def subject(self) -> str:
        """The store or member of the sample; empty for other groups."""
        return next((value for label, value in self.labels if label in MULTI_SUBJECT_GROUPS), "")


@dataclass(frozen=True)
class MetricUpdate:
    """New values for one subject.

    Args:
        group: Group of all samples.
        subject: Name of the store or member; empty for other groups.
        replaces_all: Whether the samples replace everything known about the subject, or only the same metrics.
    """

    group: MetricGroup
    subject: str
    samples: tuple[MetricSample, ...]
    replaces_all: bool = True


def build_metric_update(
    group: MetricGroup, subject: str, values: dict[str, float | None], *, replaces_all: bool = True
) -> MetricUpdate:
    """Create an update from values by metric name (without the prefix). Values that are None are left out."""
    labels: MetricLabels = ((group, subject),) if group in MULTI_SUBJECT_GROUPS else ()
    samples = tuple(MetricSample(_PREFIX + name, value, labels) for name, value in values.items() if value is not None)
    return MetricUpdate(group, subject, samples, replaces_all)


def merge_metric_updates(
    old_samples: Iterable[MetricSample], updates: Iterable[MetricUpdate], subjects: Collection[str]
) -> tuple[MetricSample, ...]:
    """The known samples after some updates.

    Args:
        old_samples: The samples last written, possibly by another version.
        subjects: The stores and members in the cluster file; samples of others are removed.
    """
    samples = {
        (sample.name, sample.labels): sample
        for sample in old_samples
        if sample.name in _GROUPS and (_GROUPS[sample.name] not in MULTI_SUBJECT_GROUPS or sample.subject in subjects)
    }
    for update in updates:
        if _is_outdated(samples.values(), update):
            continue
        if update.replaces_all:
            updated_subject = (update.group, update.subject)
            samples = {
                key: sample
                for key, sample in samples.items()
                if (_GROUPS[sample.name], sample.subject) != updated_subject
            }
        samples |= {(sample.name, sample.labels): sample for sample in update.samples}
    return tuple(samples.values())


def _is_outdated(samples: Iterable[MetricSample], update: MetricUpdate) -> bool:
    """Whether the update is about an earlier run than the known one, for example a drill found in a store's records."""
    name = f"{_PREFIX}{update.group}_ended_timestamp_seconds"
    known_end = next((sample.value for sample in samples if sample.name == name), None)
    new_end = next((sample.value for sample in update.samples if sample.name == name), None)
    return known_end is not None and new_end is not None and new_end < known_end


def store_metrics(catalog: Catalog, now: datetime) -> MetricUpdate:
    """The metrics of a store, according to its catalog, not to the run that uploaded to it (design.md#backup-age)."""
    backups = [entry for entry in catalog.entries if entry.is_regular_backup]
    values: dict[str, float | None] = {
        "store_readable": 1,
        "store_read_timestamp_seconds": now.timestamp(),
        "snapshots": len(backups),
        "snapshots_unsound": len(catalog.ignored) + sum(bool(entry.invalid_reason) for entry in catalog.entries),
        "snapshots_with_lost_keys": len(LostKeys.list_reported_in([catalog])),
        "snapshots_verified_timestamp_seconds": catalog.verified_since,
    }
    if newest := catalog.newest_backup:
        manifest = newest.manifest
        values |= {
            "snapshot_taken_timestamp_seconds": newest.taken_at.timestamp(),
            "snapshot_revision": manifest.revision_min,
            "snapshot_database_bytes": manifest.db_bytes,
            "snapshot_stored_bytes": manifest.object_bytes,
            "snapshot_level": get_args(VerificationLevel).index(newest.level),
        }
    # A time in the future was recorded while a clock was wrong.
    if window_ends := [end for _, end in catalog.recovery_windows if end <= now.timestamp()]:
        values["changes_stored_timestamp_seconds"] = max(window_ends)
    newest_verified = next((entry for entry in backups if entry.verified), None)
    values["snapshot_verified_taken_timestamp_seconds"] = (
        newest_verified.taken_at.timestamp() if newest_verified else None
    )
    return build_metric_update("store", catalog.store, values)


def unreadable_store_metrics(name: str) -> MetricUpdate:
    """Record that a store could not be read. Its earlier values are kept, with the time of the last successful read."""
    return build_metric_update("store", name, {"store_readable": 0}, replaces_all=False)


def member_host_metrics(
    name: str, now: datetime, expiries: Mapping[str, datetime | None], facts: HostFacts | None = None
) -> MetricUpdate:
    """A member's certificates, and the clock and free disk space of its host.

    Args:
        expiries: When each certificate expires.
        facts: None if the host can't be observed.
    """
    values: dict[str, float | None] = {"member_seen_timestamp_seconds": now.timestamp()}
    if facts:
        values["data_disk_free_bytes"] = facts.data_dir.free_bytes
    if facts and facts.clock_offset is not None:
        values |= {"clock_offset_seconds": facts.clock_offset, "clock_error_seconds": facts.clock_error}
    expiry_samples = (
        _expiry_sample(name, certificate, expiry) for certificate, expiry in expiries.items() if expiry is not None
    )
    return MetricUpdate("member", name, (*build_metric_update("member", name, values).samples, *expiry_samples))


def _expiry_sample(member: str, certificate: str, expiry: datetime) -> MetricSample:
    labels = (("certificate", certificate), ("member", member))
    return MetricSample(f"{_PREFIX}certificate_not_after_timestamp_seconds", expiry.timestamp(), labels)


def prometheus_cert_metrics(host_name: str, not_after: datetime) -> MetricUpdate:
    """Prometheus's client certificate on the monitoring host.

    Apply this update after :func:`member_host_metrics`, which would replace it if the host is also a member's.
    """
    return MetricUpdate(
        "member", host_name, (_expiry_sample(host_name, "prometheus-client", not_after),), replaces_all=False
    )


def application_cert_metrics(cluster: Cluster, certificates: IssuedCertificates) -> MetricUpdate:
    """The certificates of applications. If some records could not be read, no earlier sample is removed."""
    samples = (
        MetricSample(
            f"{_PREFIX}application_certificate_not_after_timestamp_seconds",
            record.not_after,
            (("application", record.name), ("renewal", str(record.build_renewal_command(cluster.name)))),
        )
        for record in certificates.first_in_use.values()
    )
    return MetricUpdate("application", "", tuple(samples), replaces_all=certificates.is_complete)


def run_result_metrics(group: Literal["backup", "drill"], ended: datetime, seconds: float | None) -> MetricUpdate:
    """Result of a backup or a drill. ``seconds`` is its duration; None if it failed, even in part, or did not run."""
    ended_at = ended.timestamp()
    values: dict[str, float | None] = {f"{group}_success": 0 if seconds is None else 1}
    values[f"{group}_ended_timestamp_seconds"] = ended_at
    if seconds is not None:
        values |= {f"{group}_succeeded_timestamp_seconds": ended_at, f"{group}_duration_seconds": seconds}
    return build_metric_update(group, "", values, replaces_all=False)


def last_drill_metrics(catalogs: Iterable[Catalog]) -> MetricUpdate | None:
    """The last drill recorded next to the snapshots, wherever it was run; None if there is none."""
    drills = DrillRecord.list_in(catalogs)
    if not drills:
        return None
    last = drills[0]
    values: dict[str, float | None] = {
        "drill_success": int(not last.problem),
        "drill_ended_timestamp_seconds": last.ended_at.timestamp(),
    }
    if last_success := next((drill for drill in drills if not drill.problem), None):
        values["drill_succeeded_timestamp_seconds"] = last_success.ended_at.timestamp()
        values["drill_duration_seconds"] = last_success.seconds
    return build_metric_update("drill", "", values, replaces_all=False)


def restore_result_metrics(
    ended: datetime, *, succeeded: bool, writable: float | None, verified: float | None
) -> MetricUpdate:
    """The result of a disaster-restore.

    Args:
        writable: Seconds without service until clients could write; None if this run did not get that far.
        verified: Seconds from the same start until the cluster was verified; None if this run did not get that far.
    """
    values: dict[str, float | None] = {
        "restore_success": int(succeeded),
        "restore_ended_timestamp_seconds": ended.timestamp(),
        "restore_writable_seconds": writable,
        "restore_proven_seconds": verified,
    }
    return build_metric_update("restore", "", values)


def heartbeat_metrics(now: datetime, *, is_withheld: bool) -> MetricUpdate:
    """What a check has found; the alert EtcdWatchdog fires only while these show that the heartbeat is due."""
    name = "heartbeat_withheld_timestamp_seconds" if is_withheld else "heartbeat_timestamp_seconds"
    return build_metric_update("heartbeat", "", {name: now.timestamp()}, replaces_all=False)


def configured_limit_metrics(cluster: Cluster, now: datetime) -> MetricUpdate:
    """The limits in the cluster file, and the time of writing."""
    values: dict[str, float | None] = {
        "rto_target_seconds": cluster.drill.rto_seconds,
        "backup_age_limit_seconds": max_backup_age_seconds(cluster) if cluster.snapshots.stores else None,
        "drill_age_limit_seconds": cluster.monitoring.alerts.drill_age.total_seconds() if cluster.monitoring else None,
        "written_timestamp_seconds": now.timestamp(),
    }
    return build_metric_update("file", "", values)


def metrics_textfile_name(cluster_name: str) -> str:
    """Name of a cluster's file in the textfile collector's directory."""
    return f"etcd_flows_{cluster_name}.prom"


def metrics_textfile_path(cluster_name: str) -> str:
    """Path of that file on a monitoring host."""
    return f"{TEXTFILE_DIRECTORY}/{metrics_textfile_name(cluster_name)}"


def render_metrics_textfile(cluster_name: str, samples: Iterable[MetricSample]) -> str:
    """Text of the file, in a stable order."""
    registry, all_samples = CollectorRegistry(), tuple(samples)
    for family in METRIC_FAMILIES:
        series = sorted((sample.labels, sample.value) for sample in all_samples if sample.name == family.name)
        if series:
            names = [label for label, _ in series[0][0]]
            gauge = Gauge(family.name, family.help, ["cluster", *names], registry=registry)
            for labels, value in series:
                gauge.labels(cluster_name, *(text for _, text in labels)).set(value)
    return generate_latest(registry).decode()


def parse_metrics_textfile(text: str) -> tuple[MetricSample, ...]:
    """Parse the text of such a file.

    Raises:
        ValueError: The text is not in Prometheus's format.
    """
    return tuple(
        MetricSample(
            sample.name,
            sample.value,
            tuple(sorted((label, value) for label, value in sample.labels.items() if label != "cluster")),
        )
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    )


MetricsWarningCallback = Callable[[str], None]

#: Maximum attempts to change a file on a host that other runs change too; exit code if another run changed it.
_MAX_EDIT_ATTEMPTS, _CHANGED_EXIT_CODE = 5, 75
_LOCK_SECONDS, _MAX_FILE_BYTES = 30.0, 1 << 20


def publish_metric_updates(
    cluster: Cluster, updates: Iterable[MetricUpdate], on_warning: MetricsWarningCallback
) -> None:
    """Update a cluster's metrics file. Does nothing if the cluster file has no place for it.

    Args:
        updates: New values; all other values in the file are kept.
        on_warning: Called with a warning if the existing file can't be read.

    Raises:
        EtcdFlowsError: The file can't be written; it is unchanged.
    """
    all_updates = tuple(updates)
    if cluster.monitoring is not None and cluster.monitoring.textfile_directory is not None:
        directory = cluster.monitoring.textfile_directory
        edit_local_file(
            directory / metrics_textfile_name(cluster.name),
            lambda text: update_metrics_text(cluster, text, all_updates, on_warning),
        )
    if cluster.monitoring_host is not None:
        with open_shell(cluster.monitoring_host.host) as shell:
            edit_remote_file(
                shell,
                metrics_textfile_path(cluster.name),
                lambda text: update_metrics_text(cluster, text, all_updates, on_warning),
            )


def update_metrics_text(
    cluster: Cluster, text: str, updates: tuple[MetricUpdate, ...], on_warning: MetricsWarningCallback
) -> str:
    """Apply updates to the text of a metrics file; an unreadable text is discarded, with a call of ``on_warning``."""
    try:
        old_samples = parse_metrics_textfile(text)
    except ValueError:  # its text quotes the file, which another user may have chosen
        on_warning("the previous metrics can't be read and are discarded")
        old_samples = ()
    old_samples = tuple(sample for sample in old_samples if _is_plausible(sample))
    subjects = {store.name for store in cluster.snapshots.stores} | {member.name for member in cluster.members}
    if cluster.monitoring_host is not None and cluster.hosts[0].metrics_scheme == "https":
        subjects.add(cluster.monitoring_host.host.name)  # it has Prometheus's client certificate
    return render_metrics_textfile(cluster.name, merge_metric_updates(old_samples, updates, subjects))


def _is_plausible(sample: MetricSample) -> bool:
    """Whether we can have written a value. A run that ends in the future would make all later ones look outdated."""
    if not math.isfinite(sample.value):
        return False
    is_end_of_run = sample.name.endswith(("_ended_timestamp_seconds", "_succeeded_timestamp_seconds"))
    return not is_end_of_run or sample.value <= time.time() + CLOCK_SKEW_TOLERANCE.total_seconds()


def edit_local_file(path: Path, edit: Callable[[str], str]) -> None:
    """Change a file under a lock. Readers always see a complete file.

    Args:
        edit: Returns the new text for the current one; the text of a missing file is empty.

    Raises:
        EtcdFlowsError: The file can't be read or written.
    """
    try:
        # A missing directory is not created: nothing would read the file.
        with open_regular_file(path.with_name(f".{path.name}.lock"), create_mode=0o660) as lock:
            if not try_lock(lock, _LOCK_SECONDS):  # the owner of the directory could hold it, and so stop all flows
                raise TimeoutError(f"another process has held its lock for {_LOCK_SECONDS:g} s")
            text = ""
            with suppress(FileNotFoundError), open_regular_file(path) as file:
                text = file.read(_MAX_FILE_BYTES).decode(errors="replace")
            store.write_file_atomically(path, edit(text).encode(), 0o644)  # node_exporter runs as another user
    except OSError as error:
        raise EtcdFlowsError(
            f"could not write {path}: {error.strerror or error}",
            state="Prometheus keeps seeing the previous values",
            remedy="give monitoring.textfile_directory a directory that node_exporter reads and this user can write to",
        ) from error


def edit_remote_file(shell: Shell, path: str, edit: Callable[[str], str]) -> None:
    """Change a file on a host, as :func:`edit_local_file` does; try again if another run changed it in the meantime.

    A missing directory is not created: without it there is no node_exporter.

    Raises:
        CommandFailed: The file can't be written.
    """
    quoted_path, directory = shlex.quote(path), shlex.quote(posixpath.dirname(path))
    read_command = f"if [ -e {quoted_path} ]; then cat {quoted_path}; fi"
    shell = shell.as_owner_of(posixpath.dirname(path))  # often the user of node_exporter
    for _ in range(_MAX_EDIT_ATTEMPTS):
        old_content = shell.run(f"ls -d {directory} >/dev/null\n{read_command}", what="reading metrics").stdout
        write = FileWrite(path, edit(old_content.decode(errors="replace")).encode(), 0o644)
        checksum = hashlib.sha256(old_content).hexdigest()
        check_unchanged = f'[ "$({{ {read_command}; }} | sha256sum)" = "{checksum}  -" ] || exit {_CHANGED_EXIT_CODE}\n'
        output = shell.run(
            check_unchanged + build_write_files_script([write]),
            stdin=[write.content],
            check=False,
            what="writing metrics",
        )
        if output.ok:
            return
        if output.code != _CHANGED_EXIT_CODE:
            raise CommandFailed(
                f"could not write {path}: {output.stderr.strip()[-300:]}",
                host=shell.host.name,
                remedy="check the host's disk, and that the user who owns the directory above may write there",
            )
    raise CommandFailed(
        f"{path} keeps changing",
        host=shell.host.name,
        state="the metrics of this run were not written",
        remedy="run it again once the other runs have ended",
    )
