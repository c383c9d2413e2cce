"""The dashboard for one member."""

from collections.abc import Sequence

from grafana_foundation_sdk.models.common import BigValueTextMode

from tools.dashboards.panels import (
    GREEN,
    NOT_REPORTED,
    ORANGE,
    RED,
    Column,
    Panel,
    Query,
    all_members,
    chosen_members,
    flow_metric,
    gauge_panel,
    quantile,
    rate,
    stat_panel,
    table_panel,
    time_series_panel,
    yes_no_panel,
)

_UNARY = 'grpc_type="unary"'
_STREAM = 'grpc_type="bidi_stream"'
_SELECTED_MEMBER = 'member=~"$member"'
_DAY = 86400


def sections() -> Sequence[tuple[str, Sequence[Panel]]]:
    """Return the headings and panels."""
    return (
        ("Now", _current_state()),
        ("Raft", _raft()),
        ("Requests", _requests()),
        ("Process", _process()),
        ("Host", _host()),
    )


def _current_state() -> Sequence[Panel]:
    return (
        yes_no_panel("Up", "Whether Prometheus gets its metrics.", f"up{chosen_members()}"),
        stat_panel(
            "Role",
            "Leader, follower or learner.",
            "none",
            Query(f"etcd_server_is_leader{chosen_members()} + 2 * etcd_server_is_learner{chosen_members()}"),
            texts={"0": ("follower", "text"), "1": ("leader", GREEN), "2": ("learner", ORANGE)},
        ),
        yes_no_panel(
            "Knows a leader",
            "Without a leader, the member refuses writes and consistent reads.",
            f"etcd_server_has_leader{chosen_members()}",
        ),
        stat_panel(
            "etcd",
            "Its version.",
            "none",
            Query(f"etcd_server_version{chosen_members()}", "{{server_version}}"),
            text_mode=BigValueTextMode.NAME,
        ),
        stat_panel(
            "Uptime",
            "Since its process started.",
            "s",
            Query(f"time() - process_start_time_seconds{chosen_members()}"),
            steps=((None, ORANGE), (600, GREEN)),
        ),
        stat_panel(
            "Peers",
            "Other members that respond to its probes.",
            "none",
            # The same expression as EtcdPeerDisconnected in tasks/operations/monitoring/rules.yaml.
            Query(
                f"count(rate(etcd_network_peer_round_trip_time_seconds_count{chosen_members()}[2m]) < 0.13)",
                "peers",
            ),
            empty="none",
        ),
    )


def _raft() -> Sequence[Panel]:
    return (
        time_series_panel(
            "Behind the others",
            "Proposals that the cluster has committed but this member has not applied yet.",
            "short",
            Query(
                f"scalar(max(etcd_server_proposals_committed_total{all_members()}))"
                f" - etcd_server_proposals_applied_total{chosen_members()}"
            ),
        ),
        time_series_panel(
            "Proposals",
            "Committed and applied per second: both lines should be the same.",
            "ops",
            Query(rate("etcd_server_proposals_committed_total", chosen_members()), "committed"),
            Query(rate("etcd_server_proposals_applied_total", chosen_members()), "applied"),
        ),
        time_series_panel(
            "Pending and failed proposals",
            "Pending now, and failed per second: caused by elections or an unstable quorum.",
            "short",
            Query(f"etcd_server_proposals_pending{chosen_members()}", "waiting"),
            Query(rate("etcd_server_proposals_failed_total", chosen_members()), "failed per second"),
        ),
        time_series_panel(
            "Too slow",
            "Slow applies, slow reads and late heartbeats per second, by etcd's own limits.",
            "ops",
            Query(rate("etcd_server_slow_apply_total", chosen_members()), "slow applies"),
            Query(rate("etcd_server_slow_read_indexes_total", chosen_members()), "slow reads"),
            Query(rate("etcd_server_heartbeat_send_failures_total", chosen_members()), "late heartbeats"),
        ),
        time_series_panel(
            "Catching up",
            "Whether it is receiving a full database from the leader, or being defragmented: it serves no requests "
            "then.",
            "none",
            Query(f"etcd_server_snapshot_apply_in_progress_total{chosen_members()}", "receiving a database"),
            Query(f"etcd_disk_defrag_inflight{chosen_members()}", "defragments"),
        ),
        time_series_panel(
            "Revision",
            "Current revision, and the last compacted one.",
            "short",
            Query(f"etcd_debugging_mvcc_current_revision{chosen_members()}", "revision"),
            Query(f"etcd_debugging_mvcc_compact_revision{chosen_members()}", "compacted"),
        ),
    )


