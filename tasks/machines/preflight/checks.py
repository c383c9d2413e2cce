"""Preflight checks. Pure: they compute findings from the cluster file, facts, probes and connection tests."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import median

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding, FindingLevel
from tasks.base.messages import Message, Options, Wording, join_messages
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.hosts.facts import HostFacts, package_purge_findings
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.programs import describe_missing_programs, format_install_remedy
from tasks.machines.preflight.connectivity import ConnectionResult
from tasks.machines.preflight.firewall import firewall_findings
from tasks.machines.preflight.network import connectivity_findings, name_resolution_findings, port_and_address_findings
from tasks.machines.preflight.probe import HostProbe, PathProbe

#: Check name of an unreachable host; it can't be waived.
REACHABLE_CHECK = "reachable"

#: Names of all checks whose errors can be waived.
WAIVABLE_CHECKS = (
    *(
        "connectivity",
        "firewall",
        "ports",
        "addresses",
        "names",
        "clock",
        "disk-space",
        "disk-speed",
        "data-dir",
        "paths",
    ),
    *("cpu", "memory", "architecture", "systemd", "tools", "sudo", "os"),
)


def preflight_findings(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    probes: Mapping[str, HostProbe],
    connections: Mapping[str, Sequence[ConnectionResult]],
    errors: Mapping[str, EtcdFlowsError],
) -> Iterator[Finding]:
    """Findings about all hosts, including those that could not be checked."""
    for host in cluster.hosts:
        if host.name in errors:
            error = errors[host.name]
            yield Finding("error", REACHABLE_CHECK, error.message, host.name, error.remedy or "")
        elif host.name in probes:
            host_facts, probe = facts[host.name], probes[host.name]
            yield from machine_findings(cluster, host, host_facts, probe)
            yield from host_disk_findings(cluster, host, host_facts, probe)
            yield from port_and_address_findings(host, host_facts, probe)
            yield from firewall_findings(host, probe.firewalls, _is_peer_port_blocked(host, connections))
    yield from clock_skew_findings(cluster, facts, probes)
    yield from name_resolution_findings(cluster, probes)
    yield from connectivity_findings(cluster, connections)


def member_host_errors(
    cluster: Cluster, facts: Mapping[str, HostFacts], probes: Mapping[str, HostProbe]
) -> list[Finding]:
    """The errors that matter for a host that has a member: with them, it would not start again, or on other data."""
    findings = list[Finding]()
    for host in cluster.with_only_hosts(probes).hosts:
        findings += port_and_address_findings(host, facts[host.name], probes[host.name])
        findings += _path_findings(host, probes[host.name])
    return [finding for finding in findings if finding.level == "error"]


def _is_peer_port_blocked(host: Host, connections: Mapping[str, Sequence[ConnectionResult]]) -> bool:
    return any(
        (attempt.target.host, attempt.target.kind) == (host.name, "peer") and attempt.outcome in ("timeout", "no-route")
        for attempts in connections.values()
        for attempt in attempts
    )


#: Seconds that a clock may differ from the others (etcd's peer prober warns from 1 s; half of it allows for drift).
CLOCK_WARNING_SECONDS = 0.5
#: A clock that is this many seconds off uses no time service at all. Certificates are valid from five minutes before
#: their issue, so TLS still works, but logs can't be compared, and the clock keeps drifting.
CLOCK_ERROR_SECONDS = 10.0
#: etcd's hardware guide: two to four cores for typical clusters.
RECOMMENDED_CPUS = 2
#: etcd's hardware guide: 8 GB are typical. Below 2 GiB, the page cache is too small for a few hundred MB of database.
RECOMMENDED_MEMORY_BYTES = 2 << 30
#: Oldest systemd that supports every setting of the unit (ProtectProc, 247); older versions ignore unknown settings.
RECOMMENDED_SYSTEMD_VERSION = 247
#: Architectures with official release tarballs (github.com/etcd-io/etcd releases, 3.5 to 3.7).
OFFICIAL_ARCHITECTURES = ("amd64", "arm64", "ppc64le", "s390x")

GIB, MIB = 1 << 30, 1 << 20


def machine_findings(cluster: Cluster, host: Host, facts: HostFacts, probe: HostProbe) -> Iterator[Finding]:
    """Checks of one host, except for disks and network."""
    yield _cpu_finding(host, facts)
    yield _memory_finding(cluster, host, facts)
    yield _architecture_finding(cluster, host, facts)
    yield _sudo_finding(host, probe)
    yield _tools_finding(host, facts)
    if get_host_kind(host).unit_file:
        yield _systemd_finding(host, facts)
    yield _os_finding(host, facts, probe)


def _cpu_finding(host: Host, facts: HostFacts) -> Finding:
    if facts.cpus < 1:
        return Finding("warning", "cpu", "the number of CPUs is unknown", host.name)
    if facts.cpus < RECOMMENDED_CPUS:
        text = f"{facts.cpus} CPU; etcd's hardware guide asks for {RECOMMENDED_CPUS} to 4"
        return Finding("warning", "cpu", text, host.name, "add CPUs, or keep the load low")
    return Finding("ok", "cpu", f"{facts.cpus} CPUs", host.name)


def _memory_finding(cluster: Cluster, host: Host, facts: HostFacts) -> Finding:
    total = facts.memory_bytes
    if total < 1:
        return Finding("warning", "memory", "the amount of memory is unknown", host.name)
    text = f"{total / GIB:.1f} GiB"
    if total < RECOMMENDED_MEMORY_BYTES:
        text += f"; less than {RECOMMENDED_MEMORY_BYTES // GIB} GiB (etcd's hardware guide: 8 GB are typical)"
        return Finding("warning", "memory", text, host.name, "add memory, or keep etcd.quota low")
    if cluster.etcd.quota > total:
        text += f"; less than the database may grow to (etcd.quota is {cluster.etcd.quota / GIB:.1f} GiB)"
        remedy = "the database is mapped into memory: add memory, or lower etcd.quota"
        return Finding("warning", "memory", text, host.name, remedy)
    return Finding("ok", "memory", text, host.name)


def _architecture_finding(cluster: Cluster, host: Host, facts: HostFacts) -> Finding:
    # A mirror or a directory may contain custom builds.
    if cluster.release.source == "official" and facts.arch not in OFFICIAL_ARCHITECTURES:
        text = f"{facts.machine or 'unknown'}: etcd is released only for {', '.join(OFFICIAL_ARCHITECTURES)}"
        remedy = "build etcd for it, and set etcd.release.source to the directory of the tarball"
        return Finding("error", "architecture", text, host.name, remedy)
    return Finding("ok", "architecture", facts.arch, host.name)


def _sudo_finding(host: Host, probe: HostProbe) -> Finding:
    if probe.root:
        return Finding(
            "ok", "sudo", f"{host.ssh.user} can become root" if host.ssh.user != "root" else "root", host.name
        )
    kind = get_host_kind(host)
    if not kind.needs_root:
        return Finding("ok", "sudo", f"not needed under {kind.manager_name}", host.name)
    text = f"{host.ssh.user} can't become root"
    return Finding("error", "sudo", text, host.name, "set ssh.sudo: auto, or ssh.user: root")


def _tools_finding(host: Host, facts: HostFacts) -> Finding:
    if facts.missing_tools:
        text = describe_missing_programs(facts.missing_tools)
        return Finding("error", "tools", text, host.name, format_install_remedy(facts.missing_tools))
    return Finding("ok", "tools", "all installed", host.name)


def _systemd_finding(host: Host, facts: HostFacts) -> Finding:
    if facts.systemd is None:
        text = "systemd is not running there"
        return Finding("error", "systemd", text, host.name, "use a host with systemd")
    if facts.systemd < RECOMMENDED_SYSTEMD_VERSION:
        text = f"systemd {facts.systemd} supports only some security settings of the unit and ignores the others"
        return Finding(
            "warning", "systemd", text, host.name, f"{RECOMMENDED_SYSTEMD_VERSION} or newer supports all of them"
        )
    return Finding("ok", "systemd", f"systemd {facts.systemd}", host.name)


def _os_finding(host: Host, facts: HostFacts, probe: HostProbe) -> Finding:
    if not facts.os_id:
        return Finding("warning", "os", "no /etc/os-release: the operating system is unknown", host.name)
    selinux = f", SELinux {probe.selinux}" if probe.selinux != "off" else ""
    return Finding("ok", "os", f"{facts.os_id} {facts.os_version}, Linux {facts.kernel}{selinux}".strip(), host.name)


def clock_skew_findings(
    cluster: Cluster, facts: Mapping[str, HostFacts], probes: Mapping[str, HostProbe]
) -> Iterator[Finding]:
    """Compare each clock with the median of all hosts' clocks, and the median with the worker's clock."""
    facts_with_clock = {name: host_facts for name, host_facts in facts.items() if host_facts.clock_offset is not None}
    # Two hosts have no majority, so the worker's clock is added as the third.
    offsets = [host_facts.clock_offset or 0.0 for host_facts in facts_with_clock.values()]
    median_offset = median(offsets if len(offsets) > 2 else [*offsets, 0.0])
    for name, host_facts in facts.items():
        if name not in facts_with_clock:
            yield Finding("warning", "clock", "its clock could not be read", name)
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
        yield Finding(
            "warning", "clock", text, None, "certificates use this machine's time: synchronize it with a time server"
        )


def _clock_finding(name: str, offset: float, error: float, probe: HostProbe | None) -> Finding:
    min_skew = abs(offset) - error
    remedy = "synchronize all hosts with the same time servers (chrony, systemd-timesyncd), then run again"
    if min_skew > CLOCK_WARNING_SECONDS:
        text = f"{abs(offset):.1f} s {'ahead of' if offset > 0 else 'behind'} the others (accurate to {error:.2f} s)"
        return Finding("error" if min_skew > CLOCK_ERROR_SECONDS else "warning", "clock", text, name, remedy)
    if error > CLOCK_WARNING_SECONDS:
        text = f"could be measured only to within {error:.1f} s: the connection is too slow"
        return Finding("warning", "clock", text, name, "check the time service on the host")
    if probe is not None and not probe.container and not probe.timesync:
        text = "correct now, but no time service is running there"
        return Finding("warning", "clock", text, name, "install and start chrony or systemd-timesyncd")
    return Finding("ok", "clock", f"within {abs(offset):.2f} s of the others (accurate to {error:.2f} s)", name)


#: etcd's tuning guide: the 99th percentile of WAL fsyncs should be below 10 ms.
RECOMMENDED_FSYNC_P99_MS = 10.0
#: Minimum free bytes: etcd preallocates two WAL segments of 64 MiB (server/wal), and the database needs space too.
MIN_DATA_FREE_BYTES = 512 << 20
#: Free bytes for the programs of a release, next to the old ones (etcd, etcdctl, etcdutl of 3.7: about 70 MiB).
MIN_INSTALL_FREE_BYTES = 160 << 20


def host_disk_findings(cluster: Cluster, host: Host, facts: HostFacts, probe: HostProbe) -> Iterator[Finding]:
    """Checks of one host's disks."""
    yield _data_space_finding(cluster, host, facts)
    yield from _install_space_findings(cluster, host, facts, probe)
    yield _disk_speed_finding(cluster, host, facts, probe)
    yield _data_dir_finding(host, facts)
    yield from package_purge_findings(host.paths.data_dir, facts)
    yield from _path_findings(host, probe)


