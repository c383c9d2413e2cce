"""Keys and certificates: how to create and read them, and which ones a host needs. Pure except for random numbers."""

import base64
import hashlib
import ipaddress
import re
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Literal

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tasks.base.config.cluster import Host
from tasks.base.config.etcd import (
    OPERATOR_COMMON_NAME,
    PkiSettings,
)
from tasks.machines.pki.serial_numbers import certificate_signed_bytes, certificate_to_der, parse_der_certificate

KeyType = Literal["ec-p256", "rsa-2048", "rsa-3072", "rsa-4096"]
EXTENDED_KEY_USAGES = {"server": ExtendedKeyUsageOID.SERVER_AUTH, "client": ExtendedKeyUsageOID.CLIENT_AUTH}
_PEM_CERTIFICATE = re.compile(rb"-----BEGIN (?:X509 )?CERTIFICATE-----([^-]*)(-----END )?")


def parse_pem_certificates(pem: bytes) -> tuple[x509.Certificate, ...]:
    """All certificates of a PEM file, in order (a CA file may be a bundle).

    Raises:
        ValueError: It contains no certificate, or one that can't be read.
    """
    blocks = _PEM_CERTIFICATE.findall(pem)
    with suppress(ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        if blocks and all(end for _, end in blocks):
            return tuple(parse_der_certificate(base64.b64decode(text)) for text, _ in blocks)
    raise ValueError("it contains no readable PEM certificate")


def certificate_to_pem(certificate: x509.Certificate) -> bytes:
    """The certificate as PEM."""
    return ssl.DER_cert_to_PEM_cert(certificate_to_der(certificate)).encode()


def certificate_fingerprint(certificate: x509.Certificate) -> str:
    """SHA-256 of the DER bytes in hexadecimal, the same as ``openssl x509 -fingerprint -sha256`` without colons."""
    return hashlib.sha256(certificate_to_der(certificate)).hexdigest()


def describe_certificate(certificate: x509.Certificate) -> str:
    """Subject and the start of the fingerprint, for messages."""
    return (
        f"{certificate.subject.rfc4514_string() or '(no subject)'} [SHA-256 "
        f"{certificate_fingerprint(certificate)[:16]}]"
    )


def certificate_common_name(certificate: x509.Certificate) -> str:
    """The name that etcd takes as the user; empty if there is none. Of several, Go keeps the last."""
    attributes = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(attributes[-1].value) if attributes else ""


def canonical_san(name: str) -> str:
    """Canonical spelling of a name or address: IPs in Python's notation without a zone, names in lower case."""
    try:
        return str(ipaddress.ip_address(name.partition("%")[0]))
    except ValueError:
        return name.rstrip(".").lower()


def build_san_entry(name: str) -> x509.GeneralName:
    """A SAN entry: IPs as iPAddress, everything else as dNSName (RFC 5280, 4.2.1.6).

    Names with an underscore are allowed, as in Go's verifier (crypto/x509, validHostname).

    Raises:
        ValueError: The name has characters outside ASCII.
    """
    canonical = canonical_san(name)
    try:
        return x509.IPAddress(ipaddress.ip_address(canonical))
    except ValueError:
        return x509.DNSName(canonical)


def certificate_sans(certificate: x509.Certificate) -> tuple[str, ...]:
    """The names and addresses in a certificate, in its order; empty for client certificates."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return ()
    return tuple(canonical_san(str(name.value)) for name in names if isinstance(name, x509.DNSName | x509.IPAddress))


def certificate_usages(certificate: x509.Certificate) -> frozenset[str]:
    """The allowed uses, ``server`` and ``client``; both if the certificate has no restriction (RFC 5280, 4.2.1.12)."""
    try:
        allowed_oids = set(certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    except x509.ExtensionNotFound:
        return frozenset(EXTENDED_KEY_USAGES)
    except ValueError:
        return frozenset()
    if ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE in allowed_oids:
        return frozenset(EXTENDED_KEY_USAGES)
    return frozenset(usage for usage, oid in EXTENDED_KEY_USAGES.items() if oid in allowed_oids)


def is_issued_by(certificate: x509.Certificate, authorities: Iterable[x509.Certificate]) -> bool:
    """Whether one of the authorities signed it; issuer name and signature are both checked."""
    return any(_has_issuer(certificate, authority) for authority in authorities)


@lru_cache(256)  # a check plans several flows, and each of them asks about every certificate
def _has_issuer(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        _verify_issuer(certificate, authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def is_chain_trusted(chain_pem: bytes, ca_pem: bytes) -> bool:
    """Whether a CA has issued the certificate or one of the intermediate CAs after it, or is that certificate."""
    try:
        authorities, chain = parse_pem_certificates(ca_pem), parse_pem_certificates(chain_pem)
    except ValueError:
        return False
    return any(certificate in authorities or is_issued_by(certificate, authorities) for certificate in chain)


def _verify_issuer(certificate: x509.Certificate, authority: x509.Certificate) -> None:
    try:
        certificate.verify_directly_issued_by(authority)
    except InvalidSignature:  # names and algorithms match, but the serial number may have a prefix
        signed = (certificate.signature, certificate_signed_bytes(certificate))
        key, scheme = authority.public_key(), certificate.signature_algorithm_parameters
        digest = certificate.signature_hash_algorithm
        if isinstance(key, rsa.RSAPublicKey) and isinstance(scheme, padding.AsymmetricPadding) and digest:
            key.verify(*signed, scheme, digest)
        elif isinstance(key, ec.EllipticCurvePublicKey) and isinstance(scheme, ec.ECDSA):
            key.verify(*signed, scheme)
        elif isinstance(key, ed25519.Ed25519PublicKey):
            key.verify(*signed)
        else:
            raise


def has_public_key(certificate: x509.Certificate, public_key_pem: bytes) -> bool:
    """Whether the certificate is for this key. One that can't be read is not known to be another."""
    try:
        return load_pem_public_key(public_key_pem) == certificate.public_key()
    except ValueError, UnsupportedAlgorithm:
        return True


def ca_certificate_error(certificate: x509.Certificate) -> str | None:
    """Why a certificate can't serve as a CA, whatever its dates; None if it can (RFC 5280, 4.2.1.9 and 4.2.1.3)."""
    try:
        extensions = certificate.extensions
        if not extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
            return "it is not a CA certificate (basicConstraints says CA:FALSE)"
    except x509.ExtensionNotFound:
        return "it is not a CA certificate (it has no basicConstraints)"
    except ValueError:
        return "its extensions can't be read"
    try:
        if not extensions.get_extension_for_class(x509.KeyUsage).value.key_cert_sign:
            return "it may not sign certificates (keyUsage lacks keyCertSign)"
    except x509.ExtensionNotFound:
        pass
    return None


def is_expiring_soon(certificate: x509.Certificate, now: datetime, threshold: timedelta) -> bool:
    """Whether less than ``threshold`` of its lifetime is left, or less than a third for short-lived certificates."""
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    return certificate.not_valid_after_utc - now < min(threshold, lifetime / 3)


def is_rsa_key(key: object) -> bool:
    """Whether it is an RSA key; only those encrypt key material in TLS."""
    return isinstance(key, rsa.RSAPublicKey | rsa.RSAPrivateKey)


def format_utc_minute(moment: datetime) -> str:
    """A time in UTC, to the minute, for messages."""
    return moment.astimezone(UTC).strftime("%Y-%m-%d %H:%M UTC")


PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey

CERT_BACKDATE = timedelta(minutes=5)  # hosts whose clocks are this far behind still accept a new certificate
KEY_GENERATORS: dict[KeyType, Callable[[], PrivateKey]] = {
    "ec-p256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "rsa-2048": lambda: rsa.generate_private_key(65537, 2048),
    "rsa-3072": lambda: rsa.generate_private_key(65537, 3072),
    "rsa-4096": lambda: rsa.generate_private_key(65537, 4096),
}


def create_ca_certificate(key: PrivateKey, cluster_name: str, days: int, now: datetime) -> x509.Certificate:
    """The certificate of a new CA: CN=etcd as in etcdadm, the cluster's name in O, no intermediate CAs."""
    name, now = build_ca_subject(cluster_name), now.replace(microsecond=0)
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    unsigned = (
        new_certificate_builder(name, name, key, now - CERT_BACKDATE, now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(build_key_usage(ca=True), critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), critical=False)
    )
    return sign_certificate(unsigned, key)


def build_ca_subject(cluster_name: str) -> x509.Name:
    """The subject of a CA that etcd-flows creates for a cluster."""
    return build_x509_subject("etcd", cluster_name[:64])


def build_x509_subject(common_name: str, organization: str | None) -> x509.Name:
    """A subject with O and CN, each if given."""
    parts = ((NameOID.ORGANIZATION_NAME, organization), (NameOID.COMMON_NAME, common_name))
    return x509.Name([x509.NameAttribute(oid, text) for oid, text in parts if text])


def new_certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: PrivateKey, begin: datetime, end: datetime
) -> x509.CertificateBuilder:
    """Common parts of all certificates: names, key, dates, 159-bit random serial number, subject key identifier."""
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def sign_certificate(builder: x509.CertificateBuilder, key: PrivateKey) -> x509.Certificate:
    """Sign with SHA-256 (Ed25519 has its hash built in)."""
    return builder.sign(key, None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256())


