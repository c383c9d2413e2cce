"""The minimal certificates for etcd on loopback."""

import datetime
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

_NOW = datetime.datetime.now(datetime.UTC)
_CA_KEY_USAGE = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


def _name(text: str) -> x509.Name:
    # etcd's gRPC proxy refuses a certificate with a common name.
    attribute = NameOID.ORGANIZATION_NAME if text == "proxy" else NameOID.COMMON_NAME
    return x509.Name([x509.NameAttribute(attribute, text)])


def _builder(
    name: str, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime.datetime = _NOW
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(_name(name))
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(days=1))
    )


def _save(folder: Path, name: str, cert: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
    (folder / f"{name}.crt").write_bytes(cert.public_bytes(serialization.Encoding.PEM))
    (folder / f"{name}.key").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


def write_certificates(folder: Path, *clients: str) -> Path:
    """Write a CA and the certificates of a member on 127.0.0.1, and of ``clients``, to ``folder``; return it."""
    folder.mkdir(parents=True, exist_ok=True)
    ca_key = ec.generate_private_key(ec.SECP256R1())
    ca = (
        _builder("etcd", _name("etcd"), ca_key)
        .add_extension(x509.BasicConstraints(True, None), critical=True)
        .add_extension(_CA_KEY_USAGE, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    _save(folder, "ca", ca, ca_key)
    clients = clients or ("etcdctl-etcd-client", "root")
    for name in ("server", "peer", *clients):
        key = ec.generate_private_key(ec.SECP256R1())
        cert = (
            _builder(name, ca.subject, key)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), False)
            .add_extension(
                x509.SubjectAlternativeName(
                    [
                        *(x509.IPAddress(ipaddress.ip_address(f"127.0.0.{n}")) for n in (1, 2)),
                        *([x509.DNSName("etcd-peer")] if name == "peer" else []),
                    ]
                ),
                False,
            )
            .add_extension(
                x509.ExtendedKeyUsage(
                    [ExtendedKeyUsageOID.CLIENT_AUTH, *([] if name in clients else [ExtendedKeyUsageOID.SERVER_AUTH])]
                ),
                False,
            )
            .sign(ca_key, hashes.SHA256())
        )
        _save(folder, name, cert, key)
    return folder


def write_expired_client_certificate(folder: Path, name: str) -> datetime.datetime:
    """Write a certificate of the CA in ``folder`` that expired yesterday, and its key; return when it expired."""
    ca_key = serialization.load_pem_private_key((folder / "ca.key").read_bytes(), None)
    assert isinstance(ca_key, ec.EllipticCurvePrivateKey)
    key = ec.generate_private_key(ec.SECP256R1())
    cert = _builder(name, _name("etcd"), key, _NOW - datetime.timedelta(days=2)).sign(ca_key, hashes.SHA256())
    _save(folder, name, cert, key)
    return cert.not_valid_after_utc
