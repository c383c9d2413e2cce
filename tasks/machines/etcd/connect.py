"""The one place that decides how a member is reached, and with which credentials.

A member has one of two addresses, and :func:`connect_member` takes either:

- a ``Host``: etcdctl runs there, with the member's own files. That needs SSH, but no certificate on this machine.
- a ``MemberEndpoint``: gRPC from this machine, with the credentials that the endpoint has.

Small requests use the address in the cluster file. For snapshots and keys, :func:`find_reachable_members` prefers the
client ports of hosts, too. If only SSH works, a snapshot is taken with etcdctl, and keys go through a tunnel.
A large snapshot is also taken with etcdctl if the link is slow, since only the host can compress it.

gRPC is imported only when it is used, since that takes long.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, as_completed, wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

from tasks.base.config.cluster import Cluster, Host, MemberEndpoint
from tasks.base.host_names import format_host_names
from tasks.base.messages import Command, Message, Wording
from tasks.errors import (
    CommandFailed,
    EtcdFlowsError,
    HostUnreachable,
    InputError,
    PkiError,
    SnapshotError,
    describe_host_errors,
)
from tasks.machines.etcd.connection import REQUEST_TIMEOUT_SECONDS, MemberConnection
from tasks.machines.etcd.errors import check_login_accepted, is_auth_error
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.members import MemberStatus, find_loopback_address, with_running_settings
from tasks.machines.etcd.ranking import (
    RankedMember,
    find_members_with_other_writes,
    rank_cluster,
    rank_members_to_read,
    select_largest_cluster,
)
from tasks.machines.parallel import ErrorsByHost, collect_results, start_in_daemon_thread
from tasks.machines.pki.client import check_client_cert_not_expired, get_operator_client_files
from tasks.machines.pki.tls_files import check_tls_files
lazy from tasks.machines.etcd.client import EtcdClient, connect_etcd
lazy from tasks.machines.etcd.etcdctl import EtcdctlConnection, find_own_member_facts, read_member_facts
lazy from tasks.machines.etcd.not_installed import check_etcd_installed
lazy from tasks.machines.ssh.link_speed import is_worth_compressing
lazy from tasks.machines.ssh.shell import ScriptGuard, Shell
lazy from tasks.machines.ssh.tunnel import open_ssh_tunnel

MemberAddress = Host | MemberEndpoint
CaptureMethod = Literal["stream", "host"]
#: Seconds in which a member that has a quorum completes a read.
_OWN_QUORUM_SECONDS = 2.0
#: Seconds to wait for a member whose host shows no process. It is asked nevertheless: it may have started by now.
_STOPPED_MEMBER_SECONDS = 0.25
#: Seconds that the other members get after a serving majority has responded, if the caller can do without them.
_MINORITY_SECONDS = 1.0


def connect_member(
    address: MemberAddress, timeout: float = REQUEST_TIMEOUT_SECONDS, guard: ScriptGuard | None = None
) -> MemberConnection:
    """Return a connection to a member; no request is sent yet.

    Args:
        timeout: Seconds for a request that takes the member no time.
        guard: The guard of the host's lock, for requests that change something.

    Raises:
        PkiError: The client certificate has expired, or one of its files can't be read.
    """
    if isinstance(address, Host):
        return EtcdctlConnection(Shell(address, guard), timeout)
    return connect_endpoint(address, timeout)


def connect_endpoint(
    endpoint: MemberEndpoint, timeout: float = REQUEST_TIMEOUT_SECONDS, tunnel: Path | None = None
) -> EtcdClient:
    """As :func:`connect_member`, but always over gRPC, which can also read and write keys.

    Args:
        tunnel: Unix socket that leads to the endpoint.
    """
    certificate = endpoint.certificate
    check_client_cert_not_expired(certificate, endpoint.name)
    ca, cert, key = (certificate.ca, certificate.cert, certificate.key) if certificate else (None, None, None)
    return connect_etcd(
        endpoint.client_url,
        ca,
        cert,
        key,
        timeout,
        host=endpoint.name,
        through=tunnel,
        login=endpoint.login,
        server_name=certificate.server_name if certificate else None,
    )


def list_member_endpoints(cluster: Cluster) -> tuple[MemberEndpoint, ...]:
    """The client port of each member, with the credentials to log in there; renews the operator's certificate.

    Raises:
        InputError: The password can't be read.
        PkiError: The client certificate has expired or is unusable, and there are no hosts to reach instead.
    """
    check_password_readable(cluster)
    if cluster.endpoints:
        for files in {endpoint.certificate for endpoint in cluster.endpoints if endpoint.certificate}:
            check_tls_files(files.ca, files.cert, files.key)
            check_client_cert_not_expired(files)
        return cluster.endpoints
    certificate = get_operator_client_files(cluster) if cluster.etcd.client_scheme == "https" else None
    return tuple(
        MemberEndpoint(host.client_url, certificate, host.scrape_url, host.name, host.login) for host in cluster.hosts
    )


def check_password_readable(cluster: Cluster) -> None:
    """Check the secret of ``client_login`` before members are queried: without it, they would all seem to be down.

    Raises:
        InputError: It can't be read, or etcdctl on the hosts could not read it at its prompt.
    """
    login = cluster.client_login
    if login is None:
        return
    password = login.read_password().reveal()
    if cluster.hosts and (password != password.strip() or "\n" in password):
        raise InputError(
            f"the secret {login.password} cannot be used: it has a line break, or a space at its start or end",
            remedy="remove that, or log in as a user with another password",
        )


class MemberResponse(NamedTuple):
    """A member's status, and the address at which it has responded."""

    address: MemberAddress
    status: MemberStatus


