"""The dashboard for backups and restores: how much data would be lost, and how long a restore would take."""

from collections.abc import Sequence
from functools import partial

from tools.dashboards.panels import (
    GREEN,
    NOT_REPORTED,
    ORANGE,
    PLAIN,
    RED,
    YES_NO,
    Column,
    Panel,
    Query,
    Steps,
    all_members,
    flow_metric,
    gauge_panel,
    stat_panel,
    table_panel,
    time_series_panel,
)

_ENDED = {"0": ("failed", RED), "1": ("successful", GREEN)}
_LEVELS = {"0": ("uploaded", RED), "1": ("stored", ORANGE), "2": ("opened", GREEN), "3": ("restored", GREEN)}
_NEVER = "never run"


def sections() -> Sequence[tuple[str, Sequence[Panel]]]:
    """Return the headings and panels."""
    return (
        ("Backups", _backups()),
        ("In the stores", _stores()),
        ("Drills", _drills()),
        ("Restores", _restores()),
        ("Heartbeat", _heartbeat()),
    )


def _seconds_since(name: str) -> str:
    return f"time() - {flow_metric(name)}"


def _outcome(title: str, description: str, name: str, empty: str = NOT_REPORTED) -> Panel:
    steps = ((None, RED), (1, GREEN))
    return stat_panel(
        title, description, "none", Query(flow_metric(name), "outcome"), steps=steps, texts=_ENDED, empty=empty
    )


def _seconds(
    title: str,
    description: str,
    expr: str,
    legend: str,
    empty: str = NOT_REPORTED,
    *,
    width: int = 4,
    steps: Steps = PLAIN,
) -> Panel:
    return stat_panel(title, description, "s", Query(expr, legend), empty=empty, width=width, steps=steps)


def _age_panel(title: str, description: str, name: str, empty: str = NOT_REPORTED) -> Panel:
    return _seconds(title, description, _seconds_since(name), "ago", empty)


_reported_lines = partial(time_series_panel, empty=NOT_REPORTED)


def _heartbeat() -> Sequence[Panel]:
    allowed, withheld = map(_seconds_since, ("heartbeat_timestamp_seconds", "heartbeat_withheld_timestamp_seconds"))
    return (
        _seconds("Last confirmed", "When a check found working backups and receivers.", allowed, "ago", width=12),
        _seconds("Last withheld", "When a check found that one of them fails.", withheld, "ago", "never", width=12),
    )


def _backups() -> Sequence[Panel]:
    snapshot_time = flow_metric("snapshot_taken_timestamp_seconds")
    limit = flow_metric("backup_age_limit_seconds")
    revision = f"max(etcd_debugging_mvcc_current_revision{all_members()})"
    return (
        _outcome("Last backup", "Whether it reached every store, and all later steps succeeded.", "backup_success"),
        _age_panel("Last backup ended", "How long ago, successful or not.", "backup_ended_timestamp_seconds"),
        _age_panel("Last successful backup", "How long ago it ended.", "backup_succeeded_timestamp_seconds"),
        _seconds(
            "Duration",
            "Of the last successful backup.",
            flow_metric("backup_duration_seconds"),
            "duration",
        ),
        _seconds("Maximum age", "Maximum age of the newest backup in a store.", limit, "limit"),
        _seconds(
            "Last update",
            "How long ago a flow last wrote these metrics; those of the stores may be older.",
            _seconds_since("written_timestamp_seconds"),
            "ago",
            steps=((None, GREEN), (2 * 3600, ORANGE), (86400, RED)),
        ),
        _reported_lines(
            "Age of the newest backup (RPO)",
            "A restore would lose everything written since the newest backup, unless continuous-backup has stored it.",
            "s",
            Query(f"time() - {snapshot_time}", "{{store}}"),
            Query(limit, "allowed", dashed=True),
            width=12,
        ),
        gauge_panel(
            "Age as a share of the maximum",
            "Of the newest backup in each store; 100% is an alert.",
            Query(f"(time() - {snapshot_time}) / on (cluster) group_left () {limit}", "{{store}}"),
            width=6,
            steps=((None, GREEN), (0.8, ORANGE), (1, RED)),
            empty=NOT_REPORTED,
        ),
        _reported_lines(
            "Revisions not in a backup",
            "Written since the newest backup of each store was taken.",
            "short",
            Query(f"scalar({revision}) - {flow_metric('snapshot_revision')}", "{{store}}"),
            width=6,
        ),
    )


