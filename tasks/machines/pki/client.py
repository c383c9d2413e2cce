"""Client certificates in the state directory: the operator's own, and Prometheus's."""

import ssl
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from tasks.base.config.clients import PROMETHEUS_COMMON_NAME
from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import PkiSettings
from tasks.base.config.hosts import ClientCertificate
from tasks.base.local import state_dir
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.errors import EtcdFlowsError, PkiError, Refused
from tasks.machines.pki.authority import CertificateAuthority, load_ca
from tasks.machines.pki.certificates import (
    CertificateSpec,
    certificate_common_name,
    certificate_sans,
    certificate_usages,
    describe_certificate,
    format_utc_minute,
    is_expiring_soon,
    is_issued_by,
    operator_cert_spec,
    parse_pem_certificates,
)
lazy from tasks.machines.pki.member_key_pair import replace_with_member_key_pair

CLIENT_CERT_RENEW_BEFORE = timedelta(days=30)


@dataclass(frozen=True)
class ClientCertPaths:
    """The files that a client of the cluster needs to log in."""

    ca: Path
    cert: Path
    key: Path


def client_cert_paths(settings: PkiSettings, name: str = "client") -> ClientCertPaths:
    """Paths of a client certificate's files, by default the operator's. The files may not exist."""
    directory = settings.state_dir
    return ClientCertPaths(directory / "ca.crt", directory / f"{name}.crt", directory / f"{name}.key")


def create_tls_context(ca: Path) -> ssl.SSLContext:
    """A client's TLS context that trusts each CA in this file, as etcd does: also an intermediate without its root.

    Raises:
        OSError: The file can't be read.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(ca)
    return context


def prometheus_cert_spec(settings: PkiSettings) -> CertificateSpec:
    """The certificate with which your own Prometheus reads metrics over TLS."""
    return replace(operator_cert_spec(settings), name="prometheus-client", common_name=PROMETHEUS_COMMON_NAME)


def ensure_client_certificate(
    settings: PkiSettings, authority: CertificateAuthority, now: datetime, leaf: CertificateSpec | None = None
) -> ClientCertPaths:
    """Make sure that a client certificate exists. It is issued if it is missing or has less than 30 days left.

    A key and certificate that do not match, because a run was killed, are issued again.

    Args:
        leaf: The certificate to issue; by default the operator's.

    Raises:
        PkiError: It has to be issued but the CA's key is not available, or the files can't be read or written.
        Refused: Another CA signed the existing certificate.
    """
    leaf = leaf or operator_cert_spec(settings)
    directory, files = settings.state_dir, client_cert_paths(settings, leaf.name)
    state_dir.ensure_state_dir(directory)

    def is_needed() -> bool:
        cert = state_dir.read_local_file(files.cert, private=False)
        key = state_dir.read_local_file(files.key, private=True)
        return needs_new_client_cert(files, cert, key, authority, now)

    if not is_needed():  # as for nearly each connection, which a frozen process with the lock must not block
        return files
    with state_dir.lock_directory(directory):
        if is_needed():
            issued = authority.issue(leaf, now)
            state_dir.write_file_atomically(files.key, issued.key_pem, 0o600)
            state_dir.write_file_atomically(files.cert, issued.cert_pem, 0o600)
    return files


def needs_new_client_cert(
    files: ClientCertPaths, cert: bytes | None, key: bytes | None, authority: CertificateAuthority, now: datetime
) -> bool:
    """Whether the client certificate has to be issued. Pure.

    Args:
        files: Its paths, for the error.
        cert: Content of the certificate file; None if it is missing.
        key: Content of the key file; None if it is missing.

    Raises:
        Refused: Another CA signed the existing certificate, or it can't be read.
    """
    if cert is None:
        return True
    remedy = f"move it and {files.key} away, then run again"
    try:
        certificate = parse_pem_certificates(cert)[0]
        if not is_issued_by(certificate, authority.trusted or (authority.cert,)):
            problem = f"{describe_certificate(certificate)} was not signed by {describe_certificate(authority.cert)}"
            raise Refused(f"{files.cert}: {problem}", remedy=remedy)
    except ValueError as error:
        raise Refused(f"{files.cert}: {error}", remedy=remedy) from error
    if key is None or not is_issued_by(certificate, (authority.cert,)):
        return True
    try:
        key_matches = load_pem_private_key(key, None).public_key() == certificate.public_key()
    except ValueError, TypeError, UnsupportedAlgorithm:
        key_matches = False
    return (
        not key_matches
        or certificate.not_valid_before_utc > now
        or is_expiring_soon(certificate, now, CLIENT_CERT_RENEW_BEFORE)
    )


def get_operator_client_files(cluster: Cluster) -> ClientCertificate:
    """Return the paths of the operator's client certificate; issue or renew it if needed and the CA's key is there.

    Otherwise the existing files are returned: members can still be reached over SSH. If the cluster file has a client
    certificate, that is returned; once it has expired, that of a member of another tool, if SSH leads to one.
    But ``clients`` gives a server's certificate no role, so there the operator's comes first, if this machine has it.
    """
    configured = cluster.client_certificate
    if configured and not (cluster.clients is not None and may_be_server_certificate(configured)):
        expiry = read_client_cert_expiry(configured)
        if expiry and expiry <= datetime.now(UTC) and _can_use_member_key_pair(cluster):
            return replace_with_member_key_pair(cluster, configured)
        return configured
    try:
        authority = load_ca(cluster.pki)
        if authority is not None and authority.can_issue:
            ensure_client_certificate(cluster.pki, authority, datetime.now(UTC))
    except EtcdFlowsError as error:
        emit("warning", Message("the operator's client certificate could not be renewed: ", error.message))
    files = client_cert_paths(cluster.pki)
    operator = ClientCertificate(ca=files.ca, cert=files.cert, key=files.key)
    return configured if configured and read_client_cert_expiry(operator) is None else operator


def may_be_server_certificate(files: ClientCertificate) -> bool:
    """Whether a member could serve with this client certificate; false if it can't be read."""
    chain = _read_chain(files)
    return bool(chain and "server" in certificate_usages(chain[0]) and certificate_sans(chain[0]))