@dataclass(frozen=True)
class ReachableMembers:
    """The members that respond, all in the same way: on their client ports, or over SSH."""

    why: Wording  # the reason for that way
    choices: tuple[RankedMember, ...]  # members to read from, best first
    statuses: tuple[MemberStatus, ...]
    addresses: Mapping[str, MemberAddress]  # for :func:`connect_member`, by name; each choice has one
    member_errors: Mapping[str, EtcdFlowsError]  # errors of the members without a status, by name

    @property
    def best_address(self) -> MemberAddress:
        """The address of the first choice."""
        return self.addresses[self.choices[0].name]

    @property
    def silent_names(self) -> set[str]:
        """The members that have not responded either way."""
        return self.member_errors.keys() - {status.name for status in self.statuses}


def find_reachable_members(cluster: Cluster, *, waits_for_minority: bool = True) -> ReachableMembers:
    """Query all members in parallel: on their client ports, and over SSH unless a serving majority responds there.

    A minority may be cut off from the others, which continue without it, or may serve on its own.

    Args:
        waits_for_minority: If false, a member that is much slower than a serving majority counts as not responding.

    Raises:
        LoginFailed: The members reject the login.
        SnapshotError: No member can be read either way.
    """
    endpoints = list_member_endpoints(cluster)
    members = select_reachable_members(cluster, endpoints, _query_member, waits_for_minority=waits_for_minority)
    statuses = (
        replace(status, leader_id="0") if _is_deposed(members, status) else status for status in members.statuses
    )
    return replace(members, statuses=tuple(statuses))


def _is_deposed(members: ReachableMembers, status: MemberStatus) -> bool:
    """Whether a member names another leader than the others only because it hangs, as it does on a stalled disk.

    A cluster of its own, as after ``--force-new-cluster``, reports the same, but completes a linearizable read.
    """
    if status.name not in members.addresses or status.name not in find_members_with_other_writes(members.statuses):
        return False
    if status.cluster_id != select_largest_cluster(members.statuses)[0].cluster_id:
        return False
    try:
        with connect_member(members.addresses[status.name], _OWN_QUORUM_SECONDS) as connection:
            connection.newest_revision()
    except EtcdFlowsError as error:
        return not is_auth_error(error.message)
    return False


