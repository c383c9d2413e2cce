"""The dashboard for the latency of the members' disks and network."""

from collections.abc import Sequence

from tools.dashboards.panels import (
    Panel,
    Query,
    chosen_members,
    heatmap_panel,
    quantile,
    rate,
    time_series_panel,
)

_FSYNC = "etcd_disk_wal_fsync_duration_seconds"
_COMMIT = "etcd_disk_backend_commit_duration_seconds"
_ROUND_TRIP = "etcd_network_peer_round_trip_time_seconds"
#: The quantile that shows the network's round-trip time. The slower half of etcd's probes opens a new connection each
#: time, which takes three round trips with TLS (source: rafthttp/transport.go, transport.NewTimeoutTransport).
ROUND_TRIP_QUANTILE = 0.25
_IDLE = "none in the selected time range"


def sections() -> Sequence[tuple[str, Sequence[Panel]]]:
    """Return the headings and panels."""
    return (("Write-ahead log", _log()), ("Database", _database()), ("Network", _network()))


def _disk(
    title: str, description: str, operation: str, histogram: str, threshold_seconds: float
) -> tuple[Panel, Panel]:
    """Return the panels for a disk operation: latency quantiles with the recommended limit, and a heatmap."""
    p99, p50 = (f"{quantile(share, histogram, chosen_members(), 'instance')} >= 0" for share in (0.99, 0.5))
    limit = Query(f"vector({threshold_seconds:g})", "good disk", dashed=True)
    queries = (Query(p99, "{{instance}} p99"), Query(p50, "{{instance}} p50"), limit)
    return time_series_panel(title, description, "s", *queries, width=12), _duration_heatmap(operation, histogram)


def _duration_heatmap(operation: str, histogram: str) -> Panel:
    return heatmap_panel(
        f"How long {operation} took", "Counts by duration, of all chosen members.", histogram, chosen_members()
    )


def _log() -> Sequence[Panel]:
    return (
        *_disk(
            "Syncs of the log",
            "Every write waits for it on a majority. On a good disk, 99% take less than 10 ms.",
            "syncs",
            _FSYNC,
            0.01,
        ),
        time_series_panel(
            "Syncs a second",
            "How often the log is synced.",
            "ops",
            Query(rate(f"{_FSYNC}_count", chosen_members())),
            width=12,
        ),
        time_series_panel(
            "Bytes logged",
            "Bytes written to the log per second.",
            "binBps",
            Query(rate("etcd_disk_wal_write_bytes_total", chosen_members())),
            width=12,
        ),
    )


def _database() -> Sequence[Panel]:
    return (
        *_disk(
            "Commits of the database",
            "Every 100 ms, all changes since the last commit are written. On a good disk, 99% take less than 25 ms.",
            "commits",
            _COMMIT,
            0.025,
        ),
        time_series_panel(
            "Applying",
            "Time to apply committed proposals, by kind (p99).",
            "s",
            Query(
                f"{quantile(0.99, 'etcd_server_apply_duration_seconds', chosen_members(), 'instance', 'op')} >= 0",
                "{{instance}} {{op}}",
            ),
            empty=_IDLE,
        ),
        time_series_panel(
            "Defragmenting",
            "How long it took; the member serves no requests meanwhile.",
            "s",
            Query(f"{quantile(1, 'etcd_disk_backend_defrag_duration_seconds', chosen_members(), 'instance')} >= 0"),
            empty=_IDLE,
        ),
        time_series_panel(
            "Snapshots sent",
            "Time to stream the database to a backup, or to a member that was far behind.",
            "s",
            Query(f"{quantile(1, 'etcd_disk_backend_snapshot_duration_seconds', chosen_members(), 'instance')} >= 0"),
            empty=_IDLE,
        ),
    )


def _network() -> Sequence[Panel]:
    return (
        time_series_panel(
            "Round trips between members",
            "From each member to another (hexadecimal id), on an open connection; the heartbeat interval should be "
            "0.5 to 1.5 times as long.",
            "s",
            Query(
                f"{quantile(ROUND_TRIP_QUANTILE, _ROUND_TRIP, chosen_members(), 'instance', 'To')} >= 0",
                "{{instance}} to {{To}}",
            ),
            width=12,
        ),
        _duration_heatmap("round trips", _ROUND_TRIP),
        time_series_panel(
            "Bytes sent to members",
            "Sent by each member to the others.",
            "binBps",
            Query(f"sum by (instance) ({rate('etcd_network_peer_sent_bytes_total', chosen_members())})"),
            width=6,
        ),
        time_series_panel(
            "Bytes received from members",
            "Received by each member from the others.",
            "binBps",
            Query(f"sum by (instance) ({rate('etcd_network_peer_received_bytes_total', chosen_members())})"),
            width=6,
        ),
        time_series_panel(
            "Failures between members",
            "Messages per second that could not be sent or received.",
            "ops",
            Query(
                f"sum by (instance) ({rate('etcd_network_peer_sent_failures_total', chosen_members())})",
                "{{instance}} sending",
            ),
            Query(
                f"sum by (instance) ({rate('etcd_network_peer_received_failures_total', chosen_members())})",
                "{{instance}} receiving",
            ),
            width=6,
            empty="no failure since the members started",
        ),
        time_series_panel(
            "Late heartbeats",
            "Heartbeats per second that a leader sent too late: its disk or CPUs are overloaded.",
            "ops",
            Query(rate("etcd_server_heartbeat_send_failures_total", chosen_members())),
            width=6,
        ),
    )