def _stores() -> Sequence[Panel]:
    def store_metric(name: str) -> str:
        return f"max by (store) ({flow_metric(name)})"

    def age_of(name: str) -> str:
        return f"time() - {store_metric(name)}"

    return (
        table_panel(
            "Stores",
            "Content of each store when it was last read.",
            "store",
            Column("readable", store_metric("store_readable"), texts=YES_NO),
            Column("read ago", age_of("store_read_timestamp_seconds"), "s"),
            Column("backups", store_metric("snapshots")),
            Column("invalid", store_metric("snapshots_unsound")),
            Column("newest taken ago", age_of("snapshot_taken_timestamp_seconds"), "s"),
            Column("changes stored ago", age_of("changes_stored_timestamp_seconds"), "s"),
            Column("newest: verification", store_metric("snapshot_level"), texts=_LEVELS),
            Column("newest verified taken ago", age_of("snapshot_verified_taken_timestamp_seconds"), "s"),
            Column("longest unread", age_of("snapshots_verified_timestamp_seconds"), "s"),
            Column("stored size", store_metric("snapshot_stored_bytes"), "bytes"),
            empty=NOT_REPORTED,
        ),
        _reported_lines(
            "Backups",
            "Valid ones in each store, and invalid ones: damaged, not trusted, or failed verification.",
            "short",
            Query(flow_metric("snapshots"), "{{store}}"),
            Query(flow_metric("snapshots_unsound"), "{{store}} invalid"),
            Query(flow_metric("snapshots_with_lost_keys"), "{{store}} before a loss of keys"),
        ),
        _reported_lines(
            "Size of the newest",
            "The database in it, and its size in the store.",
            "bytes",
            Query(flow_metric("snapshot_database_bytes"), "{{store}} database"),
            Query(flow_metric("snapshot_stored_bytes"), "{{store}} stored"),
        ),
        time_series_panel(
            "Age of the newest verified",
            "The newest backup that was opened or restored successfully.",
            "s",
            Query(_seconds_since("snapshot_verified_taken_timestamp_seconds"), "{{store}}"),
            empty="none has been opened or restored yet",
        ),
    )


def _drills() -> Sequence[Panel]:
    return (
        _outcome("Last drill", "Whether it ran and restored a snapshot successfully.", "drill_success", _NEVER),
        _age_panel("Last drill ended", "How long ago, successful or not.", "drill_ended_timestamp_seconds", _NEVER),
        _age_panel("Last successful drill", "How long ago it ended.", "drill_succeeded_timestamp_seconds", _NEVER),
        _seconds(
            "Maximum age",
            "Maximum age of the last successful drill.",
            flow_metric("drill_age_limit_seconds"),
            "limit",
            NOT_REPORTED,
        ),
        _seconds(
            "Duration",
            "Of the last successful drill, including verification.",
            flow_metric("drill_duration_seconds"),
            "duration",
            _NEVER,
        ),
        _seconds(
            "Target (RTO)",
            "How long a restore may take: `drill.rto` of the cluster file.",
            flow_metric("rto_target_seconds"),
            "target",
            "the cluster file has no `drill.rto`",
        ),
        time_series_panel(
            "How long a restore takes (RTO)",
            "Duration of the last successful drill and the last restore, compared with the target.",
            "s",
            Query(flow_metric("drill_duration_seconds"), "drill"),
            Query(flow_metric("restore_proven_seconds"), "restore"),
            Query(flow_metric("rto_target_seconds"), "target", dashed=True),
            width=12,
            empty=_NEVER,
        ),
        time_series_panel(
            "Age of the last successful drill",
            "Compared with the maximum age.",
            "s",
            Query(_seconds_since("drill_succeeded_timestamp_seconds"), "last successful drill"),
            Query(flow_metric("drill_age_limit_seconds"), "allowed", dashed=True),
            width=12,
            empty=_NEVER,
        ),
    )


def _restores() -> Sequence[Panel]:
    no_restore_text = "no disaster-restore was run"
    since_stop = "Until {} in the last restore: from the first stop, or from its start if the cluster was down."
    return (
        _outcome("Last restore", "Whether it ended with a verified cluster.", "restore_success", no_restore_text),
        _age_panel("Last restore ended", "How long ago.", "restore_ended_timestamp_seconds", no_restore_text),
        _seconds(
            "Until writable",
            since_stop.format("clients could write again"),
            flow_metric("restore_writable_seconds"),
            "seconds",
            no_restore_text,
            width=8,
        ),
        _seconds(
            "Until verified",
            since_stop.format("the cluster was verified"),
            flow_metric("restore_proven_seconds"),
            "seconds",
            no_restore_text,
            width=8,
        ),
    )