def check_client_cert_not_expired(files: ClientCertificate | None, host: str | None = None) -> None:
    """Check a client certificate before it is used: a member would only close the connection, as if it were down.

    Raises:
        PkiError: It has expired.
    """
    expiry = read_client_cert_expiry(files)
    if files and expiry and expiry <= datetime.now(UTC):
        raise PkiError(
            f"the client certificate {files.cert} expired on {format_utc_minute(expiry)}",
            host=host,
            state="no request was sent with it",
            remedy="replace it and its key with current ones from a member's host; if those have expired, too, renew "
            "them there first",
        )


def is_configured_cert_needed(cluster: Cluster) -> bool:
    """Whether anything fails once the cluster file's ``client_certificate`` has expired.

    Even if flows can do without it, your Prometheus may have a copy, for metrics over TLS.
    """
    is_exported = cluster.monitoring is not None and any(host.metrics_scheme == "https" for host in cluster.hosts)
    return is_exported or not _can_use_member_key_pair(cluster)


def _can_use_member_key_pair(cluster: Cluster) -> bool:
    return cluster.is_externally_managed and bool(cluster.hosts)


def read_client_cert_expiry(files: ClientCertificate | None) -> datetime | None:
    """Read when a client certificate expires; None if there is none, or if it can't be read."""
    return min((certificate.not_valid_after_utc for certificate in _read_chain(files)), default=None)


def read_client_cert_name(files: ClientCertificate | None) -> str:
    """Read the common name of a client certificate; empty if there is none, or if it can't be read."""
    chain = _read_chain(files)
    return certificate_common_name(chain[0]) if chain else ""


def _read_chain(files: ClientCertificate | None) -> tuple[x509.Certificate, ...]:
    try:
        return parse_pem_certificates(files.cert.read_bytes()) if files and files.cert else ()
    except OSError, ValueError:
        return ()
