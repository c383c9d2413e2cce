"""Members that another tool manages: requests to their client ports.

Nothing is known about their hosts, and no remedy here is a command that needs them.
"""

import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from urllib.parse import urlsplit

from cryptography import x509
lazy import httpx

from tasks.base.config.cluster import Cluster, MemberEndpoint
from tasks.errors import CommandFailed, EtcdFlowsError, PkiError
from tasks.machines.etcd.health import (
    MemberMetrics,
    scrape_member_metrics,
)
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.pki.certificates import parse_pem_certificates
from tasks.machines.pki.client import create_tls_context
from tasks.machines.pki.serial_numbers import parse_der_certificate
from tasks.machines.pki.tls_files import check_tls_files

_TIMEOUT_SECONDS = 10.0
_CERTIFICATE_REMEDY = "correct client_certificate in the cluster file"


def open_endpoint_http_client(endpoint: MemberEndpoint, url: str) -> httpx.Client:
    """An HTTP client for a URL of a member, with the endpoint's certificate. Use it as a context manager.

    Raises:
        PkiError: That certificate can't be used.
    """

    def set_server_name(request: httpx.Request) -> None:
        if endpoint.certificate and endpoint.certificate.server_name:
            request.extensions["sni_hostname"] = endpoint.certificate.server_name

    return httpx.Client(
        base_url=url,
        verify=_create_tls_context(endpoint),
        timeout=_TIMEOUT_SECONDS,
        trust_env=False,
        event_hooks={"request": [set_server_name]},
    )


def scrape_endpoint_metrics(endpoint: MemberEndpoint) -> MemberMetrics:
    """Read a member's metrics.

    Raises:
        CommandFailed: It serves none at that URL.
    """
    try:
        with open_endpoint_http_client(endpoint, endpoint.scrape_url) as client:
            return scrape_member_metrics(endpoint.name, client)
    except httpx.HTTPError as error:
        raise CommandFailed(
            f"no metrics at {endpoint.scrape_url}: {error}",
            host=endpoint.name,
            remedy="let etcd serve them there, or set monitoring.metrics.scheme in the cluster file",
        ) from error


#: etcd's default (server/storage/quota.go: DefaultQuotaBytes).
_DEFAULT_QUOTA_BYTES = 2 << 30


def get_quota_bytes(cluster: Cluster, status: MemberStatus) -> int:
    """The quota in bytes. etcd 3.5 does not have it in its status, only in its metrics."""
    if status.quota_bytes or cluster.hosts:
        return status.quota_bytes or cluster.etcd.quota
    for endpoint in cluster.endpoints:
        with suppress(EtcdFlowsError):
            if quota := scrape_endpoint_metrics(endpoint).quota:
                return quota
    return _DEFAULT_QUOTA_BYTES


def read_endpoint_cert_expiries(endpoint: MemberEndpoint) -> dict[str, datetime]:
    """When the member's certificate and the client certificate, if there is one, expire; empty without TLS.

    Raises:
        PkiError: One of them can't be read.
    """
    if endpoint.certificate is None:
        return {}
    certificates = {"server": read_served_certificate(endpoint)}
    if endpoint.certificate.cert:
        with _translate_certificate_errors(endpoint):
            certificates["client"] = parse_pem_certificates(endpoint.certificate.cert.read_bytes())[0]
    return {name: certificate.not_valid_after_utc for name, certificate in certificates.items()}


def read_served_certificate(endpoint: MemberEndpoint) -> x509.Certificate:
    """The certificate that a member shows on its client port; it is not verified.

    Raises:
        PkiError: It can't be read.
    """
    context, parts = _create_tls_context(endpoint), urlsplit(endpoint.client_url)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # to see a certificate that has expired, too
    server_name = endpoint.certificate.server_name if endpoint.certificate else None
    with (
        _translate_certificate_errors(endpoint),
        socket.create_connection((parts.hostname, parts.port), _TIMEOUT_SECONDS) as raw,
        context.wrap_socket(raw, server_hostname=server_name or parts.hostname) as wrapped,
    ):
        return parse_der_certificate(wrapped.getpeercert(binary_form=True) or b"")


@contextmanager
def _translate_certificate_errors(endpoint: MemberEndpoint) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise PkiError(
            f"its certificate can't be read: {error}", host=endpoint.name, remedy=_CERTIFICATE_REMEDY
        ) from error


def _create_tls_context(endpoint: MemberEndpoint) -> ssl.SSLContext:
    if endpoint.certificate is None:
        return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    check_tls_files(endpoint.certificate.ca, endpoint.certificate.cert, endpoint.certificate.key, endpoint.name)
    try:
        context = create_tls_context(endpoint.certificate.ca)
        if endpoint.certificate.cert:
            context.load_cert_chain(endpoint.certificate.cert, endpoint.certificate.key)
    except OSError as error:
        raise PkiError(f"it can't be used: {error}", host=endpoint.name, remedy=_CERTIFICATE_REMEDY) from error
    return context
