"""The health of hosts: whether they respond, and their services, disks and clocks. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding, FindingLevel
from tasks.base.messages import Command, Message
from tasks.data.cluster.clocks import CORRECT_CLOCKS, describe_clock_offsets, find_clock_offsets
from tasks.errors import EtcdFlowsError, describe_host_errors
from tasks.machines.etcd.health import DISK_FREE_ERROR_BYTES, DISK_FREE_WARNING_BYTES
from tasks.machines.hosts.facts import HostFacts, package_purge_findings
from tasks.machines.hosts.kinds import get_host_kind, see_log_remedy
from tasks.machines.install.host_steps import has_force_new_cluster

#: Seconds above which etcd's own peer prober warns about clock drift (rafthttp's probing monitor).
MAX_CLOCK_DRIFT_SECONDS = 1.0


def host_health_findings(
    cluster: Cluster, facts: Mapping[str, HostFacts], errors: Mapping[str, EtcdFlowsError]
) -> list[Finding]:
    """Return findings about the reachability, service, disk and clock of every host."""
    findings: list[Finding] = []
    problems = describe_host_errors(errors)
    for host in cluster.hosts:
        if host.name in errors:
            remedy = errors[host.name].remedy or ""
            findings.append(Finding("error", "reachable", problems[host.name], host.name, remedy))
            continue
        host_facts = facts[host.name]
        findings += [
            _service_finding(host, host_facts),
            _disk_finding(host, host_facts),
            *package_purge_findings(host.paths.data_dir, host_facts),
        ]
        if has_force_new_cluster(host, host_facts):
            text = "ETCD_FORCE_NEW_CLUSTER is set: on restart, etcd forgets the other members, and writes are lost"
            findings.append(Finding("error", "settings", text, host.name, f"delete it from {host.paths.env_file} now"))
    findings += _clock_findings(facts)
    return findings


def _service_finding(host: Host, facts: HostFacts) -> Finding:
    service = facts.service
    if not service.running:
        reason = f": {service.failure}" if service.failure else ""
        return Finding("error", "service", f"etcd is {service.active}{reason}", host.name, see_log_remedy(host))
    if not service.enabled:
        remedy = Message("to enable it: ", Command("bootstrap-cluster"))
        return Finding("warning", "service", "etcd is running, but will not start at boot", host.name, remedy)
    boot = get_host_kind(host).enabled_note
    return Finding("ok", "service", f"etcd is running (pid {service.main_pid}){boot}", host.name)


def _disk_finding(host: Host, facts: HostFacts) -> Finding:
    free = facts.data_dir.free_bytes
    if free is None:
        return Finding("warning", "disk", f"free space of {host.paths.data_dir} is unknown", host.name)
    free_text = f"{free / (1 << 30):.1f} GiB" if free >= 1 << 30 else f"{free >> 20} MiB"
    text = f"{free_text} free for {host.paths.data_dir}"
    if free >= DISK_FREE_WARNING_BYTES:
        return Finding("ok", "disk", text, host.name)
    level: FindingLevel = "error" if free < DISK_FREE_ERROR_BYTES else "warning"
    prune = Command("prune-data-dirs", "--plan")
    remedy = Message(
        "free up disk space (", prune.in_backticks, " shows old data): etcd stops when it can't write its log"
    )
    return Finding(level, "disk", text, host.name, remedy)


def _clock_findings(facts: Mapping[str, HostFacts]) -> Iterator[Finding]:
    facts_with_clock = {name: host_facts for name, host_facts in facts.items() if host_facts.clock_offset is not None}
    if not facts_with_clock:
        return
    offsets = {name: host_facts.clock_offset or 0.0 for name, host_facts in facts_with_clock.items()}
    slowest, fastest = min(offsets, key=lambda name: offsets[name]), max(offsets, key=lambda name: offsets[name])
    spread = offsets[fastest] - offsets[slowest]
    accuracy = facts_with_clock[slowest].clock_error + facts_with_clock[fastest].clock_error
    if spread - accuracy > MAX_CLOCK_DRIFT_SECONDS:
        text = f"the clocks of {slowest} and {fastest} are {spread:.1f} s apart"
        yield Finding(
            "warning",
            "clock",
            text,
            fastest,
            "synchronize all hosts with the same time servers (chrony, systemd-timesyncd)",
        )
    elif common_offsets := find_clock_offsets(facts_with_clock):
        text = f"{describe_clock_offsets(common_offsets, facts_with_clock)}, so ages of backups may be wrong"
        yield Finding("warning", "clock", text, None, f"here and on a host, {CORRECT_CLOCKS}")
    else:
        yield Finding("ok", "clock", f"clocks agree within {max(spread, 0):.2f} s (accurate to {accuracy:.2f} s)")
