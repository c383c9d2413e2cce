"""Decide what to do about the certificates that are already on a host. Pure.

Valid files are kept, and files that are not ours are never replaced: certificates of another CA, unreadable files and
keys without a certificate are conflicts that the operator has to resolve. Certificates of our CA are issued again when
they can no longer be used.

Two files can't be replaced atomically, and the content of private keys is never read. The writer therefore first
creates a marker, ``.writing``, with the SHA-256 of each new certificate, then writes all keys, then all certificates,
and then removes the marker. For each name in the marker, key and certificate match only if the certificate on the host
has the recorded checksum.
"""

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from urllib.parse import urlsplit

from cryptography import x509

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message, Wording
from tasks.errors import Refused
from tasks.machines.hosts.facts import FileFact, HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.certificates import (
    CERT_BACKDATE,
    HOST_CERT_NAMES,
    CertificateSpec,
    ca_certificate_error,
    canonical_san,
    certificate_fingerprint,
    certificate_sans,
    certificate_usages,
    describe_certificate,
    format_utc_minute,
    has_public_key,
    is_expiring_soon,
    is_issued_by,
    parse_pem_certificates,
    required_sans,
)
from tasks.machines.pki.client import is_configured_cert_needed, read_client_cert_expiry
from tasks.machines.pki.host_specs import host_cert_specs

#: Every flow renews certificates that expire within this time; renew-certificates renews them much earlier.
URGENT_RENEWAL_WINDOW = timedelta(days=7)
#: Share of the lifetime left when renew-certificates renews a certificate; early enough to notice a failed renewal.
RENEW_AT_HALF_LIFETIME = 0.5
PKI_WRITE_MARKER = ".writing"
REASON_CERT_MISSING = "missing"
_REASON_INTERRUPTED = "incomplete: an earlier run was interrupted"


@dataclass(frozen=True)
class CertificateDecision:
    """The decision about one certificate. It is kept if there is no reason to issue it."""

    leaf: CertificateSpec
    reason: str = ""  # why it has to be issued; empty if it is kept
    changes: tuple[str, ...] = ()  # lines in diff style for the plan

    @property
    def keep(self) -> bool:
        """Whether the existing certificate is kept."""
        return not self.reason


def _conflict_error(host: str | None, path: str, what: str, remedy: Wording) -> Refused:
    """The error for a file that etcd-flows must not replace. ``host`` is None for the operator's state directory."""
    return Refused(f"{path}: {what}", host=host, remedy=remedy)


@dataclass(frozen=True)
class CaDecision:
    """Which CA the cluster uses, or why that can't be decided."""

    # Its certificates; empty if no CA exists yet and one has to be created.
    trusted: tuple[x509.Certificate, ...] = ()
    pem_to_import: bytes | None = None  # content of the hosts' ca.crt if the operator has no CA yet
    conflicts: tuple[Refused, ...] = ()


def host_cert_path(host: Host, name: str) -> str:
    """Path of a certificate on a host."""
    return f"{host.paths.pki_dir}/{name}.crt"


def host_key_path(host: Host, name: str) -> str:
    """Path of a key on a host."""
    return f"{host.paths.pki_dir}/{name}.key"


def pki_write_marker_path(host: Host) -> str:
    """Path of the marker of an unfinished write on a host."""
    return f"{host.paths.pki_dir}/{PKI_WRITE_MARKER}"


def loaded_ca_checksum_path(host: Host) -> str:
    """Path of the SHA-256 of the ca.crt with which the member was started. The file exists only after a CA change."""
    return f"{host.paths.pki_dir}/.trusted"


