"""Metric series for which each alert must fire, and when. All other series are those of a healthy cluster."""

from dataclasses import dataclass, field

FIRST_MEMBER_LABELS = 'job="etcd", cluster="prod-a", instance="etcd-01"'
_OTHERS = (
    'job="etcd", cluster="prod-a", instance="etcd-02"',
    'job="etcd", cluster="prod-a", instance="etcd-03"',
)
GIB = 1 << 30
QUOTA = 8 * GIB


def histogram(name: str, labels: str, fast: float, slow: float, boundary: str) -> dict[str, str]:
    """Return the buckets of a histogram with ``fast`` and ``slow`` observations per minute."""
    return {
        f'{name}_bucket{{{labels}, le="{boundary}"}}': f"0+{fast:g}x400",
        f'{name}_bucket{{{labels}, le="10"}}': f"0+{fast + slow:g}x400",
        f'{name}_bucket{{{labels}, le="+Inf"}}': f"0+{fast + slow:g}x400",
    }


def handled_requests(method: str, code: str, each_minute: float) -> dict[str, str]:
    """Return the counter of gRPC responses with this method and code."""
    call = f'grpc_service="etcdserverpb.KV", grpc_method="{method}", grpc_type="unary"'
    labels = f'{FIRST_MEMBER_LABELS}, {call}, grpc_code="{code}"'
    return {f"grpc_server_handled_total{{{labels}}}": f"0+{each_minute:g}x400"}


FLOW_LABELS = 'job="flows", cluster="prod-a", instance="127.0.0.1:9100"'
_STORES = tuple(f'{FLOW_LABELS}, store="{name}"' for name in ("local", "offsite"))
_MEMBERS = tuple(f'{FLOW_LABELS}, member="etcd-0{number}"' for number in (1, 2, 3))
DAY = 86400
#: A series of the current time, with one value per minute.
NOW = "0+60x400"


def _flow_metrics() -> dict[str, str]:
    """Return the flows' metrics while backups, drills and checks succeed."""
    series = {
        f"up{{{FLOW_LABELS}}}": "1x400",
        f"etcd_flows_written_timestamp_seconds{{{FLOW_LABELS}}}": NOW,
        f"etcd_flows_backup_success{{{FLOW_LABELS}}}": "1x400",
        f"etcd_flows_drill_success{{{FLOW_LABELS}}}": "1x400",
        f"etcd_flows_drill_succeeded_timestamp_seconds{{{FLOW_LABELS}}}": NOW,
        f"etcd_flows_drill_duration_seconds{{{FLOW_LABELS}}}": "12x400",
    }
    for labels in _STORES:
        series |= {
            f"etcd_flows_store_readable{{{labels}}}": "1x400",
            f"etcd_flows_store_read_timestamp_seconds{{{labels}}}": NOW,
            f"etcd_flows_snapshots{{{labels}}}": "12x400",
            f"etcd_flows_snapshot_taken_timestamp_seconds{{{labels}}}": NOW,
            f"etcd_flows_changes_stored_timestamp_seconds{{{labels}}}": NOW,
        }
    for offset, labels in zip((30.0, 30.1, 30.2), _MEMBERS, strict=True):  # the clock of the worker is wrong
        series |= {
            f"etcd_flows_member_seen_timestamp_seconds{{{labels}}}": NOW,
            f"etcd_flows_clock_offset_seconds{{{labels}}}": f"{offset}x400",
            f"etcd_flows_clock_error_seconds{{{labels}}}": "0.05x400",
            f"etcd_flows_data_disk_free_bytes{{{labels}}}": f"{40 * GIB}x400",
            _expiry_series(labels, "server"): f"{200 * DAY}x400",
            _expiry_series(labels, "ca"): f"{3000 * DAY}x400",
        }
    return series


def _expiry_series(labels: str, certificate: str) -> str:
    return f'etcd_flows_certificate_not_after_timestamp_seconds{{{labels}, certificate="{certificate}"}}'


