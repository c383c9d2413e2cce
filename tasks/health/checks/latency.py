"""Whether disks, networks and watchers are fast enough for the cluster's settings.

Sources: etcd's tuning guide (heartbeat about the average round trip, election timeout ten times that), its hardware
guide (99% of the writes to the log on disk within 10 ms), and etcd-io/etcd#22264 (a slow watcher blocks writes).
"""

from collections.abc import Iterable, Iterator, Mapping

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.output.units import plural
from tasks.health.model import Check
from tasks.health.observe import Observation, everything, fact
from tasks.machines.etcd.client_port import measure_read_delay
from tasks.machines.etcd.health import MemberMetrics
from tasks.machines.etcd.tasks import get_member_metrics
from tasks.machines.parallel import ErrorsByHost, in_thread, run_on_hosts
from tasks.machines.preflight.network import advise_timeouts

#: Seconds for 99% of the writes to the log: 10 ms are recommended, and 16 ms is the histogram's next bucket.
SLOW_FSYNC_SECONDS = 0.016
#: The longest measured round trip, in heartbeat intervals. One is right, and on a busy cluster it is measured as two.
MAX_ROUND_TRIP_HEARTBEATS = 2.2


@fact
def read_metrics(observation: Observation) -> tuple[Mapping[str, MemberMetrics], ErrorsByHost]:
    """Return the metrics of the members that respond, and the errors of those that have none, by name."""
    metrics, errors = run_on_hosts(map(observation.cluster.member, observation.views), get_member_metrics.submit)
    return metrics, errors


def _measured_members(observation: Observation) -> Iterator[tuple[Cluster, Mapping[str, MemberMetrics]]]:
    if metrics := read_metrics(observation)[0]:
        yield observation.cluster, metrics


def _slow_disk_findings(cluster: Cluster, metrics_by_member: Mapping[str, MemberMetrics]) -> Iterator[Finding]:
    for name, metrics in metrics_by_member.items():
        if (seconds := metrics.fsync_p99_seconds or 0) > max(SLOW_FSYNC_SECONDS, cluster.etcd.heartbeat_ms / 1000):
            text = f"99% of its writes take up to {seconds * 1000:.0f} ms to reach the disk"
            remedy = "use a faster disk: the leader can't send heartbeats in time, so members may elect a new one"
            yield Finding.warning(text, remedy, name)


def _slow_watcher_findings(_cluster: Cluster, metrics_by_member: Mapping[str, MemberMetrics]) -> Iterator[Finding]:
    for name, metrics in metrics_by_member.items():
        if metrics.slow_watchers:
            text = f"{plural(metrics.slow_watchers, 'watcher')} can't keep up; this can block writes"
            yield Finding.warning(
                text, "find the client that reads too slowly, and restart it (etcd-io/etcd#22264)", name
            )


def _measurement_findings(observation: Observation) -> Iterator[Finding]:
    """Yield the members without metrics, and one finding if all others are fast enough."""
    cluster, (metrics_by_member, errors) = observation.cluster, read_metrics(observation)
    if not cluster.is_externally_managed:  # another tool may not have enabled metrics
        yield from (Finding.from_error("warning", error, "not measured: ", name) for name, error in errors.items())
    problems = [*_slow_disk_findings(cluster, metrics_by_member), *_slow_watcher_findings(cluster, metrics_by_member)]
    if metrics_by_member and not problems:
        watchers = sum(metrics.watchers for metrics in metrics_by_member.values())
        leases = max(metrics.leases for metrics in metrics_by_member.values())
        is_measured = all(metrics.fsync_p99_seconds is not None for metrics in metrics_by_member.values())
        disks = "fast enough" if is_measured else "too few samples"
        counts = f"watchers: {watchers}, leases: {leases}{' (backups leave some, too)' if leases else ''}"
        yield Finding.ok(f"since etcd was started, disks: {disks}; {counts}")


def _leader_with_followers(observation: Observation) -> Iterator[tuple[Cluster, str, Iterable[str]]]:
    """Not while the cluster has a more urgent problem."""
    views = observation.views
    leader_names = [name for name, view in views.items() if view.status.is_leader]
    if len(views) > 1 and len(leader_names) == 1 and observation.advice.is_healthy:
        yield observation.cluster, leader_names[0], views


def _network_findings(cluster: Cluster, leader_name: str, member_names: Iterable[str]) -> Iterator[Finding]:
    read_delays, errors = run_on_hosts(map(cluster.member, member_names), in_thread(measure_read_delay))
    yield from (Finding.skipped("not measured: " + error.message, host=name) for name, error in errors.items())
    if not errors:
        yield from round_trip_findings(cluster, leader_name, read_delays)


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
        yield Finding.ok(f"a round trip to the leader takes {slowest_ms:.0f} ms at most")
        return
    remedy = advise_timeouts(cluster, slowest_ms)
    if cluster.is_externally_managed:
        remedy = f"change --heartbeat-interval and --election-timeout on all members; then {remedy}"
    remedy = f"check the network, and the load of both; if they are as usual, {remedy} in the cluster file"
    for name, ms in round_trips_ms.items():
        if ms > limit_ms:
            text = f"a round trip to the leader, {leader_name}, takes {ms:.0f} ms"
            yield Finding.warning(text, remedy, host=name)


CHECKS = (
    Check("disk latency", _measured_members, _slow_disk_findings),
    Check("watchers", _measured_members, _slow_watcher_findings),
    Check("latency", everything, _measurement_findings),
    Check("network latency", _leader_with_followers, _network_findings),
)