def pki_fact_paths(host: Host) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The paths whose owner and mode are needed (the keys, which are never read), and those whose content is needed."""
    names = ("ca", *HOST_CERT_NAMES)
    stat_paths = (host.paths.pki_dir, *(host_key_path(host, name) for name in names))
    clients = get_host_kind(host).neighbor_certificate_paths
    return stat_paths, (
        *(host_cert_path(host, name) for name in names),
        pki_write_marker_path(host),
        loaded_ca_checksum_path(host),
        *clients,
    )


def render_pki_write_marker(certificates: Mapping[str, bytes]) -> bytes:
    """Content of the marker for the certificates to be written, by leaf name."""
    return "".join(f"{name} {hashlib.sha256(pem).hexdigest()}\n" for name, pem in certificates.items()).encode()


def parse_pki_write_marker(content: bytes | None) -> dict[str, str]:
    """Parse the marker: SHA-256 by leaf name. It is written atomically; unknown lines are ignored."""
    lines = (content or b"").decode(errors="replace").splitlines()
    matches = (re.fullmatch(r"([a-z-]+) ([0-9a-f]{64})", line) for line in lines)
    return {match[1]: match[2] for match in matches if match}


def _rotated_elsewhere_remedy() -> Message:
    trust = Command("rotate-ca", "--stage", "trust", "--plan")
    return Message(
        "if rotate-ca was run on another machine, copy that machine's state directory to pki.state_dir on this "
        "machine (if it is lost, copy only the member's ca.crt into pki.state_dir, and run ",
        trust.in_backticks,
        ")",
    )


def decide_cluster_ca(
    cluster: Cluster, facts: Mapping[str, HostFacts], authority: CertificateAuthority | None
) -> CaDecision:
    """Compare the ca.crt of all hosts with the operator's. If the operator has none, the hosts' ca.crt is adopted."""
    ca_files: dict[str, tuple[bytes, tuple[x509.Certificate, ...]]] = {}
    conflicts: list[Refused] = []
    for host in cluster.hosts:
        cert_file = _read_certificate_file(host, facts[host.name].file(host_cert_path(host, "ca")))
        if isinstance(cert_file, Refused):
            conflicts.append(cert_file)
        elif cert_file is not None:
            ca_files[host.name] = cert_file
    if authority is not None:
        conflicts += _different_ca_errors(cluster, ca_files, authority)
        return CaDecision(authority.trusted or (authority.cert,), None, tuple(conflicts))
    if not ca_files or conflicts:
        return CaDecision((), None, tuple(conflicts))
    content, trusted = next(iter(ca_files.values()))
    if len({frozenset(map(certificate_fingerprint, certificates)) for _, certificates in ca_files.values()}) > 1:
        return CaDecision((), None, (_ca_disagreement_error(cluster, ca_files),))
    if problem := ca_certificate_error(trusted[0]):
        name = next(iter(ca_files))
        path = host_cert_path(cluster.host(name), "ca")
        return CaDecision((), None, (_conflict_error(name, path, problem, "replace the CA on the hosts first"),))
    return CaDecision(trusted, content)


def _different_ca_errors(
    cluster: Cluster,
    ca_files: Mapping[str, tuple[bytes, tuple[x509.Certificate, ...]]],
    authority: CertificateAuthority,
) -> list[Refused]:
    return [
        _conflict_error(
            name,
            host_cert_path(cluster.host(name), "ca"),
            f"the host trusts {describe_certificate(certificates[0])}, the operator's CA is "
            f"{describe_certificate(authority.cert)}",
            Message(
                _rotated_elsewhere_remedy(),
                ". Otherwise decide which CA is the right one. If it is the host's, put its ca.crt and ca.key into "
                f"{cluster.pki.state_dir}. If it is the operator's, move the host's PKI directory away, but only if "
                "etcd does not run there",
            ),
        )
        for name, (_, certificates) in ca_files.items()
        if authority.cert not in certificates
    ]


def _ca_disagreement_error(
    cluster: Cluster, ca_files: Mapping[str, tuple[bytes, tuple[x509.Certificate, ...]]]
) -> Refused:
    ca_by_host = "; ".join(
        f"{name} has {describe_certificate(certificates[0])}" for name, (_, certificates) in ca_files.items()
    )
    return _conflict_error(
        None,
        host_cert_path(cluster.hosts[0], "ca"),
        f"the hosts do not agree on a CA: {ca_by_host}",
        f"put the right ca.crt and ca.key into {cluster.pki.state_dir}; move PKI directories with another CA away, but "
        "only where etcd does not run",
    )


def decide_host_cert_renewals(
    host: Host,
    cluster: Cluster,
    facts: HostFacts,
    trusted: Sequence[x509.Certificate],
    now: datetime,
    renew_at: float = 0.0,
) -> tuple[CertificateDecision | Refused, ...]:
    """The decision about each certificate that the host needs, or a conflict.

    Args:
        renew_at: Renew certificates with at most this share of their lifetime left; 0: only those about to expire.
    """
    essential = _essential_sans(host, cluster, facts)
    return tuple(
        decide_cert_renewal(host, leaf, facts, trusted, now, renew_at, essential.get(leaf.name, ()))
        for leaf in host_cert_specs(host, cluster, _advertised_addresses(facts))
    )


def _advertised_addresses(facts: HostFacts) -> tuple[str, ...]:
    """Addresses that the running member advertises to clients and peers."""
    environ = facts.service.environ or {}
    keys = ("ETCD_ADVERTISE_CLIENT_URLS", "ETCD_INITIAL_ADVERTISE_PEER_URLS")
    urls = [url for key in keys for url in environ.get(key, "").split(",")]
    return tuple(name for url in urls if (name := urlsplit(url).hostname))


def _essential_sans(host: Host, cluster: Cluster, facts: HostFacts) -> dict[str, tuple[str, ...]]:
    """SANs without which a certificate is replaced.

    etcdadm puts extra names only into the server certificate, and peers do not dial them. If the server certificate
    contains them, the peer certificate is kept.
    """
    extra = cluster.pki.extra_sans
    server_chain = read_host_certificates(host, facts, "server")
    served = certificate_sans(server_chain[0]) if server_chain else ()
    unserved = tuple(name for name in extra if canonical_san(name) not in served)
    peer = required_sans(host, "peer", (*unserved, *cluster.etcd.allowed_peer_names))
    return {"server": required_sans(host, "server", extra), "peer": peer}


def decide_cert_renewal(
    host: Host,
    leaf: CertificateSpec,
    facts: HostFacts,
    trusted: Sequence[x509.Certificate],
    now: datetime,
    renew_at: float,
    essential: tuple[str, ...] = (),
) -> CertificateDecision | Refused:
    """The decision about one certificate. It is replaced if it lacks any of the ``essential`` names and addresses."""
    marker = parse_pki_write_marker(facts.file(pki_write_marker_path(host)).content)
    cert, key = facts.file(host_cert_path(host, leaf.name)), facts.file(host_key_path(host, leaf.name))
    if key.kind not in ("absent", "file"):
        return _not_a_file_error(host, key)
    cert_file = _read_certificate_file(host, cert)
    if isinstance(cert_file, Refused):
        return cert_file
    if cert_file is None:
        if key.present and leaf.name not in marker:
            remedy = f"put the certificate that belongs to it at {cert.path}, or move the key away"
            return _conflict_error(host.name, key.path, "there is a private key without its certificate", remedy)
        return CertificateDecision(
            leaf, _REASON_INTERRUPTED if leaf.name in marker else REASON_CERT_MISSING, _describe_new_files(leaf)
        )
    content, (certificate, *intermediates) = cert_file
    trusted_by_host = _with_intermediates(intermediates, read_host_certificates(host, facts, "ca"))
    trusted, signer = _with_intermediates(intermediates, trusted), _with_intermediates(intermediates, trusted[:1])
    # While the CA is being replaced from another machine, the host trusts both. Only renewals require the signing CA.
    if not is_issued_by(certificate, trusted) and (renew_at or not is_issued_by(certificate, trusted_by_host)):
        return _foreign_certificate_error(host, cert.path, certificate, trusted)
    if leaf.name in marker and marker[leaf.name] != hashlib.sha256(content).hexdigest():
        return CertificateDecision(leaf, _REASON_INTERRUPTED, _describe_new_files(leaf))
    if renew_at and not is_issued_by(certificate, signer):
        return CertificateDecision(leaf, "was signed by the previous CA", _describe_new_files(leaf))
    decision = _decide_own_cert_renewal(leaf, certificate, key, essential, now)
    if decision.keep and is_due_for_renewal(certificate, leaf.days, trusted[0], now, renew_at):
        return CertificateDecision(
            leaf, f"expires on {format_utc_minute(certificate.not_valid_after_utc)}", _describe_new_files(leaf)
        )
    return decision


def _with_intermediates(
    intermediates: Sequence[x509.Certificate], trusted: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    """The CAs, and the intermediate CAs below them whose certificates follow the leaf in its file (RFC 8446, 4.4.2)."""
    authorities = list(trusted)
    for certificate in reversed(intermediates):
        if ca_certificate_error(certificate) is None and is_issued_by(certificate, authorities):
            authorities.append(certificate)
    return authorities


def read_host_certificates(host: Host, facts: HostFacts, name: str) -> tuple[x509.Certificate, ...]:
    """The certificates in one of a host's files, such as ``ca``; empty if it is missing or can't be read."""
    cert_file = _read_certificate_file(host, facts.file(host_cert_path(host, name)))
    return () if cert_file is None or isinstance(cert_file, Refused) else cert_file[1]


def is_due_for_renewal(
    certificate: x509.Certificate, days: float, signer: x509.Certificate, now: datetime, renew_at: float
) -> bool:
    """Whether a certificate is due for renewal. It is not if the CA's expiry would limit the new one to the same date.

    Args:
        days: Lifetime of a new certificate; used if longer than the current one's, as in alerts and warnings.
        renew_at: Renew when at most this share of the lifetime is left.
    """
    expiry, ca_expiry = certificate.not_valid_after_utc, signer.not_valid_after_utc
    new_lifetime = min(timedelta(days=days), ca_expiry - now)
    lifetime = max(expiry - certificate.not_valid_before_utc, new_lifetime)
    return expiry - now <= renew_at * lifetime and ca_expiry > expiry


def _decide_own_cert_renewal(
    leaf: CertificateSpec, certificate: x509.Certificate, key: FileFact, essential: tuple[str, ...], now: datetime
) -> CertificateDecision:
    """The decision about a certificate that the cluster's CA has signed; the first defect is the reason."""
    expiry, sans = certificate.not_valid_after_utc, certificate_sans(certificate)
    if not key.size:
        reason = "the private key is empty" if key.present else "the private key is missing"
    elif key.public_key and not has_public_key(certificate, key.public_key):
        reason = f"{leaf.name}.key is not the key of {leaf.name}.crt"
    elif expiry <= now:
        reason = f"expired on {format_utc_minute(expiry)}"
    elif certificate.not_valid_before_utc > now + CERT_BACKDATE:
        reason = "not valid yet"
    elif is_expiring_soon(certificate, now, URGENT_RENEWAL_WINDOW):
        reason = f"expires on {format_utc_minute(expiry)}"
    elif not certificate_usages(certificate) >= set(leaf.usages):
        reason = f"may not be used as {' and '.join(leaf.usages)}"
    elif any(name not in sans for name in essential):
        added = [f"+ SAN {name}" for name in leaf.sans if name not in sans]
        dropped = [f"- SAN {name}" for name in sans if name not in leaf.sans]
        return CertificateDecision(leaf, "names or addresses are missing", (f"~ {leaf.name}.crt", *added, *dropped))
    else:
        return CertificateDecision(leaf)
    return CertificateDecision(leaf, reason, _describe_new_files(leaf))


