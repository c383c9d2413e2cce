"""Read what a preflight needs in addition to the facts: one script, one round trip, no files left on the host."""

import ipaddress
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from pydantic import FiniteFloat

from tasks.base.config.cluster import Cluster, Host, is_ip_address
from tasks.base.untrusted_input import ForeignText, build_validated, translate_parse_errors
from tasks.machines.hosts.fact_lines import FACT_FUNCTIONS, FactLines
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.preflight.firewall import Firewall, list_exposed_ports, parse_open_ranges
from tasks.machines.ssh.scripts import as_owner_script, load_script
from tasks.machines.ssh.shell import Shell

_PROBE_FUNCTIONS = load_script(__file__, "probe.sh")
_FUNCTIONS = FACT_FUNCTIONS + _PROBE_FUNCTIONS
#: Duration of the disk measurement in seconds, and its maximum if there are too few samples by then. It uses dd,
#: since hosts need no fio (design.md#no-python).
FSYNC_PROBE_SECONDS, FSYNC_PROBE_MAX_SECONDS = 0.5, 3.0


@dataclass(frozen=True)
class ProbeQuery:
    """What to check on a host."""

    host: Host
    paths: tuple[str, ...]  # directories that will be written to
    names: tuple[str, ...]  # names to resolve
    measure_fsync: bool  # whether to measure the disk: only if no etcd is running and there is no data
    big_endian: bool  # byte order of the host's CPU
    exposed_addresses: tuple[str, ...] = ()  # the addresses that others connect to, for which the firewall is read
    member_pid: int = 0  # the process that probably has the ports

    @classmethod
    def for_host(cls, cluster: Cluster, host: Host, facts: HostFacts) -> ProbeQuery:
        """The query for a host. It contains nothing that could disturb a running member."""
        names = {
            name
            for member in cluster.hosts
            for name in (member.address, member.peer_address)
            if not is_ip_address(name)
        }
        return cls(
            host,
            dirs_to_be_written(host, with_wrapper=not facts.wrapper_read_only),
            tuple(sorted(names)),
            measure_fsync=not facts.service.running and facts.data_dir.kind != "etcd",
            big_endian=facts.machine == "s390x",
            exposed_addresses=tuple(dict.fromkeys(port.address for port in list_exposed_ports(host))),
            member_pid=next((user.pid for user in facts.data_dir.users), 0),
        )

    @property
    def ports(self) -> tuple[int, ...]:
        """Ports that etcd listens on."""
        return (self.host.client_port, self.host.peer_port, self.host.metrics_port)


def dirs_to_be_written(host: Host, *, with_wrapper: bool = True) -> tuple[str, ...]:
    """The directories to which files are written."""
    paths = host.paths
    if not get_host_kind(host).permits_setup_changes:
        return tuple(dict.fromkeys((paths.install_dir, paths.data_dir, paths.record_dir)))
    wrapper = paths.etcdctl_wrapper if with_wrapper else None
    files = filter(None, (paths.env_file, wrapper, get_host_kind(host).unit_file))
    dirs = (paths.install_dir, paths.pki_dir, paths.data_dir, paths.record_dir)
    return tuple(dict.fromkeys((*dirs, *(file.rpartition("/")[0] or "/" for file in files))))


def listen_address_and_port(host: Host, kind: PortKind) -> tuple[str, int]:
    """Address and port on which etcd will listen."""
    if kind == "peer":
        return host.peer_listen_address, host.peer_port
    return host.listen_address, host.client_port


def host_probe_script(query: ProbeQuery) -> str:
    """Build the shell script whose output :func:`parse_host_probe` reads."""
    calls = [
        f"likely_holder={query.member_pid:d}",
        f"look_ports {' '.join(_format_hex_port(port) for port in query.ports)}",
        "look_addresses",
        # These do not run in parallel: their lines are long, and would mix with others.
        *(f"look_firewall {n} {shlex.quote(address)}" for n, address in enumerate(query.exposed_addresses)),
    ]
    root_dirs = [*(path for path in query.paths if path != query.host.paths.data_dir), query.host.paths.timelines_dir]
    releases = f"{shlex.quote(query.host.paths.install_dir)}/etcd-v*"
    parallel_calls = [
        f"{{ look_owners {shlex.join(root_dirs)} {releases}; look_paths {shlex.join(query.paths)}; }}",
        "look_rest",
        *(f"look_name {n} {shlex.quote(name)}" for n, name in enumerate(query.names)),
    ]
    if query.measure_fsync:
        parallel_calls.append(_fsync_probe_call(query.host))
    return "\n".join([_FUNCTIONS, *calls, *(f"{call} &" for call in parallel_calls), "wait", "plain end yes", ""])