def _data_space_finding(cluster: Cluster, host: Host, facts: HostFacts) -> Finding:
    """Free space for the database at its maximum size, and for the second copy that a defragmentation writes."""
    free, data_dir = facts.data_dir.free_bytes, host.paths.data_dir
    if free is None:
        return Finding("warning", "disk-space", f"free space for {data_dir} is unknown", host.name)
    quota = cluster.etcd.quota
    text = f"{free / GIB:.1f} GiB free for {data_dir}" if free >= GIB else f"{free / MIB:.0f} MiB free for {data_dir}"
    remedy = f"use a larger disk for {data_dir}, or lower etcd.quota"
    if free < MIN_DATA_FREE_BYTES:
        # This is only a warning for an existing member: the change to be made may be the one that frees up space.
        level: FindingLevel = "warning" if facts.data_dir.kind == "etcd" else "error"
        return Finding(
            level,
            "disk-space",
            f"{text}; less than {MIN_DATA_FREE_BYTES // MIB} MiB",
            host.name,
            "free up disk space there, or use a larger disk",
        )
    if facts.data_dir.kind == "etcd":
        return Finding("ok", "disk-space", text, host.name)  # the used part of the quota is not known here
    if free < quota:
        text += f", less than etcd.quota ({quota / GIB:.1f} GiB): a full disk stops the member before the quota does"
        return Finding("warning", "disk-space", text, host.name, remedy)
    if free < 2 * quota:
        text += f", less than twice etcd.quota ({quota / GIB:.1f} GiB): a defragmentation writes a second copy"
        return Finding("warning", "disk-space", text, host.name, remedy)
    return Finding("ok", "disk-space", text, host.name)


