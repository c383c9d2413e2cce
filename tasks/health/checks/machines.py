"""Whether a machine can run a member: its hardware, its system, and our rights there. Pure."""

from collections.abc import Iterator

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding
from tasks.health.model import preflight_check
from tasks.health.observe import Observation, each_host, each_probed_host
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.programs import describe_missing_programs, format_install_remedy
from tasks.machines.preflight.probe import HostProbe

#: etcd's hardware guide: two to four cores for typical clusters.
RECOMMENDED_CPUS = 2
#: etcd's hardware guide: 8 GB are typical. Below 2 GiB, the page cache is too small for a few hundred MB of database.
RECOMMENDED_MEMORY_BYTES = 2 << 30
#: Oldest systemd that supports every setting of the unit (ProtectProc, 247); older versions ignore unknown settings.
RECOMMENDED_SYSTEMD_VERSION = 247
#: Architectures with official release tarballs (github.com/etcd-io/etcd releases, 3.5 to 3.7).
OFFICIAL_ARCHITECTURES = ("amd64", "arm64", "ppc64le", "s390x")


GIB = 1 << 30


def _cpu_finding(_host: Host, facts: HostFacts) -> Finding:
    if facts.cpus < 1:
        return Finding.warning("the number of CPUs is unknown")
    if facts.cpus < RECOMMENDED_CPUS:
        text = f"{facts.cpus} CPU; etcd's hardware guide asks for {RECOMMENDED_CPUS} to 4"
        return Finding.warning(text, "add CPUs, or keep the load low")
    return Finding.ok(f"{facts.cpus} CPUs")


def _memory_finding(cluster: Cluster, _host: Host, facts: HostFacts, _probe: HostProbe) -> Finding:
    total = facts.memory_bytes
    if total < 1:
        return Finding.warning("the amount of memory is unknown")
    text = f"{total / GIB:.1f} GiB"
    if total < RECOMMENDED_MEMORY_BYTES:
        text += f"; less than {RECOMMENDED_MEMORY_BYTES // GIB} GiB (etcd's hardware guide: 8 GB are typical)"
        return Finding.warning(text, "add memory, or keep etcd.quota low")
    if cluster.etcd.quota > total:
        text += f"; less than the database may grow to (etcd.quota is {cluster.etcd.quota / GIB:.1f} GiB)"
        remedy = "the database is mapped into memory: add memory, or lower etcd.quota"
        return Finding.warning(text, remedy)
    return Finding.ok(text)


def _architecture_finding(cluster: Cluster, _host: Host, facts: HostFacts, _probe: HostProbe) -> Finding:
    # A mirror or a directory may contain custom builds.
    if cluster.release.source == "official" and facts.arch not in OFFICIAL_ARCHITECTURES:
        text = f"{facts.machine or 'unknown'}: etcd is released only for {', '.join(OFFICIAL_ARCHITECTURES)}"
        remedy = "build etcd for it, and set etcd.release.source to the directory of the tarball"
        return Finding.error(text, remedy)
    return Finding.ok(facts.arch)


def _sudo_finding(_cluster: Cluster, host: Host, _facts: HostFacts, probe: HostProbe) -> Finding:
    if probe.root:
        return Finding.ok(f"{host.ssh.user} can become root" if host.ssh.user != "root" else "root")
    kind = get_host_kind(host)
    if not kind.needs_root:
        return Finding.ok(f"not needed under {kind.manager_name}")
    text = f"{host.ssh.user} can't become root"
    return Finding.error(text, "set ssh.sudo: auto, or ssh.user: root")


def _tools_finding(_host: Host, facts: HostFacts) -> Finding:
    if facts.missing_tools:
        text = describe_missing_programs(facts.missing_tools)
        return Finding.error(text, format_install_remedy(facts.missing_tools))
    return Finding.ok("all installed")


def _systemd_finding(_host: Host, facts: HostFacts) -> Finding:
    if facts.systemd is None:
        text = "systemd is not running there"
        return Finding.error(text, "use a host with systemd")
    if facts.systemd < RECOMMENDED_SYSTEMD_VERSION:
        text = f"systemd {facts.systemd} supports only some security settings of the unit and ignores the others"
        return Finding.warning(text, f"{RECOMMENDED_SYSTEMD_VERSION} or newer supports all of them")
    return Finding.ok(f"systemd {facts.systemd}")


def _os_finding(_cluster: Cluster, _host: Host, facts: HostFacts, probe: HostProbe) -> Finding:
    if not facts.os_id:
        return Finding.warning("no /etc/os-release: the operating system is unknown")
    selinux = f", SELinux {probe.selinux}" if probe.selinux != "off" else ""
    return Finding.ok(f"{facts.os_id} {facts.os_version}, Linux {facts.kernel}{selinux}".strip())


def _each_host_with_unit(observation: Observation) -> Iterator[tuple[Host, HostFacts]]:
    return ((host, facts) for host, facts in each_host(observation) if get_host_kind(host).unit_file)


CHECKS = (
    preflight_check("cpu", each_host, _cpu_finding),
    preflight_check("memory", each_probed_host, _memory_finding),
    preflight_check("architecture", each_probed_host, _architecture_finding),
    preflight_check("sudo", each_probed_host, _sudo_finding),
    preflight_check("tools", each_host, _tools_finding),
    preflight_check("systemd", _each_host_with_unit, _systemd_finding),
    preflight_check("os", each_probed_host, _os_finding),
)