_APPLICATION_EXPIRY = (
    "etcd_flows_application_certificate_not_after_timestamp_seconds"
    f'{{{FLOW_LABELS}, application="billing", renewal="etcd-flows client-certificate prod-a billing"}}'
)
#: Two probes every 30 seconds; at least one every five seconds while a link is down.
_ROUNDS = "etcd_network_peer_round_trip_time_seconds_count"


def healthy_series() -> dict[str, str]:
    """Return six hours of series of three healthy members, one value per minute."""
    series = {f"up{{{labels}}}": "1x400" for labels in (FIRST_MEMBER_LABELS, *_OTHERS)}
    for labels in (FIRST_MEMBER_LABELS, *_OTHERS):
        series |= {
            f"etcd_server_has_leader{{{labels}}}": "1x400",
            f"etcd_server_leader_changes_seen_total{{{labels}}}": "1x400",
            f"process_start_time_seconds{{{labels}}}": "1000x400",
            f"process_open_fds{{{labels}}}": "40x400",
            f"etcd_debugging_mvcc_current_revision{{{labels}}}": "900+10x400",
            f"process_max_fds{{{labels}}}": "65536x400",
            f"etcd_server_proposals_failed_total{{{labels}}}": "0x400",
            f"etcd_server_proposals_pending{{{labels}}}": "1x400",
            f"etcd_mvcc_db_total_size_in_bytes{{{labels}}}": f"{GIB}x400",
            f"etcd_mvcc_db_total_size_in_use_in_bytes{{{labels}}}": f"{0.9 * GIB:.0f}x400",
            f"etcd_server_quota_backend_bytes{{{labels}}}": f"{QUOTA}x400",
        }
        number = labels.partition('instance="etcd-')[2][:2]
        series[f'etcd_server_id{{{labels}, server_id="e{number}"}}'] = "1x400"
        for other in {"01", "02", "03"} - {number}:
            series[f'{_ROUNDS}{{{labels}, To="e{other}"}}'] = "0+4x400"
        series |= histogram("etcd_disk_wal_fsync_duration_seconds", labels, 1000, 1, "0.004")
        series |= histogram("etcd_disk_backend_commit_duration_seconds", labels, 1000, 1, "0.016")
        # Every second probe opens a new connection, and is slow.
        series |= histogram("etcd_network_peer_round_trip_time_seconds", labels + ', To="9f3"', 500, 500, "0.0128")
    series |= _flow_metrics()
    calls = f'{FIRST_MEMBER_LABELS}, grpc_service="etcdserverpb.KV", grpc_method="Range", grpc_type="unary"'
    series |= histogram("grpc_server_handling_seconds", calls, 1000, 1, "0.02")
    # A watch whose client went away ends as Unavailable.
    watch = f'{FIRST_MEMBER_LABELS}, grpc_service="etcdserverpb.Watch", grpc_method="Watch", grpc_type="bidi_stream"'
    series[f'grpc_server_handled_total{{{watch}, grpc_code="Unavailable"}}'] = "0+50x400"
    return series | handled_requests("Range", "OK", 1000) | handled_requests("Put", "OK", 1000)


@dataclass(frozen=True)
class AlertCase:
    """The series that make an alert fire, and when it fires.

    Args:
        firing_at: Minutes after the start at which the alert must be firing.
        not_firing_at: Minutes at which it must not be firing yet.
        count: The number of firing instances.
    """

    alert: str
    severity: str
    series: dict[str, str] = field(default_factory=dict)
    firing_at: int = 350
    not_firing_at: int | None = None
    count: int = 1
    without: str = "nothing"


def _series(name: str, values: str, labels: str = FIRST_MEMBER_LABELS) -> dict[str, str]:
    return {f"{name}{{{labels}}}": values}


def _down(*members: str) -> dict[str, str]:
    series = {f"etcd_server_has_leader{{{labels}}}": "1x9 stale" for labels in members}
    return series | {f"up{{{labels}}}": "1x9 0x400" for labels in members}


def _leaderless(member: str) -> dict[str, str]:
    return {f"etcd_server_has_leader{{{member}}}": "1x9 0x400"}


def _database(values: str) -> dict[str, str]:
    used_bytes = _series("etcd_mvcc_db_total_size_in_use_in_bytes", values)
    return _series("etcd_mvcc_db_total_size_in_bytes", values) | used_bytes


