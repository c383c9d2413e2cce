"""Whether the disks of the hosts are large and fast enough, and their directories usable. Pure."""

import math
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.base.output.promises import SURVIVES
from tasks.health.model import Check, preflight_check
from tasks.health.observe import each_host, each_probed_host
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.preflight.probe import HostProbe, PathProbe

GIB, MIB = 1 << 30, 1 << 20
#: etcd's tuning guide: the 99th percentile of WAL fsyncs should be below 10 ms.
RECOMMENDED_FSYNC_P99_MS = 10.0
#: Minimum free bytes: etcd preallocates two WAL segments of 64 MiB (server/wal), and the database needs space too.
MIN_DATA_FREE_BYTES = 512 << 20
#: Free bytes for a warning, and for the alert EtcdDiskFull; higher, because it is checked only once an hour.
DISK_FREE_WARNING_BYTES = 2 * MIN_DATA_FREE_BYTES
#: Free bytes for the programs of a release, next to the old ones (etcd, etcdctl, etcdutl of 3.7: about 70 MiB).
MIN_INSTALL_FREE_BYTES = 160 << 20


def _free_space_finding(host: Host, facts: HostFacts) -> Finding:
    free, data_dir = facts.data_dir.free_bytes, host.paths.data_dir
    if free is None:
        return Finding.warning(f"free space for {data_dir} is unknown")
    text = f"{free / GIB:.1f} GiB free for {data_dir}" if free >= GIB else f"{free / MIB:.0f} MiB free for {data_dir}"
    if free >= DISK_FREE_WARNING_BYTES:
        return Finding.ok(text)
    old_data = Message(" (", Command("prune-data-dirs", "--plan").in_backticks, " shows old data)")
    remedy = Message(
        "free up disk space",
        old_data if facts.data_dir.kind == "etcd" else "",
        ": etcd stops when it can't write its log",
    )
    if free < MIN_DATA_FREE_BYTES:
        return Finding.error(f"{text}; less than {MIN_DATA_FREE_BYTES // MIB} MiB", remedy)
    return Finding.warning(text, remedy)


def _space_for_quota_finding(cluster: Cluster, host: Host, facts: HostFacts, _probe: HostProbe) -> Finding:
    """A new member also needs space for its largest database, and for the copy that a defragmentation writes."""
    finding, free, quota = _free_space_finding(host, facts), facts.data_dir.free_bytes or 0, cluster.etcd.quota
    if facts.data_dir.kind == "etcd":  # the change to be made may be the one that frees up space
        return replace(finding, level="warning") if finding.level == "error" else finding
    if finding.level != "ok" or free >= 2 * quota:
        return finding
    shortage = f"twice etcd.quota ({quota / GIB:.1f} GiB): a defragmentation writes a second copy"
    if free < quota:
        shortage = f"etcd.quota ({quota / GIB:.1f} GiB): a full disk stops the member before the quota does"
    remedy = f"use a larger disk for {host.paths.data_dir}, or lower etcd.quota"
    return Finding.warning(finding.text + f", less than {shortage}", remedy)


def _install_space_findings(cluster: Cluster, host: Host, facts: HostFacts, probe: HostProbe) -> Iterator[Finding]:
    path = host.paths.install_dir
    free = probe.paths[path].free_bytes
    if facts.etcd_version == cluster.release.version:
        return
    if free is None:
        yield Finding.warning(f"free space for {path} is unknown")
    elif free < MIN_INSTALL_FREE_BYTES:
        text = f"{free / MIB:.0f} MiB free for {path}; the release needs {MIN_INSTALL_FREE_BYTES // MIB} MiB"
        yield Finding.error(text, "free up disk space there, or set install_dir")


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
        return Finding.warning(text)
    if not samples:
        why = "no file could be created there" if probe.fsync_failed else "nothing was measured"
        return Finding.warning(f"could not be measured at {data_dir}: {why}")
    p99 = percentile(samples, 0.99)
    text = f"fsync p99 {p99:.1f} ms, median {percentile(samples, 0.5):.1f} ms ({len(samples)} writes) at {data_dir}"
    remedy = f"put {data_dir} on a local SSD that nothing else writes to (etcd's hardware guide)"
    # In a short measurement, one slow write may be a coincidence; two are not.
    second_slowest = sorted(samples)[-2] if len(samples) > 1 else samples[0]
    if min(p99, second_slowest) > cluster.etcd.election_ms / 2:
        text += f"; above half of etcd.election_ms ({cluster.etcd.election_ms}): the leader would change constantly"
        return Finding.error(text, remedy)
    if p99 > cluster.etcd.heartbeat_ms:
        text += f"; above etcd.heartbeat_ms ({cluster.etcd.heartbeat_ms}): expect leader changes under load"
        return Finding.warning(text, remedy)
    if p99 > RECOMMENDED_FSYNC_P99_MS:
        return Finding.warning(f"{text}; etcd's guide: below {RECOMMENDED_FSYNC_P99_MS:g} ms", remedy)
    return Finding.ok(text)


def _data_dir_finding(host: Host, facts: HostFacts) -> Finding:
    data, path = facts.data_dir, host.paths.data_dir
    if data.kind == "foreign":
        text = f"{path} contains files that are not etcd's: {', '.join(data.entries)}"
        return Finding.error(text, f"set another data_dir for {host.name}")
    mount = ", a mount point" if data.mount_point else ""
    words = {"absent": "does not exist yet", "empty": f"is empty{mount}", "etcd": f"contains etcd data{mount}"}
    return Finding.ok(f"{path} {words[data.kind]}")


def _path_findings(_cluster: Cluster, host: Host, _facts: HostFacts, probe: HostProbe) -> Iterator[Finding]:
    """One finding for each filesystem that is not writable, not one for each path on it."""
    paths_by_obstacle: dict[tuple[str, str], list[str]] = {}
    for path, path_probe in probe.paths.items():
        if obstacle := _find_write_obstacle(path_probe):
            paths_by_obstacle.setdefault(obstacle, []).append(path)
    findings = [
        Finding.error(f"{', '.join(paths)}: {why}", remedy) for (why, remedy), paths in paths_by_obstacle.items()
    ]
    remedy = "give it back to root, after you have checked what is in it"
    findings += [Finding.error(refusal, remedy) for refusal in probe.untrusted_paths]
    install = probe.paths[host.paths.install_dir]
    if "noexec" in install.options:
        text = f"{host.paths.install_dir}: {install.mount} is mounted noexec, so etcd can't be started from there"
        remedy = f"remount {install.mount} with exec, or set install_dir"
        findings.append(Finding.error(text, remedy))
    if not findings:
        findings.append(Finding.ok("all are writable"))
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


CHECKS = (
    Check("disk", each_host, _free_space_finding, error_breaks=(SURVIVES,)),
    preflight_check("disk-space", each_probed_host, _space_for_quota_finding),
    preflight_check("disk-space/release", each_probed_host, _install_space_findings),
    preflight_check("disk-speed", each_probed_host, _disk_speed_finding),
    preflight_check("data-dir", each_host, _data_dir_finding),
    preflight_check("paths", each_probed_host, _path_findings, "member-host"),
)
