"""Reads how etcdctl reaches a cluster from its ``ETCDCTL_*`` variables, for the cluster file that ``init`` writes."""

import socket
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from tasks.base.config.cluster import Cluster, MemberEndpoint, is_loopback_address
from tasks.base.config.hosts import ETCDCTL_USER_REFERENCE
from tasks.base.config.secrets import SecretRef
from tasks.base.config.values import InvalidConfigValue, list_endpoint_urls, validate_endpoint_url
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.errors import EtcdFlowsError, InputError
from tasks.machines.etcd.connect import connect_endpoint, list_member_endpoints
from tasks.machines.etcd.errors import BehindProxy, TlsUnsupported
from tasks.machines.etcd.members import MemberListEntry, MemberStatus
from tasks.machines.releases.etcd_versions import describe_old_version, is_older_than_supported

_DEFAULT_ENDPOINT = "127.0.0.1:2379"
#: The variables with files for TLS, by their keys below ``client_certificate``.
_FILE_VARIABLES = {"ca": "ETCDCTL_CACERT", "cert": "ETCDCTL_CERT", "key": "ETCDCTL_KEY"}
#: What Go reads as false and as true (strconv.ParseBool), in lower case.
_FALSE_VALUES, _TRUE_VALUES = ("0", "f", "false"), ("1", "t", "true")