def select_reachable_members(
    cluster: Cluster,
    endpoints: Sequence[MemberEndpoint],
    query: Callable[[MemberAddress], MemberResponse],
    *,
    waits_for_minority: bool = True,
) -> ReachableMembers:
    """The decisions of :func:`find_reachable_members`; ``query`` raises the error of a member that does not respond."""
    query_all = partial(_query_members, query=query, waits_for_minority=waits_for_minority)
    direct = query_all(endpoints, "etcd's client port is reachable from here")
    if direct.choices and (not direct.member_errors or _is_serving_majority(direct.statuses, len(endpoints))):
        return direct
    over_ssh = query_all(cluster.hosts, _explain_ssh(direct))
    if not direct.choices and not over_ssh.choices:
        check_login_accepted([*direct.member_errors.values(), *over_ssh.member_errors.values()])
        check_etcd_installed(cluster, over_ssh.member_errors)
        raise _no_member_error(cluster, direct, over_ssh)
    # With a leader, which they may have by now, each of them has the data; without one, only the best.
    has_leader = any(status.has_leader for status in over_ssh.statuses)
    equal_choices = over_ssh.choices if has_leader else over_ssh.choices[:1]
    if direct.choices and any(choice.name in direct.addresses and not choice.is_blamed for choice in equal_choices):
        choices = tuple(choice for choice in over_ssh.choices if choice.name in direct.addresses)
        return replace(direct, choices=choices, statuses=over_ssh.statuses)
    if not direct.choices or _rank_choices(over_ssh) > _rank_choices(direct):
        return over_ssh
    return direct


def find_host_behind_slow_link(cluster: Cluster, status: MemberStatus) -> Host | None:
    """Return the host of a member, if its snapshot gets here sooner when it is compressed there; otherwise None."""
    host = next((host for host in cluster.hosts if host.name == status.name), None)
    with suppress(EtcdFlowsError):  # the member responds without SSH
        if host and is_worth_compressing(host, status.db_bytes):
            return host
    return None


def _query_member(address: MemberAddress) -> MemberResponse:
    if not isinstance(address, Host):
        return _query_address(address)
    facts = find_own_member_facts(Shell(address))
    host = with_running_settings(address, facts) if facts else address
    if facts and not facts.service.running and not facts.data_dir.users:
        return _query_address(host, _STOPPED_MEMBER_SECONDS)
    try:
        return _query_address(host)
    except CommandFailed:
        # A member whose clients have used up its connections still has all data, and answers there.
        with suppress(EtcdFlowsError):
            if loopback_host := find_loopback_address(host, facts or read_member_facts(Shell(host))):
                return _query_address(loopback_host)
        raise


def _query_address(address: MemberAddress, timeout: float = REQUEST_TIMEOUT_SECONDS) -> MemberResponse:
    with connect_member(address, timeout) as connection:
        return MemberResponse(address, connection.status())


def _query_members(
    addresses: Sequence[MemberAddress],
    why: Wording,
    *,
    query: Callable[[MemberAddress], MemberResponse],
    waits_for_minority: bool,
) -> ReachableMembers:
    pending = {address.name: start_in_daemon_thread(partial(query, address), "member") for address in addresses}
    late_errors = {} if waits_for_minority else _give_up_on_minority(pending)
    responses, errors = collect_results({name: work for name, work in pending.items() if name not in late_errors})
    statuses = tuple(response.status for response in responses.values())
    responding = {name: response.address for name, response in responses.items()}
    return ReachableMembers(why, rank_members_to_read(statuses), statuses, responding, errors | late_errors)


def _give_up_on_minority(pending: Mapping[str, Future[MemberResponse]]) -> ErrorsByHost:
    """Wait until all queries have ended, or until shortly after a majority serves; return errors for the others."""
    statuses = list[MemberStatus]()
    for query in as_completed(pending.values()):
        if query.exception() is None:
            statuses.append(query.result().status)
        if _is_serving_majority(statuses, len(pending)):
            break
    wait(pending.values(), _MINORITY_SECONDS)
    text = f"no response within {_MINORITY_SECONDS:g} s after a majority of the members"
    remedy = Message("run: ", Command("check-cluster"))
    return {
        name: HostUnreachable(text, host=name, remedy=remedy) for name, query in pending.items() if not query.done()
    }


def _is_serving_majority(statuses: Sequence[MemberStatus], member_count: int) -> bool:
    serving_count, _ = rank_cluster(select_largest_cluster(statuses))
    return 2 * serving_count > member_count


def _rank_choices(members: ReachableMembers) -> tuple[int, int]:
    """See :func:`tasks.machines.etcd.ranking.rank_cluster`, for the members that can be read."""
    names = {choice.name for choice in members.choices}
    return rank_cluster([status for status in members.statuses if status.name in names])


