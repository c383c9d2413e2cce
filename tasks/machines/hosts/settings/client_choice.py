"""Chooses the certificate with which we log in on the host of another tool's member.

A member's own certificate is always there, and renewed with the others; but it may be only a server's, or from another
CA than that of the clients. The cluster file's ``client_certificate`` is made for this, but may be outdated.
The files only predict what a member accepts, so its host tries the member's own if it refuses the configured one.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from pathlib import Path

from tasks.base.config.cluster import Host
from tasks.errors import PkiError
from tasks.machines.hosts.settings.reader import StartSettings, is_setting_true
lazy from tasks.machines.pki.certificates import (
    certificate_sans,
    certificate_usages,
    is_chain_trusted,
    parse_pem_certificates,
)
lazy from tasks.machines.pki.tls_files import check_tls_files

#: What to do if a member accepts no certificate that we have.
CLIENT_CERTIFICATE_REMEDY = (
    "set `client_certificate` in the cluster file to the files with which `etcdctl endpoint health` works; "
    "etcd needs no restart"
)


@dataclass(frozen=True)
class ClientChoice:
    """How to log in.

    Args:
        uses_configured: Whether the host gets ``client_certificate``, and tries it before the member's own.
        doubt: Why the member is expected to refuse us; empty if it is not.
    """

    uses_configured: bool = False
    doubt: str = ""


def list_certificate_paths(settings: StartSettings) -> tuple[str, str]:
    """Return the paths of the member's CA for clients, and of its own certificate as a client; empty if not set."""
    own = settings.get_path("ETCD_CLIENT_CERT_FILE") or settings.get_path("ETCD_CERT_FILE")
    return settings.get_path("ETCD_TRUSTED_CA_FILE"), own


def read_configured_certificate(host: Host) -> bytes:
    """Return the cluster file's client certificate in PEM; empty if there is none that is valid now, with its key."""
    files = host.client_certificate
    if files is None or files.cert is None or files.key is None:
        return b""
    pem = _read_file(files.cert)
    try:
        check_tls_files(None, files.cert, files.key)
        chain, now = parse_pem_certificates(pem), datetime.now(UTC)
    except PkiError, ValueError:
        return b""
    return pem if all(item.not_valid_before_utc <= now < item.not_valid_after_utc for item in chain) else b""


def read_configured_key_pair(host: Host) -> tuple[str, str]:
    """Return that certificate with its key, and the CA of the servers, in PEM; empty if there is none."""
    files, certificate = host.client_certificate, read_configured_certificate(host)
    if files is None or not certificate:
        return "", ""
    pair, ca = b"\n".join((certificate, _read_file(files.key))), _read_file(files.ca)
    return pair.decode(errors="replace").replace("\0", ""), ca.decode(errors="replace").replace("\0", "")


def _read_file(path: Path | None) -> bytes:
    try:
        return path.read_bytes() if path else b""
    except OSError:
        return b""


def choose_client_certificate(settings: StartSettings, files: Mapping[str, bytes], configured: bytes) -> ClientChoice:
    """Choose the configured certificate if the member accepts it, otherwise its own. Pure.

    Args:
        files: The contents of :func:`list_certificate_paths`; empty for those that can't be read.
        configured: From :func:`read_configured_certificate`.
    """
    ca_path, own_path = list_certificate_paths(settings)
    ca, own = files.get(ca_path, b""), files.get(own_path, b"")
    if not ca:
        # With a CA for clients, etcd requires a certificate even without client-cert-auth.
        may_ask = ca_path or settings.problem or is_setting_true(settings.values.get("ETCD_CLIENT_CERT_AUTH"))
        return ClientChoice(uses_configured=bool(may_ask and configured))
    objection = _find_objection(own, ca, settings) if own else ""
    uses_configured = bool(configured) and not _find_objection(configured, ca, settings)
    if uses_configured or not objection:
        return ClientChoice(uses_configured)
    other = _find_objection(configured, ca, settings) if configured else "is not set, or not valid"
    return ClientChoice(doubt=f"the member's own certificate {own_path} {objection}, and client_certificate {other}")


def _find_objection(pem: bytes, ca: bytes, settings: StartSettings) -> str:
    """Why etcd would refuse a client with this certificate, apart from its dates; empty if it would not."""
    try:
        certificate = parse_pem_certificates(pem)[0]
        parse_pem_certificates(ca)
    except ValueError:
        return ""  # the process still has what it has loaded; damaged files have their own findings
    if "client" not in certificate_usages(certificate):
        return "is not for clients (clientAuth)"
    allowed_names = settings.values.get("ETCD_CLIENT_CERT_ALLOWED_HOSTNAME", "").lower()
    names = certificate_sans(certificate)
    if allowed_names and not any(fnmatchcase(allowed, name) for allowed in allowed_names.split(",") for name in names):
        return "has no name that client-cert-allowed-hostname allows"
    is_trusted = is_chain_trusted(pem, ca)
    return "" if is_trusted else f"is not from the CA for clients, {settings.get_path('ETCD_TRUSTED_CA_FILE')}"
