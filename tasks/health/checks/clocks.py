"""Whether the clocks of the hosts and of this machine agree."""

import ctypes
from collections.abc import Iterator
from statistics import median

from tasks.base.config.cluster import Host
from tasks.base.findings import Finding
from tasks.data.cluster.clocks import CORRECT_CLOCKS, describe_clock_offsets, find_clock_offsets
from tasks.health.model import preflight_check
from tasks.health.observe import Observation, each_host, everything
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.preflight.probe import HostProbe

#: Seconds that a clock may differ from the others (etcd's peer prober warns from 1 s; half of it allows for drift).
#: The alert EtcdClockDrift has this limit, too.
CLOCK_WARNING_SECONDS = 0.5
#: A clock that is this many seconds off uses no time service at all. Certificates are valid from five minutes before
#: their issue, so TLS still works, but logs can't be compared, and the clock keeps drifting.
CLOCK_ERROR_SECONDS = 10.0
#: If this machine is off by more, the hosts may not accept the certificates that it issues.
_WORKER_ERROR_SECONDS = 300.0


def _each_clock(observation: Observation) -> Iterator[tuple[Host, HostFacts, float, HostProbe | None]]:
    """Yield each host, with the offset of the median clock from that of this machine."""
    offsets = [facts.clock_offset for facts in observation.facts.values() if facts.clock_offset is not None]
    # Two hosts have no majority, so the clock of this machine is added as the third.
    median_offset = median(offsets if len(offsets) not in (0, 2) else [*offsets, 0.0])
    for host, facts in each_host(observation):
        yield host, facts, median_offset, observation.probes.get(host.name)


def _host_clock_finding(host: Host, facts: HostFacts, median_offset: float, probe: HostProbe | None) -> Finding:
    """Compare a clock with the others. Only a preflight, which has a probe, refuses one, or asks for a time service."""
    if facts.clock_offset is None:
        return Finding.of("warning" if probe else "skipped", "its clock could not be read")
    offset, error = facts.clock_offset - median_offset, facts.clock_error
    if (min_skew := abs(offset) - error) > CLOCK_WARNING_SECONDS:
        text = f"{abs(offset):.1f} s {'ahead of' if offset > 0 else 'behind'} the others (accurate to {error:.2f} s)"
        remedy = "synchronize all hosts with the same time servers (chrony, systemd-timesyncd), then run again"
        return Finding.of("error" if probe and min_skew > CLOCK_ERROR_SECONDS else "warning", text, remedy)
    if probe and error > CLOCK_WARNING_SECONDS:
        text = f"could be measured only to within {error:.1f} s: the connection is too slow"
        return Finding.warning(text, "check the time service on the host")
    # A member on this machine uses its clock, which `doctor` checks.
    if probe and host.connection != "local" and not probe.container and not probe.timesync:
        return Finding.warning(
            "correct now, but no time service is running there", "install and start chrony or systemd-timesyncd"
        )
    return Finding.ok(f"within {abs(offset):.2f} s of the others (accurate to {error:.2f} s)")


def _worker_clock_findings(observation: Observation) -> Iterator[Finding]:
    """Yield that this machine disagrees with all hosts; which of them is right is unknown."""
    offsets = find_clock_offsets(observation.facts)
    if offsets and len(offsets) == len(observation.facts):
        text = f"{describe_clock_offsets(offsets, observation.facts)}, so certificates and backups may get wrong dates"
        is_refused = bool(observation.probes) and max(map(abs, offsets.values())) > _WORKER_ERROR_SECONDS
        yield Finding.of("error" if is_refused else "warning", text, f"here and on a host, {CORRECT_CLOCKS}")


def local_clock_findings() -> list[Finding]:
    """A warning if the clock is not synchronized: adjtimex(2) returns 5 (TIME_ERROR). macOS does not have it."""
    adjtimex = getattr(ctypes.CDLL(None), "adjtimex", lambda _: 0)
    if adjtimex(ctypes.create_string_buffer(512)) != 5:
        return []
    remedy = "start chrony or systemd-timesyncd; in a container, ignore this if its host keeps the clock synchronized"
    text = "the clock is not synchronized, according to the kernel; certificates and backups use its time"
    return [Finding("warning", "clock", text, None, remedy)]


CHECKS = (
    preflight_check("clock", _each_clock, _host_clock_finding, "members"),
    preflight_check("clock/worker", everything, _worker_clock_findings, "members"),
)