def _requests() -> Sequence[Panel]:
    handled = "grpc_server_handled_total"
    fast = chosen_members(_UNARY, 'grpc_method!="Defragment"')
    return (
        time_series_panel(
            "Requests",
            "Requests a second by kind.",
            "reqps",
            Query(f"sum by (grpc_method) ({rate(handled, chosen_members(_UNARY))}) > 0", "{{grpc_method}}"),
        ),
        time_series_panel(
            "Answers",
            "Requests per second by status code.",
            "reqps",
            Query(f"sum by (grpc_code) ({rate(handled, chosen_members(_UNARY))}) > 0", "{{grpc_code}}"),
        ),
        time_series_panel(
            "Duration of requests",
            "The slowest 1% take at least this long, by kind.",
            "s",
            Query(f"{quantile(0.99, 'grpc_server_handling_seconds', fast, 'grpc_method')} >= 0", "{{grpc_method}}"),
            empty="shown by members with `monitoring: {metrics: {detail: extensive}}` that serve requests",
        ),
        time_series_panel(
            "Watches",
            "Open watchers, watchers that can't keep up, and events pending for them.",
            "short",
            Query(f"etcd_debugging_mvcc_watcher_total{chosen_members()}", "watchers"),
            Query(f"etcd_debugging_mvcc_slow_watcher_total{chosen_members()}", "slow watchers"),
            Query(f"etcd_debugging_mvcc_pending_events_total{chosen_members()}", "waiting events"),
        ),
        time_series_panel(
            "Streams",
            "Long-running calls: watches and lease keep-alives.",
            "short",
            Query(
                f"sum by (grpc_service) (grpc_server_started_total{chosen_members(_STREAM)})"
                f" - sum by (grpc_service) (grpc_server_handled_total{chosen_members(_STREAM)})",
                "{{grpc_service}}",
            ),
        ),
        time_series_panel(
            "Bytes to and from clients",
            "Received and sent.",
            "binBps",
            Query(rate("etcd_network_client_grpc_received_bytes_total", chosen_members()), "received"),
            Query(rate("etcd_network_client_grpc_sent_bytes_total", chosen_members()), "sent"),
        ),
    )


def _process() -> Sequence[Panel]:
    return (
        time_series_panel(
            "CPU",
            "Processors that it keeps busy.",
            "none",
            Query(rate("process_cpu_seconds_total", chosen_members()), "CPUs"),
        ),
        time_series_panel(
            "Memory",
            "Resident memory, and the part used by Go's heap.",
            "bytes",
            Query(f"process_resident_memory_bytes{chosen_members()}", "resident"),
            Query(f"go_memstats_heap_inuse_bytes{chosen_members()}", "heap"),
        ),
        gauge_panel(
            "File descriptors",
            "Share of the limit that is in use, mostly by client connections.",
            Query(f"process_open_fds{chosen_members()} / process_max_fds{chosen_members()}"),
            steps=((None, GREEN), (0.7, ORANGE), (0.9, RED)),
        ),
        time_series_panel(
            "Database",
            "File size, the part in use, and the quota.",
            "bytes",
            Query(f"etcd_mvcc_db_total_size_in_bytes{chosen_members()}", "file"),
            Query(f"etcd_mvcc_db_total_size_in_use_in_bytes{chosen_members()}", "in use"),
            Query(f"etcd_server_quota_backend_bytes{chosen_members()}", "quota", dashed=True),
        ),
        time_series_panel(
            "Goroutines",
            "If the number only grows, there is a leak, or clients never disconnect.",
            "short",
            Query(f"go_goroutines{chosen_members()}", "goroutines"),
        ),
        time_series_panel(
            "Read transactions",
            "Open read transactions; a long one prevents free pages from being reused.",
            "short",
            Query(f"etcd_mvcc_db_open_read_transactions{chosen_members()}", "open"),
        ),
    )


def _host() -> Sequence[Panel]:
    certificate_expiry = flow_metric("certificate_not_after_timestamp_seconds", _SELECTED_MEMBER)
    return (
        table_panel(
            "Certificates",
            "When the certificates on its host expire, as of the last check-cluster.",
            "certificate",
            Column("expires in", f"min by (certificate) ({certificate_expiry}) - time()", "s"),
            width=8,
            empty=NOT_REPORTED,
        ),
        time_series_panel(
            "Clock",
            "Offset from the worker's clock, and the uncertainty of that measurement.",
            "s",
            Query(flow_metric("clock_offset_seconds", _SELECTED_MEMBER), "ahead"),
            Query(flow_metric("clock_error_seconds", _SELECTED_MEMBER), "uncertainty"),
            empty=NOT_REPORTED,
        ),
        stat_panel(
            "Last check",
            "How long ago check-cluster checked its host.",
            "s",
            Query(f"time() - {flow_metric('member_seen_timestamp_seconds', _SELECTED_MEMBER)}"),
            width=8,
            steps=((None, GREEN), (2 * 3600, ORANGE), (_DAY, RED)),
            empty=NOT_REPORTED,
        ),
        time_series_panel(
            "Free disk space",
            "On the disk of its data directory, as of the last check-cluster.",
            "bytes",
            Query(flow_metric("data_disk_free_bytes", _SELECTED_MEMBER), "free"),
            empty=NOT_REPORTED,
        ),
    )