def read_endpoint_urls(environ: Mapping[str, str], server_name: str = "") -> list[str]:
    """The URLs of the members that etcdctl would connect to.

    Args:
        server_name: The name in their certificates, if the operator has given one.

    Raises:
        InputError: The variables ask for something that a cluster file can't express.
    """
    if environ.get("ETCDCTL_DISCOVERY_SRV"):
        raise InputError(
            "a cluster file needs the addresses of the members, not ETCDCTL_DISCOVERY_SRV",
            remedy="unset it, and set ETCDCTL_ENDPOINTS to the client URLs that `etcdctl member list` shows",
        )
    if environ.get("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "").lower() in _TRUE_VALUES and not server_name:
        raise InputError(
            "ETCDCTL_INSECURE_SKIP_TLS_VERIFY is set, but etcd-flows always verifies the members' certificates",
            remedy="unset it, and set ETCDCTL_CACERT to the file of the CA that has signed them; if they lack the "
            "address that you connect to, add --server-name with a name that they have",
        )
    has_tls_files = any(environ.get(variable) for variable in _FILE_VARIABLES.values())
    uses_tls = has_tls_files or environ.get("ETCDCTL_INSECURE_TRANSPORT", "").lower() in _FALSE_VALUES
    urls = []
    for url in list_endpoint_urls(environ.get("ETCDCTL_ENDPOINTS") or _DEFAULT_ENDPOINT, uses_tls=uses_tls):
        try:
            urls.append(validate_endpoint_url(url))
        except InvalidConfigValue as error:
            raise InputError(f"ETCDCTL_ENDPOINTS can't be used: {error}", remedy="correct that variable") from error
    return list(dict.fromkeys(urls))


def render_certificate_section(environ: Mapping[str, str], urls: list[str], server_name: str = "") -> list[str]:
    """The line ``client_certificate`` for these endpoints; none without TLS."""
    if not any(url.startswith("https:") for url in urls):
        return []
    files = {key: str(Path(environ[name]).absolute()) for key, name in _FILE_VARIABLES.items() if environ.get(name)}
    if "ca" not in files and (system_ca := ssl.get_default_verify_paths().cafile):  # as etcdctl does
        files = {"ca": system_ca, **files}
    settings = {**files, "server_name": server_name} if server_name else files
    return [f"client_certificate: {format_yaml_value(settings)}"]


def render_login_section(environ: Mapping[str, str]) -> list[str]:
    """The line ``client_login``, with a reference to the variable that has the password; none without a user."""
    user, _, password = environ.get("ETCDCTL_USER", "").partition(":")
    if not user:
        return []
    reference = ETCDCTL_USER_REFERENCE if password else SecretRef("env", "ETCDCTL_PASSWORD")
    return [f"client_login: {{user: {format_yaml_value(user)}, password: {reference}}}"]


def check_members(statuses: Sequence[MemberStatus]) -> None:
    """Refuse members that a cluster file could not describe.

    Raises:
        InputError: One is too old, or they belong to different clusters.
    """
    for status in statuses:
        if is_older_than_supported(status.version):
            problem, remedy = describe_old_version(status.version)
            raise InputError(problem, host=status.name, remedy=remedy)
    if len({status.cluster_id for status in statuses}) > 1:
        details = ", ".join(f"{status.name} in {status.cluster_id}" for status in statuses)
        raise InputError(
            f"the members form different clusters: {details}",
            remedy="run this once for each cluster, with only its members",
        )


class VerifiedEndpoints(NamedTuple):
    """The URLs of the members that respond, and the members that can't be reached from this machine."""

    urls: list[str]
    unreachable_members: list[MemberListEntry]


def verify_endpoints(cluster: Cluster) -> VerifiedEndpoints:
    """Verify that each endpoint allows a snapshot, and add the other members: one endpoint is enough for etcdctl.

    Raises:
        InputError: The endpoints are not those of one cluster, its etcd is too old, or gRPC can't use a key.
        EtcdFlowsError: One of the cluster's endpoints does not respond, or refuses the login or a snapshot.
    """
    endpoints = list_member_endpoints(cluster)
    try:
        check_members([_ask_for_status(endpoint) for endpoint in endpoints])
    except TlsUnsupported as error:  # etcdctl works with these variables, so others would not help
        raise InputError(error.message, host=error.host, remedy=error.remedy) from error
    for endpoint in endpoints:
        with connect_endpoint(endpoint) as client, client.stream_snapshot() as snapshot:
            next(iter(snapshot), None)  # etcd checks the permission before it sends the first piece
    try:
        return _find_members(endpoints)
    except BehindProxy as error:
        emit("warning", Message(error.summary, ": ", error.remedy or ""))
        return VerifiedEndpoints([endpoint.client_url for endpoint in endpoints], [])


def _find_members(endpoints: Sequence[MemberEndpoint]) -> VerifiedEndpoints:
    """A member's own URL is preferred to a given one for another address, which may be that of a load balancer."""
    with connect_endpoint(endpoints[0]) as client:
        members = client.list_members()
    given_urls, balancer_urls = dict[str, list[str]](), list[str]()
    for endpoint in endpoints:
        member_id, *other_ids = {_ask_for_status(endpoint).member_id for _ in range(2 * len(members))}
        if other_ids:
            balancer_urls.append(endpoint.client_url)
        else:
            given_urls.setdefault(member_id, []).append(endpoint.client_url)
    _check_one_cluster(given_urls, members)
    urls, unreachable_members = list[str](), list[MemberListEntry]()
    for member in sorted(members, key=lambda member: member.member_id not in given_urls):
        member_urls = given_urls.get(member.member_id, [])
        url = next((url for url in member_urls if _is_meant_for_member(url, member, endpoints[0])), None)
        url = url or _find_responding_url(member, endpoints[0]) or next(iter(member_urls), None)
        if url is None:
            unreachable_members.append(member)
            continue
        urls.append(url)
        if other_urls := [other_url for other_url in member_urls if other_url != url]:
            emit("warning", f"the file has {url} instead of {', '.join(other_urls)}, which has the same member id")
    if not urls:
        raise InputError(
            f"{', '.join(balancer_urls)} leads to different members, as a load balancer does, and no member responds "
            "at its own address",
            remedy="set ETCDCTL_ENDPOINTS to an address for each member, or run this on a machine that reaches them",
        )
    for url in balancer_urls:
        emit("warning", f"{url} leads to different members, as a load balancer does; the file has their own addresses")
    return VerifiedEndpoints(urls, unreachable_members)


def _check_one_cluster(urls_by_member_id: Mapping[str, list[str]], members: Sequence[MemberListEntry]) -> None:
    """Refuse endpoints that have one cluster id, and yet may be separate clusters.

    etcd computes ids from the first settings, so all members that a package has started with the defaults have the
    same. After ``--force-new-cluster``, a member keeps its ids, but lists only itself.
    """
    listed_ids = {member.member_id for member in members}
    for member_id, urls in urls_by_member_id.items():
        if member_id not in listed_ids:
            raise InputError(
                f"{', '.join(urls)} is not in the member list of the first endpoint: they are separate clusters",
                remedy="run this once for each cluster, with only its members in ETCDCTL_ENDPOINTS",
            )
        if len(members) == 1 and any(_resolve(url).isdisjoint(_resolve(urls[0])) for url in urls[1:]):
            raise InputError(
                f"{', '.join(urls)} have the same member id, and no other member: either they are separate clusters, "
                "as when a package has started etcd before it was configured, or addresses of one member",
                remedy="run this once for each cluster, with one address per member in ETCDCTL_ENDPOINTS; to make them "
                "one cluster, save the data of each, keep one, and add the others to it (`etcdctl member add`)",
            )


def _ask_for_status(endpoint: MemberEndpoint) -> MemberStatus:
    with connect_endpoint(endpoint) as client:
        return client.status()


def _is_meant_for_member(url: str, member: MemberListEntry, endpoint: MemberEndpoint) -> bool:
    """Whether a URL is one of the member's, perhaps by another name, or a port that was forwarded on purpose."""
    if endpoint.certificate and endpoint.certificate.server_name and is_loopback_address(urlsplit(url).hostname or ""):
        return True
    return not _resolve(url).isdisjoint(address for own_url in member.client_urls for address in _resolve(own_url))


def _resolve(url: str) -> set[object]:
    with suppress(OSError, ValueError):
        parts = urlsplit(url)
        return {address for *_, address in socket.getaddrinfo(parts.hostname, parts.port, type=socket.SOCK_STREAM)}
    return set()


def _find_responding_url(member: MemberListEntry, known_endpoint: MemberEndpoint) -> str | None:
    """One of a member's client URLs at which it responds; only with the same scheme, so that TLS is never left out."""
    for advertised_url in member.dialable_client_urls:
        with suppress(EtcdFlowsError, InvalidConfigValue):
            url = validate_endpoint_url(advertised_url)
            if urlsplit(url).scheme != urlsplit(known_endpoint.client_url).scheme:
                continue
            with connect_endpoint(replace(known_endpoint, client_url=url)) as client:
                if client.status().member_id == member.member_id:
                    return url
    return None