def build_key_usage(*, ca: bool = False, key_encipherment: bool = False) -> x509.KeyUsage:
    """The key usage extension: a CA signs certificates and revocation lists, others sign handshakes."""
    return x509.KeyUsage(
        digital_signature=not ca,
        content_commitment=False,
        key_encipherment=key_encipherment,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )


def private_key_to_pem(key: PrivateKey, passphrase: bytes | None) -> bytes:
    """A private key as PKCS #8 PEM, which Go reads; encrypted if a passphrase is given."""
    encryption = BestAvailableEncryption(passphrase) if passphrase else NoEncryption()
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption)


CertificateUsage = Literal["server", "client"]

HOST_CERT_NAMES = ("server", "peer", "etcdctl-etcd-client", "apiserver-etcd-client", "metrics-etcd-client")
#: Certificates for external clients; members don't need them.
EXTERNAL_CLIENT_CERT_NAMES = frozenset({"apiserver-etcd-client", "metrics-etcd-client"})
ADMIN_ORGANIZATION = "system:masters"


# The certificates that a host needs, and their content.
#
# File names, common names and organizations are those of etcdadm, so that tools for its layout keep working. In
# addition there is a metrics client (Prometheus needs its own client certificate to scrape over https), and SANs for
# all addresses of the host. Modes: the etcd user reads the server and peer keys through its group; only root can read
# client keys. Under supervisor, etcd runs as the user who started it, so only the owner can read the keys.