def _revisions(values: str) -> dict[str, str]:
    return {f"etcd_debugging_mvcc_current_revision{{{labels}}}": values for labels in (FIRST_MEMBER_LABELS, *_OTHERS)}


_CALLS = f'{FIRST_MEMBER_LABELS}, grpc_service="etcdserverpb.KV", grpc_method="Range", grpc_type="unary"'
_HEARTBEAT = f"etcd_flows_heartbeat_timestamp_seconds{{{FLOW_LABELS}}}"
_WITHHELD = f"etcd_flows_heartbeat_withheld_timestamp_seconds{{{FLOW_LABELS}}}"

CASES = (
    AlertCase("EtcdWatchdog", "none", firing_at=0),
    AlertCase("EtcdWatchdog", "none", {_HEARTBEAT: "0x400"}, firing_at=89, not_firing_at=91),  # the service has stopped
    AlertCase("EtcdWatchdog", "none", {_WITHHELD: NOW, _HEARTBEAT: "_x10 600x100"}, firing_at=11, not_firing_at=9),
    AlertCase(
        "EtcdQuorumLost",
        "critical",
        _down(FIRST_MEMBER_LABELS, _OTHERS[0]) | _leaderless(_OTHERS[1]),
        firing_at=11,
        not_firing_at=10,
    ),
    # Unreachable only for Prometheus.
    AlertCase("EtcdQuorumLost", "critical", _down(FIRST_MEMBER_LABELS, _OTHERS[0]), count=0),
    AlertCase("EtcdQuorumLost", "critical", _down(FIRST_MEMBER_LABELS, *_OTHERS), count=0),
    AlertCase("EtcdUnreachable", "critical", _down(FIRST_MEMBER_LABELS, *_OTHERS), firing_at=11, not_firing_at=10),
    AlertCase(
        "EtcdNoLeader", "critical", _series("etcd_server_has_leader", "1x9 0x400"), firing_at=11, not_firing_at=10
    ),
    AlertCase("EtcdMemberDown", "warning", _down(FIRST_MEMBER_LABELS), firing_at=12, not_firing_at=11),
    AlertCase("EtcdMemberDown", "critical", _down(FIRST_MEMBER_LABELS), firing_at=25, not_firing_at=24),
    AlertCase("EtcdNotWatched", "critical", firing_at=5, not_firing_at=4, without="up"),
    AlertCase(
        "EtcdLeaderChangesOften",
        "warning",
        _series("etcd_server_leader_changes_seen_total", "1x20 2 3 4 5 6 6x300"),
        firing_at=28,
        not_firing_at=20,
    ),
    AlertCase(
        "EtcdRestartsOften",
        "warning",
        _series("process_start_time_seconds", "1x20 2x5 3x5 4x300"),
        firing_at=40,
        not_firing_at=30,
    ),
    AlertCase(
        "EtcdFewFileDescriptors", "warning", _series("process_open_fds", "60000x400"), firing_at=11, not_firing_at=9
    ),
    AlertCase(
        "EtcdRequestsFail", "warning", handled_requests("Range", "Unavailable", 20), firing_at=20, not_firing_at=9
    ),
    AlertCase(
        "EtcdRequestsFail", "critical", handled_requests("Range", "DeadlineExceeded", 80), firing_at=20, not_firing_at=4
    ),
    AlertCase(
        "EtcdRequestsSlow", "warning", histogram("grpc_server_handling_seconds", _CALLS, 500, 500, "0.02"), firing_at=20
    ),
    AlertCase(
        "EtcdProposalsFail",
        "warning",
        _series("etcd_server_proposals_failed_total", "0+1x400"),
        firing_at=30,
        not_firing_at=5,
    ),
    AlertCase(
        "EtcdProposalsPending",
        "warning",
        _series("etcd_server_proposals_pending", "9x400"),
        firing_at=6,
        not_firing_at=4,
    ),
    AlertCase(
        "EtcdPeersSlow",
        "warning",
        histogram("etcd_network_peer_round_trip_time_seconds", FIRST_MEMBER_LABELS + ', To="9f3"', 100, 900, "0.0128"),
        firing_at=20,
    ),
    AlertCase(
        "EtcdSyncSlow",
        "warning",
        histogram("etcd_disk_wal_fsync_duration_seconds", FIRST_MEMBER_LABELS, 900, 9.2, "0.004"),
        firing_at=20,
    ),
    AlertCase(
        "EtcdSyncSlow",
        "critical",
        histogram("etcd_disk_wal_fsync_duration_seconds", FIRST_MEMBER_LABELS, 500, 500, "0.004"),
        firing_at=20,
    ),
    AlertCase(
        "EtcdCommitSlow",
        "warning",
        histogram("etcd_disk_backend_commit_duration_seconds", FIRST_MEMBER_LABELS, 500, 500, "0.016"),
        firing_at=20,
    ),
    AlertCase("EtcdQuotaNearlyUsed", "info", _database(f"{0.76 * QUOTA:.0f}x400"), firing_at=6, not_firing_at=4),
    AlertCase("EtcdQuotaNearlyUsed", "warning", _database(f"{0.86 * QUOTA:.0f}x400"), firing_at=6),
    AlertCase("EtcdQuotaNearlyUsed", "critical", _database(f"{0.96 * QUOTA:.0f}x400"), firing_at=6),
    AlertCase(
        "EtcdQuotaUsedSoon",
        "warning",
        _database(f"{0.51 * QUOTA:.0f}+{QUOTA // 2000}x400"),
        firing_at=300,
        not_firing_at=10,
    ),
    AlertCase(
        "EtcdDatabaseGrowsFast", "warning", _database(f"{GIB}x60 {GIB}+{QUOTA // 300}x60 {3 * GIB}x270"), firing_at=110
    ),
    AlertCase(
        "EtcdFragmented",
        "info",
        _series("etcd_mvcc_db_total_size_in_use_in_bytes", f"{GIB // 4}x400"),
        firing_at=61,
        not_firing_at=59,
    ),
    AlertCase(
        "EtcdNoSpace",
        "critical",
        handled_requests("Put", "ResourceExhausted", 5) | handled_requests("Put", "OK", 0) | _database(f"{QUOTA}x400"),
        firing_at=6,
    ),
    AlertCase(
        "EtcdNoSpace",  # defragmented, but the alarm is still set
        "critical",
        handled_requests("Put", "ResourceExhausted", 5)
        | handled_requests("Put", "OK", 0)
        | _database(f"{QUOTA}x30 {GIB}x370"),
        firing_at=120,
    ),
    AlertCase(
        "EtcdPeerDisconnected",
        "warning",
        _series(_ROUNDS, "0+4x9 50+14x390", FIRST_MEMBER_LABELS + ', To="e03"'),
        firing_at=14,
        not_firing_at=10,
    ),
    AlertCase("EtcdCorrupt", "critical", handled_requests("Put", "DataLoss", 5), firing_at=6),
    AlertCase("EtcdDataLost", "critical", _revisions("900+10x29 _x5 700+10x360"), firing_at=36, not_firing_at=34),
    AlertCase(
        "EtcdDataLost", "critical", _series("etcd_debugging_mvcc_current_revision", "900+10x29 _x5 0+90x360"), count=0
    ),
    # backup_age is an hour in these tests, drill_age five hours, rto a minute
    AlertCase(
        "EtcdBackupTooOld",
        "warning",
        _series("etcd_flows_snapshot_taken_timestamp_seconds", "0x400", _STORES[1]),
        61,
        59,
    ),
    AlertCase(
        "EtcdBackupTooOld",
        "critical",
        _series("etcd_flows_snapshot_taken_timestamp_seconds", "0x400", _STORES[1]),
        181,
        179,
    ),
    AlertCase(
        "EtcdBackupOfFuture",
        "warning",
        _series("etcd_flows_snapshot_taken_timestamp_seconds", "7200x400", _STORES[1]),
        1,
    ),
    AlertCase(
        "EtcdChangesNotStored",
        "warning",
        _series("etcd_flows_changes_stored_timestamp_seconds", "0x400", _STORES[1]),
        firing_at=11,
        not_firing_at=10,
    ),
    AlertCase(
        "EtcdChangesNeverStored",
        "warning",
        firing_at=90,
        not_firing_at=89,
        count=2,
        without="etcd_flows_changes_stored_timestamp_seconds",
    ),
    AlertCase(
        "EtcdKeysLost", "warning", _series("etcd_flows_snapshots_with_lost_keys", "0x9 1x390", _STORES[1]), 10, 9
    ),
    AlertCase("EtcdBackupMissing", "critical", _series("etcd_flows_snapshots", "0x400", _STORES[1]), 60, 59),
    AlertCase("EtcdBackupFailed", "warning", _series("etcd_flows_backup_success", "1x9 0x400", FLOW_LABELS), 10, 9),
    AlertCase("EtcdStoreUnreadable", "warning", _series("etcd_flows_store_readable", "0x400", _STORES[1]), 90, 89),
    AlertCase("EtcdDrillFailed", "warning", _series("etcd_flows_drill_success", "1x9 0x400", FLOW_LABELS), 10, 9),
    AlertCase(
        "EtcdDrillTooOld",
        "warning",
        _series("etcd_flows_drill_succeeded_timestamp_seconds", "0x400", FLOW_LABELS),
        301,
        299,
    ),
    AlertCase(
        "EtcdNeverDrilled",
        "info",
        firing_at=360,
        not_firing_at=359,
        without="etcd_flows_drill_succeeded_timestamp_seconds",
    ),
    AlertCase("EtcdDrillSlow", "warning", _series("etcd_flows_drill_duration_seconds", "61x400", FLOW_LABELS), 1),
    AlertCase("EtcdCertificateEnds", "warning", {_expiry_series(_MEMBERS[1], "server"): f"{29 * DAY}x400"}, 6, 4),
    AlertCase("EtcdCertificateEnds", "critical", {_expiry_series(_MEMBERS[1], "server"): f"{6 * DAY}x400"}, 6, 4),
    AlertCase("EtcdApplicationCertificateEnds", "warning", {_APPLICATION_EXPIRY: f"{29 * DAY}x400"}, 6, 4),
    AlertCase("EtcdApplicationCertificateEnds", "critical", {_APPLICATION_EXPIRY: f"{6 * DAY}x400"}, 6, 4),
    AlertCase("EtcdCaEnds", "warning", {_expiry_series(labels, "ca"): f"{170 * DAY}x400" for labels in _MEMBERS}, 6, 4),
    AlertCase("EtcdCaEnds", "critical", {_expiry_series(_MEMBERS[2], "ca"): f"{29 * DAY}x400"}, 6, 4),
    AlertCase(
        "EtcdClockDrift", "warning", _series("etcd_flows_clock_offset_seconds", "30.1x9 30.9x400", _MEMBERS[2]), 10, 9
    ),
    AlertCase("EtcdDiskFull", "critical", _series("etcd_flows_data_disk_free_bytes", f"{GIB - 1}x400", _MEMBERS[1]), 1),
    AlertCase(
        "EtcdDiskFull",
        "warning",
        _series("etcd_flows_data_disk_free_bytes", f"{40 * GIB}-{GIB // 30}x400", _MEMBERS[1]),
        firing_at=120,
        not_firing_at=30,
    ),
    AlertCase(  # until space was freed
        "EtcdDiskFull",
        "warning",
        _series("etcd_flows_data_disk_free_bytes", f"{40 * GIB}-{GIB // 10}x300 {20 * GIB}x90", _MEMBERS[1]),
        firing_at=345,
        not_firing_at=30,
        count=0,
    ),
    AlertCase(
        "EtcdFlowsSilent",
        "warning",
        firing_at=120,
        not_firing_at=119,
        without="etcd_flows_member_seen_timestamp_seconds",
    ),
    AlertCase(
        "EtcdFlowsStale", "warning", _series("etcd_flows_member_seen_timestamp_seconds", "0x400", _MEMBERS[1]), 186, 180
    ),
    AlertCase(
        "EtcdFlowsStale", "warning", _series("etcd_flows_store_read_timestamp_seconds", "0x400", _STORES[0]), 186, 180
    ),
)
