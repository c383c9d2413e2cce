"""Whether the clocks of the hosts and of this machine agree."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from tasks.base.findings import Finding
from tasks.health.model import preflight_check
from tasks.health.observe import Observation, everything
from tasks.machines.preflight.probe import HostProbe

#: Seconds that a clock may differ from the others (etcd's peer prober warns from 1 s; half of it allows for drift).
CLOCK_WARNING_SECONDS = 0.5
#: A clock that is this many seconds off uses no time service at all. Certificates are valid from five minutes before
#: their issue, so TLS still works, but logs can't be compared, and the clock keeps drifting.
CLOCK_ERROR_SECONDS = 10.0


def clock_skew_findings(observation: Observation) -> Iterator[Finding]:
    """Compare each clock with the median of all hosts' clocks, and the median with the worker's clock."""
    cluster, facts, probes = observation.cluster, observation.facts, observation.probes
    facts_with_clock = {name: host_facts for name, host_facts in facts.items() if host_facts.clock_offset is not None}
    # Two hosts have no majority, so the worker's clock is added as the third.
    offsets = [host_facts.clock_offset or 0.0 for host_facts in facts_with_clock.values()]
    median_offset = median(offsets if len(offsets) > 2 else [*offsets, 0.0])
    for name, host_facts in facts.items():
        if name not in facts_with_clock:
            yield Finding.warning("its clock could not be read", host=name)
            continue
        # Members on the worker itself use its clock; its time service is not checked.
        probe = probes.get(name) if cluster.host(name).connection != "local" else None
        yield _clock_finding(name, (host_facts.clock_offset or 0.0) - median_offset, host_facts.clock_error, probe)
    worker_skew = abs(median_offset) - max(
        (host_facts.clock_error for host_facts in facts_with_clock.values()), default=0.0
    )
    if len(offsets) > 2 and worker_skew > CLOCK_WARNING_SECONDS:
        side = "behind" if median_offset > 0 else "ahead of"
        text = f"the clock of this machine is {abs(median_offset):.1f} s {side} that of the hosts"
        yield Finding.warning(text, "certificates use this machine's time: synchronize it with a time server")


def _clock_finding(name: str, offset: float, error: float, probe: HostProbe | None) -> Finding:
    min_skew = abs(offset) - error
    remedy = "synchronize all hosts with the same time servers (chrony, systemd-timesyncd), then run again"
    if min_skew > CLOCK_WARNING_SECONDS:
        text = f"{abs(offset):.1f} s {'ahead of' if offset > 0 else 'behind'} the others (accurate to {error:.2f} s)"
        return Finding.of("error" if min_skew > CLOCK_ERROR_SECONDS else "warning", text, remedy, host=name)
    if error > CLOCK_WARNING_SECONDS:
        text = f"could be measured only to within {error:.1f} s: the connection is too slow"
        return Finding.warning(text, "check the time service on the host", host=name)
    if probe is not None and not probe.container and not probe.timesync:
        text = "correct now, but no time service is running there"
        return Finding.warning(text, "install and start chrony or systemd-timesyncd", host=name)
    return Finding.ok(f"within {abs(offset):.2f} s of the others (accurate to {error:.2f} s)", host=name)


CHECKS = (preflight_check("clock/preflight", everything, clock_skew_findings),)