def _install_space_findings(cluster: Cluster, host: Host, facts: HostFacts, probe: HostProbe) -> Iterator[Finding]:
    path = host.paths.install_dir
    free = probe.paths[path].free_bytes
    if facts.etcd_version == cluster.release.version:
        return
    if free is None:
        yield Finding("warning", "disk-space", f"free space for {path} is unknown", host.name)
    elif free < MIN_INSTALL_FREE_BYTES:
        text = f"{free / MIB:.0f} MiB free for {path}; the release needs {MIN_INSTALL_FREE_BYTES // MIB} MiB"
        yield Finding("error", "disk-space", text, host.name, "free up disk space there, or set install_dir")


def percentile(samples: Sequence[float], share: float) -> float:
    """The nearest-rank percentile of at least one sample."""
    return sorted(samples)[max(0, math.ceil(share * len(samples)) - 1)]


def _disk_speed_finding(cluster: Cluster, host: Host, facts: HostFacts, probe: HostProbe) -> Finding:
    """Compare the measured fsync times with etcd's guide and with the timeouts of the cluster.

    A leader that waits for its disk sends no heartbeats. Above ``heartbeat_ms`` followers miss some; above half of
    ``election_ms``, two slow writes in a row end its leadership.
    """
    samples, data_dir = probe.fsync_ms, host.paths.data_dir
    if facts.service.running or facts.data_dir.kind == "etcd":
        text = "not measured, in order not to disturb a member; see its metric etcd_disk_wal_fsync_duration_seconds"
        return Finding("warning", "disk-speed", text, host.name)
    if not samples:
        why = "no file could be created there" if probe.fsync_failed else "nothing was measured"
        return Finding("warning", "disk-speed", f"could not be measured at {data_dir}: {why}", host.name)
    p99 = percentile(samples, 0.99)
    text = f"fsync p99 {p99:.1f} ms, median {percentile(samples, 0.5):.1f} ms ({len(samples)} writes) at {data_dir}"
    remedy = f"put {data_dir} on a local SSD that nothing else writes to (etcd's hardware guide)"
    # In a short measurement, one slow write may be a coincidence; two are not.
    second_slowest = sorted(samples)[-2] if len(samples) > 1 else samples[0]
    if min(p99, second_slowest) > cluster.etcd.election_ms / 2:
        text += f"; above half of etcd.election_ms ({cluster.etcd.election_ms}): the leader would change constantly"
        return Finding("error", "disk-speed", text, host.name, remedy)
    if p99 > cluster.etcd.heartbeat_ms:
        text += f"; above etcd.heartbeat_ms ({cluster.etcd.heartbeat_ms}): expect leader changes under load"
        return Finding("warning", "disk-speed", text, host.name, remedy)
    if p99 > RECOMMENDED_FSYNC_P99_MS:
        return Finding(
            "warning", "disk-speed", f"{text}; etcd's guide: below {RECOMMENDED_FSYNC_P99_MS:g} ms", host.name, remedy
        )
    return Finding("ok", "disk-speed", text, host.name)