def listening_sockets_script(ports: Iterable[int]) -> str:
    """Build a script that lists who listens on these ports, for :func:`parse_listening_sockets`."""
    return f"(\n{_FUNCTIONS}\nlook_ports {' '.join(map(_format_hex_port, ports))}\n)\n"


def own_addresses_script() -> str:
    """Build a script that lists the addresses of the host's network interfaces, for :func:`parse_own_addresses`."""
    return f"(\n{_FUNCTIONS}\nlook_addresses\n)\n"


def _fsync_probe_call(host: Host) -> str:
    """Return the command that measures syncs; it writes a file, so it runs as the data's owner."""
    limits = f"{FSYNC_PROBE_SECONDS * 100:.0f} {FSYNC_PROBE_MAX_SECONDS * 100:.0f}"
    call = f"look_fsync {shlex.quote(host.paths.data_dir)} {limits}"
    return as_owner_script(host.paths.data_dir, f"{_FUNCTIONS}\n{call}").rstrip()


def _format_hex_port(port: int) -> str:
    return f"{port:04X}"


def run_host_probe(shell: Shell, query: ProbeQuery) -> HostProbe:
    """Read ports in use, addresses, firewalls, paths, name lookups and fsync times from a host, in one round trip.

    Raises:
        HostError: The host is unreachable, or did not respond in time.
    """
    output = shell.run(host_probe_script(query), timeout=45.0, what="the preflight")
    return parse_host_probe(query, output.stdout)


def parse_host_probe(query: ProbeQuery, stdout: bytes) -> HostProbe:
    """Parse the output of the script.

    Raises:
        CommandFailed: The output is damaged.
    """
    with translate_parse_errors(query.host.name):
        lines = FactLines(stdout)
        if lines.first("end") is None:
            raise ValueError("the end is missing")
        times, synced = lines.first("fsync"), lines.first("timesync")
        return build_validated(
            HostProbe,
            host=query.host.name,
            root=lines.first("uid") == "0",
            sockets=parse_listening_sockets(lines, query.big_endian) if lines.first("sockets") else None,
            addresses=parse_own_addresses(lines) if lines.first("addresses") else None,
            firewalls=_parse_firewalls(lines, query.exposed_addresses),
            paths=_parse_paths(lines, query.paths),
            untrusted_paths=[lines.decode_text(refusal) for (refusal,) in lines.rows("untrusted", 1)],
            names=_parse_name_lookups(lines, query.names),
            fsync_ms=None if times is None else [float(word) * 1000 for word in times.split()],
            fsync_failed=lines.first("fsync_failed") or "",
            timesync=None if synced is None else bool(synced),
            container=lines.first("container") == "yes",
            selinux={"1": "enforcing", "0": "permissive"}.get(lines.first("selinux") or "", "off"),
        )


def parse_listening_sockets(lines: FactLines, big_endian: bool) -> tuple[ListeningSocket, ...]:
    """The listening sockets in the output."""
    holders = {row[0]: row[1:] for row in lines.rows("holder", 4)}
    sockets = []
    for address, port, inode in lines.rows("socket", 3):
        pid, program, unit = holders.get(inode, ["0", "", ""])
        ip_address = parse_proc_net_address(address, big_endian)
        holder = {"pid": int(pid), "program": lines.decode_text(program), "unit": lines.decode_text(unit)}
        sockets.append(build_validated(ListeningSocket, address=ip_address, port=int(port, 16), **holder))
    return tuple(sockets)


def parse_proc_net_address(text: str, big_endian: bool) -> str:
    """Convert an address from /proc/net/tcp or tcp6: words of 32 bits, each in the byte order of the CPU."""
    raw = bytes.fromhex(text)
    if not big_endian:
        raw = b"".join(raw[start : start + 4][::-1] for start in range(0, len(raw), 4))
    address = ipaddress.ip_address(raw)
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped or address)


def parse_own_addresses(lines: FactLines) -> frozenset[str]:
    """The addresses of the host's network interfaces in the output."""
    addresses: list[str | bytes] = [row[0] for row in lines.rows("address", 1)]
    addresses += [bytes.fromhex(row[0]) for row in lines.rows("address6", 1)]
    return frozenset(str(ipaddress.ip_address(address)) for address in addresses)


