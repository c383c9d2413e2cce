"""What members report: their status, the member list, alarms and hashes; and which host each member belongs to."""

import posixpath
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple
from urllib.parse import urlsplit

from pydantic_core import from_json

from tasks.base.config.cluster import Cluster, Host, MemberEndpoint, bracket_ipv6, is_loopback_address
from tasks.base.config.commands import build_member_command
from tasks.base.messages import Message
from tasks.base.untrusted_input import (
    ForeignText,
    HexId,
    MemberUrl,
    UInt64,
    VersionString,
    build_validated,
    defuse_foreign_text,
    translate_parse_errors,
)
from tasks.machines.etcd.errors import is_auth_error
from tasks.machines.hosts.json_records import parse_json_object
lazy from tasks.machines.hosts.facts import HostFacts
lazy from tasks.machines.hosts.kinds import get_host_kind
lazy from tasks.machines.hosts.kinds.own_setup import ETCDCTL_CERT_NAME

_WILDCARDS = ("0.0.0.0", "::")  # noqa: S104 - only compared


class Alarm(NamedTuple):
    """An alarm of etcd. Any alarm stops the writes of the whole cluster."""

    kind: str  # ``NOSPACE`` or ``CORRUPT``
    member_id: str  # hexadecimal; ``"0"`` if etcd does not name the member


#: An alarm as `etcdctl alarm list` prints it, and as a status has it; the id is decimal there, and left out if it is 0.
_ALARM = re.compile(r"(?:memberID:(\d+)\s+)?alarm:(\w+)")


def parse_alarms(lines: Iterable[str]) -> tuple[Alarm, ...]:
    """Return the alarms among these lines, sorted."""
    matches = (_ALARM.search(line) for line in lines)
    return tuple(sorted(Alarm(match[2], f"{int(match[1] or 0):x}") for match in matches if match))


@dataclass(frozen=True)
class MemberStatus:
    """One member's response to ``endpoint status``; the same over gRPC and from etcdctl."""

    name: str
    endpoint: ForeignText
    member_id: HexId  # hexadecimal, as etcdctl prints it
    leader_id: HexId  # ID of the leader that it knows; ``"0"`` if none
    cluster_id: HexId
    version: VersionString
    db_bytes: UInt64
    db_in_use_bytes: UInt64  # ``db_bytes`` without free pages
    quota_bytes: UInt64 | None
    raft_index: UInt64
    raft_applied: UInt64
    raft_term: UInt64
    learner: bool
    revision: UInt64
    errors: tuple[ForeignText, ...]  # errors that the member reports (alarms among them)
    # Version to which a downgrade of the cluster is enabled, such as 3.6.0; empty if none is.
    downgrade: ForeignText = ""
    # Version whose format its data has, such as 3.5.0; empty before etcd 3.6.
    storage_version: ForeignText = ""

    @property
    def is_leader(self) -> bool:
        """Whether it is the leader."""
        return self.member_id == self.leader_id

    @property
    def has_leader(self) -> bool:
        """Whether it knows a leader, which may be itself."""
        return self.leader_id not in ("", "0")

    @property
    def alarms(self) -> tuple[Alarm, ...]:
        """The alarms of the whole cluster, as far as this member knows them."""
        return parse_alarms(self.errors)


@dataclass(frozen=True)
class MemberListEntry:
    """One entry of the member list."""

    member_id: HexId
    name: ForeignText
    peer_urls: tuple[MemberUrl, ...]
    client_urls: tuple[MemberUrl, ...]  # empty until the member has started for the first time
    learner: bool

    @property
    def dialable_client_urls(self) -> tuple[str, ...]:
        """Its client URLs as another machine can use them; see :func:`select_dialable_urls`."""
        return select_dialable_urls(self.client_urls, (urlsplit(url).hostname or "" for url in self.peer_urls))


@dataclass(frozen=True)
class ManifestMember:
    """A member at the time of the snapshot.

    Args:
        name: The member's name; empty if it has never started.
        id: etcd's member id, in hex.
        peer_urls: The URLs advertised to peers.
        client_urls: The URLs advertised to clients.
        learner: Whether it was a learner.
    """

    name: str
    id: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    learner: bool