def _data_dir_finding(host: Host, facts: HostFacts) -> Finding:
    data, path = facts.data_dir, host.paths.data_dir
    if data.kind == "foreign":
        text = f"{path} contains files that are not etcd's: {', '.join(data.entries)}"
        return Finding("error", "data-dir", text, host.name, f"set another data_dir for {host.name}")
    mount = ", a mount point" if data.mount_point else ""
    words = {"absent": "does not exist yet", "empty": f"is empty{mount}", "etcd": f"contains etcd data{mount}"}
    return Finding("ok", "data-dir", f"{path} {words[data.kind]}", host.name)


def _path_findings(host: Host, probe: HostProbe) -> Iterator[Finding]:
    """One finding for each filesystem that is not writable, not one for each path on it."""
    paths_by_obstacle: dict[tuple[str, str], list[str]] = {}
    for path, path_probe in probe.paths.items():
        if obstacle := _find_write_obstacle(path_probe):
            paths_by_obstacle.setdefault(obstacle, []).append(path)
    findings = [
        Finding("error", "paths", f"{', '.join(paths)}: {why}", host.name, remedy)
        for (why, remedy), paths in paths_by_obstacle.items()
    ]
    remedy = "give it back to root, after you have checked what is in it"
    findings += [Finding("error", "paths", refusal, host.name, remedy) for refusal in probe.untrusted_paths]
    install = probe.paths[host.paths.install_dir]
    if "noexec" in install.options:
        text = f"{host.paths.install_dir}: {install.mount} is mounted noexec, so etcd can't be started from there"
        remedy = f"remount {install.mount} with exec, or set install_dir"
        findings.append(Finding("error", "paths", text, host.name, remedy))
    if not findings:
        findings.append(Finding("ok", "paths", "all are writable", host.name))
    yield from findings


