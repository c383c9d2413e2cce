"""HTTP requests to a member's client port, which also serves its metrics and ``/debug/vars``."""

import ssl
import time
from contextlib import AbstractContextManager

lazy import httpx

from tasks.base.bounded_http import read_response
from tasks.base.config.cluster import Host, MemberEndpoint
from tasks.errors import CommandFailed
from tasks.machines.etcd.endpoints import open_endpoint_http_client
from tasks.machines.etcd.health import MemberMetrics, load_key_pair_from_host, scrape_member_metrics
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.ssh.tunnel import open_http_client_via_host

_TIMEOUT_SECONDS = 10.0
#: How often a request is timed. The fastest time counts, so that a busy moment does not decide.
_TIMED_REQUESTS = 5


def open_client_port(member: Host | MemberEndpoint) -> AbstractContextManager[httpx.Client]:
    """An HTTP client for a member's client port. Use it as a context manager.

    A host is asked with the certificate that etcdctl uses there, since this machine may have none.
    """
    if isinstance(member, MemberEndpoint):
        return open_endpoint_http_client(member, member.client_url)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # SSH has verified the host
    if member.client_url.startswith("https:"):
        load_key_pair_from_host(context, member, get_host_kind(member).read_key_pair_script("client"))
    return open_http_client_via_host(member, member.client_url, context, _TIMEOUT_SECONDS)


def client_port_error(member: Host | MemberEndpoint, path: str, reason: str) -> CommandFailed:
    """Return the error for a page that could not be read."""
    remedy = "make sure that the member is running, and that this port serves HTTP requests, not only gRPC"
    return CommandFailed(f"could not read {member.client_url}{path}: {reason}", host=member.name, remedy=remedy)


def scrape_client_port_metrics(host: Host) -> MemberMetrics:
    """Read the metrics of a member for which another tool has enabled no port of their own.

    Raises:
        HostError: The member does not serve them there, or its host is unreachable or does not allow forwarding.
    """
    try:
        with open_client_port(host) as client:
            return scrape_member_metrics(host.name, client)
    except (httpx.HTTPError, ssl.SSLError) as error:
        raise client_port_error(host, "/metrics", str(error)) from error


def measure_read_delay(member: Host | MemberEndpoint) -> float:
    """Return the seconds for which a member waits for the others before it answers a linearizable read.

    ``/health`` makes such a read, and needs no login. The member answers ``/version`` by itself, so the difference is
    free of the way from this machine.

    Raises:
        HostError: The member does not serve these pages or is unhealthy, or its host does not allow forwarding.
    """
    try:
        with open_client_port(member) as client:
            own_seconds = _time_request(client, "/version")
            return max(0.0, _time_request(client, "/health") - own_seconds)
    except (httpx.HTTPError, ssl.SSLError) as error:
        raise client_port_error(member, "/health", str(error)) from error


def _time_request(client: httpx.Client, path: str) -> float:
    durations = []
    for _ in range(_TIMED_REQUESTS):
        started = time.monotonic()
        read_response(client, "GET", path).raise_for_status()
        durations.append(time.monotonic() - started)
    return min(durations)