def _parse_firewalls(lines: FactLines, addresses: tuple[str, ...]) -> dict[str, Firewall]:
    firewalls = {}
    for number, program, zone, rules in lines.rows("firewall", 4):
        open_ranges = parse_open_ranges(program, lines.decode_text(rules))
        firewalls[addresses[int(number)]] = build_validated(
            Firewall, program=program, zone=zone, open_ranges=open_ranges
        )
    return firewalls


def _parse_paths(lines: FactLines, paths: tuple[str, ...]) -> dict[str, PathProbe]:
    existing_paths = lines.first_text("near").splitlines()
    disks = [line.split(None, 1) for line in lines.first_text("disks").splitlines()[1:]]
    options = {point: frozenset(text.split(",")) for point, text in lines.rows("mount", 2)}
    probes = {}
    for number, kind, write in lines.rows("path", 3):
        free, mount = disks[int(number)] if len(disks) == len(paths) else ("", "")
        probes[paths[int(number)]] = build_validated(
            PathProbe,
            existing_path=existing_paths[int(number)],
            directory=kind == "dir",
            writable=write == "yes",
            is_reachable=write != "unreachable",
            mount=mount,
            options=options.get(mount, frozenset()),
            free_bytes=int(free) if free.isdigit() else None,
        )
    if len(probes) != len(paths):
        raise ValueError("a path is missing")
    return probes


def _parse_name_lookups(lines: FactLines, names: tuple[str, ...]) -> dict[str, NameLookup]:
    lookups = {}
    for number, code, text in lines.rows("name", 3):
        addresses = dict.fromkeys(line.split()[0] for line in lines.decode_text(text).splitlines() if line.strip())
        lookups[names[int(number)]] = NameLookup(tuple(addresses), int(code))
    return lookups


PortKind = Literal["peer", "client"]
PORT_KINDS: tuple[PortKind, ...] = ("peer", "client")


@dataclass(frozen=True)
class ListeningSocket:
    """A listening socket on one of the checked ports."""

    address: str
    port: int
    pid: int = 0  # the id of the process that holds it; 0 if unknown
    program: ForeignText = ""  # its name; the kernel keeps only 15 characters
    unit: ForeignText = ""

    @property
    def holder(self) -> str:
        """The process that holds the socket, for messages."""
        unit = f", {self.unit}" if self.unit else ""
        return f"{self.program} (pid {self.pid}{unit})" if self.pid else "an unknown process"

    def conflicts_with(self, address: str, port: int) -> bool:
        """Whether it prevents another program from listening there."""
        if self.port != port:
            return False
        new_address, own_address = ipaddress.ip_address(address), ipaddress.ip_address(self.address.partition("%")[0])
        # A socket on :: also accepts IPv4, unless configured otherwise (ipv6(7), IPV6_V6ONLY).
        return new_address == own_address or new_address.is_unspecified or own_address.is_unspecified


@dataclass(frozen=True)
class PathProbe:
    """A path that will be written to, checked at the path itself or its nearest existing parent."""

    existing_path: ForeignText  # with links resolved
    directory: bool
    writable: bool
    mount: ForeignText
    options: frozenset[str]  # mount options; empty if unknown
    free_bytes: int | None  # free on that filesystem, None if unknown
    is_reachable: bool = True  # whether its owner may enter all directories above it


@dataclass(frozen=True)
class NameLookup:
    """Result of resolving a name."""

    addresses: tuple[str, ...]  # in the resolver's order, without duplicates
    code: int  # getent's exit code: 0 found, 2 not found, 124 timeout


@dataclass(frozen=True)
class HostProbe:
    """All results of checking one host."""

    host: str
    root: bool
    sockets: tuple[ListeningSocket, ...] | None  # on etcd's ports
    addresses: frozenset[str] | None  # the addresses of its network interfaces
    firewalls: Mapping[str, Firewall]  # by address; empty if neither firewalld nor ufw is active
    paths: Mapping[str, PathProbe]
    names: Mapping[str, NameLookup]
    fsync_ms: tuple[FiniteFloat, ...] | None
    fsync_failed: ForeignText
    timesync: bool | None  # whether a time service is running
    container: bool  # whether it is a container, which has its host's clock
    selinux: Literal["enforcing", "permissive", "off"]
    untrusted_paths: tuple[ForeignText, ...] = ()  # why root would not write to a directory: another user controls it