_DISK_ERROR_REMEDY = (
    "if the disk became read-only after an error (see `dmesg`), unmount it, run fsck and mount it again, or reboot; if "
    "it is broken, replace the host"
)


def _find_write_obstacle(probe: PathProbe) -> tuple[str, str] | None:
    """Why nothing can be written there, and the remedy; None if it is writable."""
    alternative = "or choose another directory in the cluster file"
    if not probe.directory:
        return f"{probe.existing_path} is not a directory", f"move it away, {alternative}"
    if "ro" in probe.options:
        remedy = (
            f"{_DISK_ERROR_REMEDY}. Otherwise: `mount -o remount,rw {shlex.quote(probe.mount)}` (and see "
            f"/etc/fstab), {alternative}"
        )
        return f"{probe.mount} is mounted read-only", remedy
    if not probe.is_reachable:
        remedy = "let that user enter them; if etcd's unit has DynamicUser, give it a fixed User, one host at a time"
        return f"the owner of {probe.existing_path} may not enter the directories above it", remedy
    if not probe.writable:
        remedy = f"check its owner, mode and attributes (lsattr), {alternative}; {_DISK_ERROR_REMEDY}"
        return f"nothing can be created in {probe.existing_path}", remedy
    return None


def apply_waivers(findings: Iterable[Finding], names: Iterable[str]) -> tuple[Finding, ...]:
    """Mark errors of the named checks as waived; the names are the values of ``--accept``. Others are unchanged."""
    waived = set(names).intersection(WAIVABLE_CHECKS)
    return tuple(
        replace(finding, level="waived") if finding.level == "error" and finding.check in waived else finding
        for finding in findings
    )


def waived_check_notes(findings: Iterable[Finding]) -> tuple[Wording, ...]:
    """Notes about waived errors, for the plan."""
    return tuple(
        Message(
            f"accepted by the operator: {finding.check}: {finding.host + ': ' if finding.host else ''}", finding.text
        )
        for finding in findings
        if finding.level == "waived"
    )


def preflight_errors(findings: Iterable[Finding]) -> list[Refused]:
    """An exception for each error that was not waived."""
    return [
        Refused(
            Message(f"{finding.check}: ", finding.text),
            host=finding.host,
            state="nothing was changed on any host",
            remedy=join_messages("; or ", filter(None, (finding.remedy, Options("--accept", finding.check)))),
        )
        for finding in findings
        if finding.level == "error" and finding.check != REACHABLE_CHECK
    ]