def select_dialable_urls(urls: Iterable[str], other_addresses: Iterable[str]) -> tuple[str, ...]:
    """Return the URLs that a member advertises. Many advertise 0.0.0.0, which means the machine of whoever dials it.

    Args:
        other_addresses: The first of these that means one machine replaces that; without one, the URL is left out.
    """
    usable = (address for address in other_addresses if address not in _WILDCARDS and not is_loopback_address(address))
    address, dialable_urls = next(usable, ""), list[str]()
    for url, parts in ((url, urlsplit(url)) for url in urls):
        if parts.hostname not in _WILDCARDS:
            dialable_urls.append(url)
        elif address:
            dialable_urls.append(f"{parts.scheme}://{bracket_ipv6(address)}:{parts.port}")
    return tuple(dialable_urls)


@dataclass(frozen=True)
class HashKV:
    """etcd's hash over the keys at one revision; equal hashes of equal (revision, compact_revision) mean equal data.

    Args:
        revision: The revision at which the hash was taken.
        compact_revision: The revision to which the member was compacted; -1 if it never was.
        hash: 32 bits.
    """

    revision: UInt64
    compact_revision: int
    hash: UInt64


def sort_members(members: Iterable[MemberListEntry]) -> tuple[MemberListEntry, ...]:
    """The members by name; those that have not started yet, and have none, by id."""
    return tuple(sorted(members, key=lambda member: (member.name, member.member_id)))


def count_voters(members: Iterable[MemberListEntry]) -> int:
    """Number of voting members."""
    return sum(not member.learner for member in members)


def match_hosts_to_members(
    hosts: Iterable[Host | MemberEndpoint], members: Iterable[MemberListEntry], ids: Mapping[str, str]
) -> dict[str, MemberListEntry]:
    """Find each host's or endpoint's entry in the member list: by member id, then by name, then by peer address.

    Addresses change, and names are unknown until a member has started, so no single key is enough. An entry belongs to
    one host at most.

    Args:
        ids: Member ID by host name, from the members that respond.

    Returns:
        Entries by host name; a host without one is not a member.
    """
    entry_by_host: dict[str, MemberListEntry] = {}
    unmatched = list(members)
    criteria: tuple[Callable[[Host | MemberEndpoint, MemberListEntry], bool], ...] = (
        lambda host, member: ids.get(host.name) == member.member_id,
        _has_same_name,
        _has_same_peer_address,
    )
    all_hosts = tuple(hosts)
    for matches in criteria:
        for host in all_hosts:
            if host.name in entry_by_host:
                continue
            entry = next((member for member in unmatched if matches(host, member)), None)
            if entry is not None:
                entry_by_host[host.name] = entry
                unmatched.remove(entry)
    return entry_by_host


def _has_same_name(host: Host | MemberEndpoint, entry: MemberListEntry) -> bool:
    """An endpoint is named after its client URL."""
    if isinstance(host, Host):
        return host.name == entry.name
    return host.client_url in entry.client_urls


def _has_same_peer_address(host: Host | MemberEndpoint, entry: MemberListEntry) -> bool:
    """An endpoint's peer port is unknown, so its address only identifies a member that has no client URL yet."""
    if isinstance(host, Host):
        return host.peer_url in entry.peer_urls
    peer_addresses = {urlsplit(url).hostname for url in entry.peer_urls}
    return not entry.client_urls and urlsplit(host.client_url).hostname in peer_addresses


def with_running_settings(host: Host, facts: HostFacts) -> Host:
    """The host with the settings that reach its running member, which may still use the previous cluster file.

    Uses loopback if the client address has changed, and the member's own certificates and programs until there are new
    ones.
    """
    if not get_host_kind(host).permits_setup_changes:
        return host
    environ, paths = facts.service.environ or {}, host.paths
    client_cert = facts.files.get(f"{paths.pki_dir}/{ETCDCTL_CERT_NAME}.crt")
    if client_cert and not client_cert.present and (ca := environ.get("ETCD_TRUSTED_CA_FILE")):
        paths = replace(paths, pki_dir=posixpath.dirname(ca))
    if facts.etcd_version is None and facts.service.program:
        paths = replace(paths, install_dir=posixpath.dirname(facts.service.program))
    host = replace(host, paths=paths)
    if environ.get("ETCD_ADVERTISE_CLIENT_URLS", host.client_url) == host.client_url:
        return host
    ports = [urlsplit(url).port for url in environ.get("ETCD_LISTEN_CLIENT_URLS", "").split(",")]
    port = host.client_port if host.client_port in ports else ports[0] or host.client_port
    return replace(host, address=host.loopback_address, client_port=port)


def find_loopback_address(host: Host, facts: HostFacts) -> Host | None:
    """The host with its member's second client address, the loopback; None if the member does not listen there.

    etcd limits the connections of each address separately (embed/etcd.go).
    """
    loopback_host = replace(host, address=host.loopback_address)
    urls = (facts.service.environ or {}).get("ETCD_LISTEN_CLIENT_URLS", "").split(",")
    return loopback_host if loopback_host.client_url in urls and loopback_host != host else None