def _describe_new_files(leaf: CertificateSpec) -> tuple[str, ...]:
    names = f" for {', '.join(leaf.sans)}" if leaf.sans else ""
    return (f"+ {leaf.name}.crt, {leaf.name}.key: CN={leaf.common_name}{names}",)


def _read_certificate_file(host: Host, fact: FileFact) -> tuple[bytes, tuple[x509.Certificate, ...]] | Refused | None:
    """Read a certificate file: content and certificates, None if it is absent, or a conflict if it can't be read."""
    if not fact.present:
        return None
    if fact.kind != "file":
        return _not_a_file_error(host, fact)
    if fact.content is None:
        return _conflict_error(host.name, fact.path, "it is there but could not be read", "check its owner and mode")
    try:
        return fact.content, parse_pem_certificates(fact.content)
    except ValueError as error:
        return _conflict_error(host.name, fact.path, str(error), "repair it, or move it away to have a new one issued")


def _not_a_file_error(host: Host, fact: FileFact) -> Refused:
    kind = {"link": "a symbolic link", "dir": "a directory"}.get(fact.kind, "not a regular file")
    return _conflict_error(
        host.name,
        fact.path,
        f"it is {kind}",
        "replace it with a regular file, for example a copy of the one that it points to",
    )


def _foreign_certificate_error(
    host: Host, path: str, certificate: x509.Certificate, trusted: Sequence[x509.Certificate]
) -> Refused:
    expected_issuer = (
        f"not by {describe_certificate(trusted[0])}" if trusted else "whose certificate was not found here or on a host"
    )
    return _conflict_error(
        host.name,
        path,
        f"{describe_certificate(certificate)} was signed by "
        f"{certificate.issuer.rfc4514_string() or 'a nameless CA'}, {expected_issuer}",
        Message(
            _rotated_elsewhere_remedy(),
            "; otherwise put ca.crt and ca.key of the CA that signed it into pki.state_dir. (If an intermediate CA "
            f"signed it, add that CA's certificate to the end of {path}.) Do not move files away that a running etcd "
            "uses",
        ),
    )