def _explain_ssh(direct: ReachableMembers) -> Wording:
    if direct.choices and direct.choices[0].is_blamed:
        return f"a CORRUPT alarm names {direct.choices[0].name}, which could be read through its client port"
    if direct.choices:
        return f"{direct.choices[0].name}, which could be read through its client port, is not in the largest cluster"
    reason = next((error.message for error in direct.member_errors.values()), "each is a learner")
    return Message("no member could be read from here through its client port (", reason, ")")


def _no_member_error(cluster: Cluster, direct: ReachableMembers, over_ssh: ReachableMembers) -> SnapshotError:
    # Each way has remedies of its own, most of which would mislead: check-cluster looks at all of them.
    remedy = Message(Command("check-cluster").in_backticks, " shows the next command")
    causes = [*_merge_member_errors(direct.member_errors), *_merge_member_errors(over_ssh.member_errors, " over SSH")]
    for status in direct.statuses or over_ssh.statuses:
        causes.append(SnapshotError(f"{status.name}: a learner, which may lack data", remedy=remedy))
    title = f"no member of {cluster.name} can be read"
    return SnapshotError(title, state="nothing was changed", remedy=remedy).caused_by(*causes)


def _merge_member_errors(errors: Mapping[str, EtcdFlowsError], way: str = "") -> Iterator[SnapshotError]:
    """Yield one error for each different reason, which names the members that have it."""
    names_by_reason = dict[Wording, list[str]]()
    for name, reason in describe_host_errors(errors).items():
        names_by_reason.setdefault(reason, []).append(name)
    for reason, names in names_by_reason.items():
        yield SnapshotError(Message(f"{format_host_names(names)}{way}: ", reason), remedy=errors[names[0]].remedy)


def _check_operator_certificate_exists(cluster: Cluster, endpoint: MemberEndpoint) -> None:
    """Without the CA's key, it can't be issued; etcdctl on the hosts, which backups use then, has its own."""
    path = endpoint.certificate.cert if endpoint.certificate and not cluster.client_certificate else None
    if path and not cluster.is_externally_managed and not os.path.lexists(path):
        raise PkiError(
            f"this machine has no client certificate, and can't issue one: the CA's key is not in {path.parent}",
            state="nothing was changed",
            remedy=Message(
                "copy that directory from a machine that has it; encrypted backups have the CA, too, and ",
                Command("renew-certificates", "--plan", cluster=cluster).in_backticks,
                " recovers it. If the key is lost, replace the CA: ",
                Command("rotate-ca", "--stage", "trust", "--plan", cluster=cluster),
            ),
        )


@contextmanager
def connect_to_members(cluster: Cluster) -> Iterator[MemberClients]:
    """Connect over gRPC to the members that respond; through SSH if their client ports can't be reached from here.

    Raises:
        HostUnreachable: The members respond over SSH, but sshd does not forward.
        PkiError: This machine has no client certificate, and can't issue one.
        SnapshotError: No member responds.
    """
    endpoints = {endpoint.name: endpoint for endpoint in list_member_endpoints(cluster)}
    _check_operator_certificate_exists(cluster, next(iter(endpoints.values())))
    members = select_reachable_members(cluster, tuple(endpoints.values()), _query_member)
    with ExitStack() as stack:
        clients, errors = list["EtcdClient"](), list[EtcdFlowsError]()
        for choice in members.choices:
            address, tunnel = members.addresses[choice.name], None
            try:
                if isinstance(address, Host) and address.connection != "local":
                    tunnel = stack.enter_context(open_ssh_tunnel(address, address.address, address.client_port))
            except EtcdFlowsError as error:
                errors.append(error)
                continue
            endpoint = replace(endpoints[choice.name], client_url=address.client_url)
            clients.append(stack.enter_context(connect_endpoint(endpoint, tunnel=tunnel)))
        if not clients:
            raise HostUnreachable(
                Message(
                    "the cluster's keys can't be reached from here: ", members.why, f"; through SSH: {errors[0].host}"
                ),
                state="nothing was changed",
                remedy="use a machine that can reach the members' client ports and has the operator's certificate, "
                "or let sshd on the members forward (AllowTcpForwarding)",
            ).caused_by(errors[0])
        best_status = next(status for status in members.statuses if status.name == members.choices[0].name)
        yield MemberClients(clients, best_status.cluster_id)


def get_capture_method(address: MemberAddress) -> CaptureMethod:
    """How a snapshot gets here from this address: streamed over gRPC, or saved on the host and copied."""
    return "host" if isinstance(address, Host) else "stream"
