"""Whether disks, networks and watchers are fast enough for the cluster's settings. Pure.

Sources: etcd's tuning guide (heartbeat about the average round trip, election timeout ten times that), its hardware
guide (99% of the writes to the log on disk within 10 ms), and etcd-io/etcd#22264 (a slow watcher blocks writes).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.output.units import plural
from tasks.machines.etcd.health import MemberMetrics
from tasks.machines.preflight.network import advise_timeouts

#: Seconds for 99% of the writes to the log: 10 ms are recommended, and 16 ms is the histogram's next bucket.
SLOW_FSYNC_SECONDS = 0.016
#: The longest measured round trip, in heartbeat intervals. One is right, and on a busy cluster it is measured as two.
MAX_ROUND_TRIP_HEARTBEATS = 2.2
NETWORK_CHECK = "network latency"


def member_metrics_findings(cluster: Cluster, metrics_by_member: Mapping[str, MemberMetrics]) -> Iterator[Finding]:
    """Yield warnings about slow disks and watchers, or one finding that all is fine."""
    heartbeat = cluster.etcd.heartbeat_ms / 1000
    is_healthy = True
    for name, metrics in metrics_by_member.items():
        if metrics.fsync_p99_seconds is not None and metrics.fsync_p99_seconds > max(SLOW_FSYNC_SECONDS, heartbeat):
            is_healthy = False
            text = f"99% of its writes take up to {metrics.fsync_p99_seconds * 1000:.0f} ms to reach the disk"
            remedy = "use a faster disk: the leader can't send heartbeats in time, so members may elect a new one"
            yield Finding("warning", "disk latency", text, name, remedy)
        if metrics.slow_watchers:
            is_healthy = False
            text = f"{plural(metrics.slow_watchers, 'watcher')} can't keep up; this can block writes"
            remedy = "find the client that reads too slowly, and restart it (etcd-io/etcd#22264)"
            yield Finding("warning", "watchers", text, name, remedy)
    if is_healthy and metrics_by_member:
        watchers = sum(metrics.watchers for metrics in metrics_by_member.values())
        leases = max(metrics.leases for metrics in metrics_by_member.values())
        is_measured = all(metrics.fsync_p99_seconds is not None for metrics in metrics_by_member.values())
        disks = "fast enough" if is_measured else "too few samples"
        text = f"since etcd was started, disks: {disks}; watchers: {watchers}, leases: {leases}"
        yield Finding("ok", "latency", text)


def round_trip_findings(cluster: Cluster, leader_name: str, read_delays: Mapping[str, float]) -> Iterator[Finding]:
    """Yield a warning for each follower that is too far from the leader now, or one finding that none is.

    For a linearizable read, the leader asks a majority, and a follower first asks the leader. So the difference of
    their delays is a round trip between the two; up to twice that if the read has to wait for those of other clients.

    Args:
        read_delays: Seconds by member, with the leader and at least one follower.
    """
    round_trips_ms = {
        name: max(0.0, delay - read_delays[leader_name]) * 1000
        for name, delay in read_delays.items()
        if name != leader_name
    }
    limit_ms = MAX_ROUND_TRIP_HEARTBEATS * min(cluster.etcd.heartbeat_ms, cluster.etcd.election_ms / 10)
    slowest_ms = max(round_trips_ms.values())
    if slowest_ms <= limit_ms:
        yield Finding("ok", NETWORK_CHECK, f"a round trip to the leader takes {slowest_ms:.0f} ms at most")
        return
    remedy = advise_timeouts(cluster, slowest_ms)
    if cluster.is_externally_managed:
        remedy = f"change --heartbeat-interval and --election-timeout on all members; then {remedy}"
    remedy = f"check the network, and the load of both; if they are as usual, {remedy} in the cluster file"
    for name, ms in round_trips_ms.items():
        if ms > limit_ms:
            text = f"a round trip to the leader, {leader_name}, takes {ms:.0f} ms"
            yield Finding("warning", NETWORK_CHECK, text, name, remedy)