def missing_sans_by_cert(host: Host, facts: HostFacts) -> dict[str, tuple[str, ...]]:
    """Addresses of a host that its certificates lack, by file name without ``.crt``: it may be another host's.

    Clients and other members refuse such a certificate.
    """
    missing_sans = {}
    for name in ("server", "peer"):
        cert_file = _read_certificate_file(host, facts.file(host_cert_path(host, name)))
        if cert_file is not None and not isinstance(cert_file, Refused):
            names = certificate_sans(cert_file[1][0])
            # Another tool's member need not listen on loopback, and etcd-flows never asks it there.
            dialed = (host.address if name == "server" else host.peer_address,)
            required = map(canonical_san, dialed) if host.existing else required_sans(host, name, ())
            missing_sans[name] = tuple(san for san in required if not _covers(names, san))
    return {name: missing for name, missing in missing_sans.items() if missing}


def _covers(names: Collection[str], address: str) -> bool:
    return address in names or f"*.{address.partition('.')[2]}" in names


def host_cert_expiries(host: Host, facts: HostFacts) -> dict[str, datetime | None]:
    """Expiry of each certificate on a host, by file name without ``.crt``, the CA's first. Absent ones are left out.

    For a bundle, the earliest expiry. None if the file can't be read.
    """
    expiries: dict[str, datetime | None] = {}
    for name in ("ca", *HOST_CERT_NAMES):
        fact = facts.file(host_cert_path(host, name))
        if fact.present:
            try:
                expiries[name] = min(cert.not_valid_after_utc for cert in parse_pem_certificates(fact.content or b""))
            except ValueError:
                expiries[name] = None
    return expiries


def member_cert_expiries(cluster: Cluster, facts: HostFacts) -> dict[str, datetime | None]:
    """Like :func:`host_cert_expiries`, with the cluster file's ``client_certificate`` as ``client``, if needed."""
    expiries = host_cert_expiries(cluster.host(facts.host), facts)
    if is_configured_cert_needed(cluster) and (client_expiry := read_client_cert_expiry(cluster.client_certificate)):
        expiries["client"] = client_expiry
    return expiries
