"""Whether disks, networks and watchers are fast enough for the cluster's settings. Pure.

Sources: etcd's tuning guide (heartbeat about the average round trip, election timeout ten times that), its hardware
guide (99% of the writes to the log on disk within 10 ms), and etcd-io/etcd#22264 (a slow watcher blocks writes).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from tasks.config.cluster import Cluster
from tasks.etcd.health import MemberMetrics
from tasks.findings import Finding
from tasks.output.units import plural

#: Seconds for 99% of the writes to the log: 10 ms are recommended, and 16 ms is the histogram's next bucket.
SLOW_FSYNC_SECONDS = 0.016


def member_metrics_findings(cluster: Cluster, metrics_by_member: Mapping[str, MemberMetrics]) -> Iterator[Finding]:
    """Yield warnings about slow disks, networks and watchers, or one finding that all is fine."""
    heartbeat, election = cluster.etcd.heartbeat_ms / 1000, cluster.etcd.election_ms / 1000
    is_healthy = True
    for name, metrics in metrics_by_member.items():
        if metrics.fsync_p99_seconds is not None and metrics.fsync_p99_seconds > max(SLOW_FSYNC_SECONDS, heartbeat):
            is_healthy = False
            text = f"99% of its writes take up to {metrics.fsync_p99_seconds * 1000:.0f} ms to reach the disk"
            remedy = "use a faster disk: the leader can't send heartbeats in time, so members may elect a new one"
            yield Finding("warning", "disk latency", text, name, remedy)
        round_trip = metrics.round_trip_seconds
        # It is the limit of a bucket of the histogram, which starts at half of that.
        if round_trip is not None and round_trip / 2 > min(heartbeat, election / 10):
            is_healthy = False
            text = f"its messages to another member usually take up to {round_trip * 1000:.0f} ms"
            settings = (
                f"etcd.heartbeat_ms: {round_trip * 1000:.0f} and etcd.election_ms: "
                f"{max(round_trip * 10, election) * 1000:.0f}"
            )
            remedy = f"set {settings} in the cluster file"
            if cluster.is_externally_managed:
                remedy = f"change --heartbeat-interval and --election-timeout on all members; then {remedy}"
            yield Finding("warning", "network latency", text, name, remedy)
        if metrics.slow_watchers:
            is_healthy = False
            text = f"{plural(metrics.slow_watchers, 'watcher')} can't keep up; this can block writes"
            remedy = "find the client that reads too slowly, and restart it (etcd-io/etcd#22264)"
            yield Finding("warning", "watchers", text, name, remedy)
    if is_healthy and metrics_by_member:
        watchers = sum(metrics.watchers for metrics in metrics_by_member.values())
        leases = max(metrics.leases for metrics in metrics_by_member.values())
        disks = _describe_speed([metrics.fsync_p99_seconds for metrics in metrics_by_member.values()])
        network = _describe_speed([metrics.round_trip_seconds for metrics in metrics_by_member.values()])
        text = f"since etcd was started, disks: {disks}, network: {network}; watchers: {watchers}, leases: {leases}"
        yield Finding("ok", "latency", text)


def _describe_speed(measurements: list[float | None]) -> str:
    return "too few samples" if None in measurements else "fast enough"
