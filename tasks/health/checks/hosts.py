"""The health of hosts: whether they respond, and their services, disks and clocks. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from tasks.base.config.cluster import Host
from tasks.base.findings import Finding, FindingLevel
from tasks.base.messages import Command, Message
from tasks.base.output.promises import SURVIVES
from tasks.data.cluster.clocks import CORRECT_CLOCKS, describe_clock_offsets, find_clock_offsets
from tasks.errors import describe_host_errors
from tasks.health.advice.model import Advice
from tasks.health.model import Check
from tasks.health.observe import Observation, each_host, everything
from tasks.machines.etcd.health import DISK_FREE_ERROR_BYTES, DISK_FREE_WARNING_BYTES
from tasks.machines.hosts.facts import HostFacts, package_purge_findings
from tasks.machines.hosts.kinds import get_host_kind, see_log_remedy
from tasks.machines.install.host_steps import has_force_new_cluster

#: Seconds above which etcd's own peer prober warns about clock drift (rafthttp's probing monitor).
MAX_CLOCK_DRIFT_SECONDS = 1.0


def _reachability_findings(observation: Observation) -> Iterator[Finding]:
    errors = observation.evidence.state.host_errors
    for name, problem in describe_host_errors(errors).items():
        yield Finding.error(problem, errors[name].remedy or "", name)


def _is_advised_to_unblock(finding: Finding, advice: Advice, observation: Observation) -> bool:
    return finding.host in advice.members and finding.host in observation.evidence.state.blocking_errors


def _is_advised_to_start(finding: Finding, advice: Advice, _observation: Observation) -> bool:
    return finding.level == "error" and bool(advice.command) and finding.host in advice.members


def _forced_cluster_findings(host: Host, facts: HostFacts) -> Iterator[Finding]:
    if has_force_new_cluster(host, facts):
        text = "ETCD_FORCE_NEW_CLUSTER is set: on restart, etcd forgets the other members, and writes are lost"
        yield Finding.error(text, f"delete it from {host.paths.env_file} now")


def _purge_findings(host: Host, facts: HostFacts) -> tuple[Finding, ...]:
    return package_purge_findings(host.paths.data_dir, facts)


def _service_finding(host: Host, facts: HostFacts) -> Finding:
    service = facts.service
    if not service.running:
        reason = f": {service.failure}" if service.failure else ""
        return Finding.error(f"etcd is {service.active}{reason}", see_log_remedy(host))
    if not service.enabled:
        remedy = Message("to enable it: ", Command("bootstrap-cluster"))
        return Finding.warning("etcd is running, but will not start at boot", remedy)
    boot = get_host_kind(host).enabled_note
    return Finding.ok(f"etcd is running (pid {service.main_pid}){boot}")


def _disk_finding(host: Host, facts: HostFacts) -> Finding:
    free = facts.data_dir.free_bytes
    if free is None:
        return Finding.warning(f"free space of {host.paths.data_dir} is unknown")
    free_text = f"{free / (1 << 30):.1f} GiB" if free >= 1 << 30 else f"{free >> 20} MiB"
    text = f"{free_text} free for {host.paths.data_dir}"
    if free >= DISK_FREE_WARNING_BYTES:
        return Finding.ok(text)
    level: FindingLevel = "error" if free < DISK_FREE_ERROR_BYTES else "warning"
    prune = Command("prune-data-dirs", "--plan")
    remedy = Message(
        "free up disk space (", prune.in_backticks, " shows old data): etcd stops when it can't write its log"
    )
    return Finding.of(level, text, remedy)


def _clock_findings(observation: Observation) -> Iterator[Finding]:
    facts = observation.facts
    facts_with_clock = {name: host_facts for name, host_facts in facts.items() if host_facts.clock_offset is not None}
    if not facts_with_clock:
        return
    offsets = {name: host_facts.clock_offset or 0.0 for name, host_facts in facts_with_clock.items()}
    slowest, fastest = min(offsets, key=lambda name: offsets[name]), max(offsets, key=lambda name: offsets[name])
    spread = offsets[fastest] - offsets[slowest]
    accuracy = facts_with_clock[slowest].clock_error + facts_with_clock[fastest].clock_error
    if spread - accuracy > MAX_CLOCK_DRIFT_SECONDS:
        text = f"the clocks of {slowest} and {fastest} are {spread:.1f} s apart"
        yield Finding.warning(
            text, "synchronize all hosts with the same time servers (chrony, systemd-timesyncd)", host=fastest
        )
    elif common_offsets := find_clock_offsets(facts_with_clock):
        text = f"{describe_clock_offsets(common_offsets, facts_with_clock)}, so ages of backups may be wrong"
        yield Finding.warning(text, f"here and on a host, {CORRECT_CLOCKS}")
    else:
        yield Finding.ok(f"clocks agree within {max(spread, 0):.2f} s (accurate to {accuracy:.2f} s)")


CHECKS = (
    Check(
        "reachable",
        everything,
        _reachability_findings,
        selections=("members", "preflight"),
        error_breaks=(SURVIVES,),
        repeats_advice=_is_advised_to_unblock,
    ),
    Check(
        "service",
        each_host,
        _service_finding,
        error_breaks=(SURVIVES,),
        warning_breaks=(SURVIVES,),
        repeats_advice=_is_advised_to_start,
    ),
    Check("disk", each_host, _disk_finding, error_breaks=(SURVIVES,)),
    Check("data-dir/package", each_host, _purge_findings, selections=("members", "preflight")),
    Check("settings", each_host, _forced_cluster_findings, error_breaks=(SURVIVES,)),
    Check("clock", everything, _clock_findings),
)