def cluster_with_running_settings(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Cluster:
    """The cluster with :func:`with_running_settings` applied to all hosts that have facts."""
    hosts = (with_running_settings(host, facts[host.name]) if host.name in facts else host for host in cluster.hosts)
    return replace(cluster, hosts=tuple(hosts))


def parse_member_list(name: str, text: str) -> tuple[MemberListEntry, ...]:
    """Parse the output of ``etcdctl member list -w json``, or of a member's peer endpoint ``/members``.

    Args:
        name: The name of the member that has reported it.

    Raises:
        CommandFailed: The output is not in that format.
    """
    with translate_parse_errors(name, "the member list"):
        response = from_json(text)
        return tuple(
            build_validated(
                MemberListEntry,
                member_id=f"{member.get('ID') or member['id']:x}",
                name=member.get("name", ""),
                peer_urls=member.get("peerURLs", ()),
                client_urls=member.get("clientURLs", ()),
                learner=member.get("isLearner", False),
            )
            for member in (response if isinstance(response, list) else response["members"])
        )


#: Largest database, in bytes, that a member hashes in about half a second.
MAX_HASHED_BYTES = 256 << 20


def may_hash_all_data(db_bytes: int, *, is_required: bool = False) -> bool:
    """Whether a member that serves clients may be asked for a full hash. No other code decides by a database's size.

    While it reads all of its data, which takes seconds for a gigabyte, no client can write or read there (source:
    hashByRev has the lock that the next write needs). So hourly checks and backups spare large databases
    (design.md#hashes).

    Args:
        is_required: Whether data is about to be replaced, or ``--deep`` asks for it, as the daily check does.
    """
    return is_required or db_bytes <= MAX_HASHED_BYTES


def hashkv_timeout(db_bytes: int) -> float:
    """Timeout in seconds for a hash request, if the data is not in memory and the disk is slow."""
    return 120.0 + db_bytes / (4 << 20)


#: The TTL by which the lease of a backup is recognized (:mod:`tasks.data.copies.witnesses`): about 50 years.
WITNESS_TTL_SECONDS = 1_599_999_937


@dataclass(frozen=True)
class AuthStatus:
    """The state of etcd's authentication. Changes of it create no revision of the keys, and no watch reports them.

    Args:
        revision: Raised by each change of users and roles, and by disabling the authentication, but not by enabling it
            (source: ``authStore.AuthEnable``); 0 if it is unknown.
    """

    is_enabled: bool
    revision: UInt64


#: The status of a cluster that has never had a user or a role.
UNUSED_AUTH = AuthStatus(is_enabled=False, revision=1)
#: All that is known of a cluster whose authentication refuses us.
REFUSING_AUTH = AuthStatus(is_enabled=True, revision=0)


@dataclass(frozen=True)
class ClusterView:
    """What one member reports about the whole cluster: its status, the member list, the alarms."""

    status: MemberStatus
    members: tuple[MemberListEntry, ...]
    alarms: tuple[ForeignText, ...]
    refused: ForeignText = ""  # why it refuses reads although it has a quorum; empty if it does not
    auth_revision: UInt64 = 0  # revision of users and roles; 0 if it is unknown
    reports_auth_enabled: bool = False  # False also if it refuses to say

    @property
    def auth_enabled(self) -> bool:
        """Whether etcd's authentication is enabled."""
        return self.reports_auth_enabled or is_auth_error(self.refused)


def lost_member_remedy(cluster: Cluster, name: str, voters: int) -> Message:
    """What to do once a member's host is permanently lost, for remedies.

    Args:
        voters: Number of voting members, including the lost one.
    """
    cost = ", but then clients can't write while one of the others restarts" if voters <= 3 else ""
    return Message(
        "put a new machine in its place and run: ",
        build_member_command(cluster, "replace-member", name),
        "; without a new machine, ",
        build_member_command(cluster, "remove-member", name).in_backticks,
        f" also works{cost}",
    )


def last_error_line(text: str) -> str:
    """The last line that is not JSON; if all are etcd's JSON logs, message and error of the last one."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if not lines:
        return "no message"
    for line in reversed(lines):
        if not line.startswith("{"):
            return defuse_foreign_text(line)
    entry = parse_json_object(lines[-1])
    return defuse_foreign_text(": ".join(str(entry[key]) for key in ("msg", "error") if entry.get(key)) or lines[-1])