@dataclass(frozen=True)
class CertificateSpec:
    """What a certificate must contain, and the mode and group of its key file."""

    name: str  # file name without ``.crt`` and ``.key``
    common_name: str
    organization: str | None  # O in its subject; None for none
    usages: tuple[CertificateUsage, ...]
    sans: tuple[str, ...]  # names and addresses in canonical spelling, without duplicates
    key_type: KeyType
    days: int  # lifetime, limited by the CA's expiry
    key_mode: int = 0o600
    key_group: str = "root"  # group of the key file; root owns it


def operator_cert_spec(pki: PkiSettings) -> CertificateSpec:
    """The operator's own client certificate; it stays in the state directory."""
    return CertificateSpec("client", OPERATOR_COMMON_NAME, None, ("client",), (), pki.key_type, pki.leaf_days)


def host_sans(host: Host, extra: tuple[str, ...]) -> tuple[str, ...]:
    """All names and addresses at which clients or peers may reach a member.

    Listening on 0.0.0.0 or :: adds no address. Server and peer certificates both get all of them: peers may dial either
    address while networks are changed, and etcd checks a peer's certificate against its SANs.
    """
    bound = (host.listen_address, host.peer_listen_address, *_tls_metrics_addresses(host))
    listening = (address for address in bound if not _is_unspecified(address))
    local = ("127.0.0.1", "::1", "localhost")
    names = (host.name, host.address, host.peer_address, *listening, *local, *extra)
    return tuple(dict.fromkeys(canonical_san(name) for name in names))


def required_sans(host: Host, name: str, extra: tuple[str, ...]) -> tuple[str, ...]:
    """The part of :func:`host_sans` that a certificate must contain: addresses that are dialed, and ``extra``.

    An existing certificate that lacks only others (``::1``, ``localhost``, the member's name) is kept.
    """
    dialed_addresses = {
        "server": (host.address, host.listen_address, host.loopback_address, *_tls_metrics_addresses(host)),
        "peer": (host.peer_address, host.peer_listen_address),
    }.get(name)
    if dialed_addresses is None:
        return ()
    required = (*(address for address in dialed_addresses if not _is_unspecified(address)), *extra)
    return tuple(dict.fromkeys(canonical_san(address) for address in required))


def _tls_metrics_addresses(host: Host) -> tuple[str, ...]:
    """The address for which Prometheus verifies the server certificate; empty for plain http."""
    return (host.metrics_address,) if host.metrics_address and host.metrics_scheme == "https" else ()


def _is_unspecified(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_unspecified
    except ValueError:
        return False
