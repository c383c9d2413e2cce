"""The operator's certificate authority, kept in the state directory. Members never need it.

An existing CA is imported by placing its ``ca.crt`` and ``ca.key`` (mode 0600) in the state directory. With ``ca.crt``
alone, certificates can be checked but not issued.

Creation writes the certificate as ``ca.crt.new``, then the key, and then renames the certificate. If a run is killed in
between, the staged certificate shows that the key is ours, and the next run completes the creation. A key without any
certificate was imported and is not changed.
"""

import codecs
import shlex
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import cast

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPublicKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import PkiSettings
from tasks.base.config.secrets import resolve_secret
from tasks.base.local import state_dir
from tasks.base.local.durable import rename_durably
from tasks.base.local.state_dir import unusable_pki_file_error
from tasks.base.messages import Command, Message, Wording
from tasks.errors import PkiError
from tasks.machines.pki.certificates import (
    CERT_BACKDATE,
    EXTENDED_KEY_USAGES,
    KEY_GENERATORS,
    CertificateSpec,
    PrivateKey,
    build_key_usage,
    build_san_entry,
    build_x509_subject,
    ca_certificate_error,
    certificate_fingerprint,
    certificate_to_pem,
    create_ca_certificate,
    format_utc_minute,
    is_rsa_key,
    new_certificate_builder,
    parse_pem_certificates,
    private_key_to_pem,
    sign_certificate,
)


@dataclass(frozen=True)
class IssuedCertificate:
    """A new certificate and its private key (PKCS #8, PEM, not encrypted: etcd can't ask for a passphrase)."""

    cert_pem: bytes
    key_pem: bytes = field(repr=False)


@dataclass(frozen=True)
class CertificateAuthority:
    """A CA: its certificates, and its private key if that is loaded."""

    cert: x509.Certificate  # the signing certificate
    cert_pem: bytes  # content of ca.crt; a bundle while the CA is being replaced
    # Private key; None if it is kept elsewhere or was not loaded. Without it, nothing can be issued.
    key: PrivateKey | None = field(default=None, repr=False)
    trusted: tuple[x509.Certificate, ...] = ()  # all certificates of ca.crt
    has_key_file: bool = False  # whether ca.key is in the state directory, loaded or not

    @property
    def can_issue(self) -> bool:
        """Whether the key is available, even if :func:`load_ca` has not loaded it yet."""
        return self.has_key_file or self.key is not None

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the certificate in hexadecimal."""
        return certificate_fingerprint(self.cert)

    def key_pem(self) -> bytes:
        """The private key without encryption, for ``pki.ca_key: hosts``. Never log it.

        Raises:
            PkiError: The key is not available.
        """
        return private_key_to_pem(self._require_key(), None)

    def issue(self, leaf: CertificateSpec, now: datetime) -> IssuedCertificate:
        """Sign a new certificate with a new key.

        It is valid from five minutes ago (clock skew), but never outside the CA's own validity period. The serial
        number has 159 random bits (RFC 5280, 4.1.2.2).

        Raises:
            PkiError: The CA's key is not available, or see :meth:`check_validity_period`.
        """
        signer = self._require_key()
        now = now.replace(microsecond=0)
        self.check_validity_period(now)
        not_before = max(now - CERT_BACKDATE, self.cert.not_valid_before_utc)
        not_after = min(now + timedelta(days=leaf.days), self.cert.not_valid_after_utc)
        key = KEY_GENERATORS[leaf.key_type]()
        unsigned = (
            new_certificate_builder(
                build_x509_subject(leaf.common_name, leaf.organization), self.cert.subject, key, not_before, not_after
            )
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(build_key_usage(key_encipherment=is_rsa_key(key)), critical=True)
            .add_extension(x509.ExtendedKeyUsage([EXTENDED_KEY_USAGES[usage] for usage in leaf.usages]), critical=False)
            .add_extension(self._key_identifier(), critical=False)
        )
        if leaf.sans:
            names = x509.SubjectAlternativeName([build_san_entry(name) for name in leaf.sans])
            unsigned = unsigned.add_extension(names, critical=False)
        return IssuedCertificate(certificate_to_pem(sign_certificate(unsigned, signer)), private_key_to_pem(key, None))

    def check_validity_period(self, now: datetime) -> None:
        """Raise an error if no certificates can be issued now. An expired CA can still be replaced.

        Raises:
            PkiError: The CA has expired, or is not valid yet.
        """
        not_before, not_after = self.cert.not_valid_before_utc, self.cert.not_valid_after_utc
        if not_after <= now:
            raise unusable_pki_file_error(
                f"the CA expired on {format_utc_minute(not_after)}, so no certificate can be issued",
                Message("replace the CA first: ", _build_rotate_ca_command()),
            )
        if not_before > now:
            raise unusable_pki_file_error(
                f"the CA is not valid before {format_utc_minute(not_before)}, but the clock of this machine shows "
                f"{format_utc_minute(now)}",
                "correct that clock (`timedatectl set-ntp true`), then run again",
            )

    def _require_key(self) -> PrivateKey:
        if self.key is None:
            raise unusable_pki_file_error(
                "the private key of the CA is not in the state directory: certificates can be checked, not issued",
                "put ca.key (mode 0600) next to ca.crt in pki.state_dir for this run",
            )
        return self.key

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        try:
            identifier = self.cert.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(
                cast(CertificateIssuerPublicKeyTypes, self.cert.public_key())
            )
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)


def load_ca(settings: PkiSettings, *, with_key: bool = True) -> CertificateAuthority | None:
    """The CA in the state directory, or None if there is none yet.

    Args:
        with_key: False does not load the key, so that its passphrase is not needed.

    Raises:
        PkiError: Permissions are too open, the passphrase is wrong, key and certificate do not match, the certificate
            is not a CA certificate, or there is a key without a certificate.
        InputError: The passphrase can't be read from the source in the cluster file.
    """
    directory = settings.state_dir
    if not directory.exists():
        return None
    state_dir.check_state_dir_private(directory)
    cert_path, key_path = directory / "ca.crt", directory / "ca.key"
    cert_pem = state_dir.read_local_file(cert_path, private=False)
    key_pem = state_dir.read_local_file(key_path, private=True)
    if cert_pem is None:
        if key_pem is None or (directory / "ca.crt.new").exists():
            return None
        raise unusable_pki_file_error(
            f"{key_path} has no certificate next to it",
            f"put the CA's certificate at {cert_path}, or move the key away to create a new CA",
        )
    authority = parse_ca(cert_pem, str(cert_path))
    if key_pem is None or not with_key:
        return replace(authority, has_key_file=key_pem is not None)
    key = _load_private_key(key_pem, key_path, settings)
    # While the CA is being replaced, the key may belong to the second certificate (tasks.machines.pki.rotation_files).
    signer = next((cert for cert in authority.trusted if cert.public_key() == key.public_key()), authority.cert)
    authority = replace(authority, cert=signer)
    remedy = Message("put the key of ca.crt there; if it is lost, replace the CA: ", _build_rotate_ca_command())
    _check_key_matches(authority, key, key_path, cert_path, remedy)
    return replace(authority, key=key, has_key_file=True)


def check_ca_can_sign(settings: PkiSettings, name: str, now: datetime) -> None:
    """Check that ``NAME.crt`` and ``NAME.key`` in the state directory are a CA that can issue certificates now.

    Raises:
        PkiError: One is missing or unusable, they don't belong together, or the CA is not valid at this time.
    """
    cert_path, key_path = settings.state_dir / f"{name}.crt", settings.state_dir / f"{name}.key"
    authority = parse_ca(state_dir.read_local_file(cert_path, private=False) or b"", str(cert_path))
    remedy = f"put the key of {cert_path.name} there, with mode 0600"
    key_pem = state_dir.read_local_file(key_path, private=True)
    if key_pem is None:
        raise unusable_pki_file_error(f"{key_path} is missing", remedy)
    _check_key_matches(authority, _load_private_key(key_pem, key_path, settings), key_path, cert_path, remedy)
    not_before, not_after = authority.cert.not_valid_before_utc, authority.cert.not_valid_after_utc
    if not not_before <= now < not_after:
        raise unusable_pki_file_error(
            f"{cert_path} is valid only from {format_utc_minute(not_before)} to {format_utc_minute(not_after)}",
            "put a CA there that is valid now",
        )


def parse_ca(cert_pem: bytes, source: str) -> CertificateAuthority:
    """Parse a CA file without its key. The first certificate of a bundle is the signing one.

    Args:
        source: Where the file is from, for the error.

    Raises:
        PkiError: The file can't be read, or its certificate can't serve as a CA.
    """
    if cert_pem.startswith(codecs.BOM_UTF8 + b"-----"):  # etcd gets this file, and would skip that certificate
        message = f"{source} starts with a byte order mark, which PEM does not allow"
        raise unusable_pki_file_error(message, "save it as UTF-8 without BOM")
    try:
        trusted = parse_pem_certificates(cert_pem)
        problem = ca_certificate_error(trusted[0])
    except ValueError as error:
        problem = str(error)
    if problem:
        raise unusable_pki_file_error(f"{source} can't serve as the CA: {problem}", "put a valid CA certificate there")
    return CertificateAuthority(trusted[0], cert_pem, None, trusted)


def create_ca(settings: PkiSettings, cluster_name: str, now: datetime) -> CertificateAuthority:
    """Create the CA, or complete an interrupted creation. Processes that run in parallel get the same CA.

    Raises:
        PkiError: The state directory is not private or not writable, or its files can't be used.
        InputError: The passphrase can't be read from the source in the cluster file.
    """
    directory = settings.state_dir
    state_dir.ensure_state_dir(directory)
    staged, key_path = directory / "ca.crt.new", directory / "ca.key"
    with state_dir.lock_directory(directory):
        if load_ca(settings, with_key=False) is None:
            if not key_path.exists():
                key = KEY_GENERATORS[settings.key_type]()
                state_dir.write_file_atomically(
                    staged, certificate_to_pem(create_ca_certificate(key, cluster_name, settings.ca_days, now)), 0o644
                )
                state_dir.write_file_atomically(key_path, private_key_to_pem(key, read_ca_passphrase(settings)), 0o600)
            else:
                # A run was interrupted between the writes: nothing was signed yet, but check that key and certificate
                # match.
                staged_ca = parse_ca(staged.read_bytes(), str(staged))
                key = _load_private_key(key_path.read_bytes(), key_path, settings)
                _check_key_matches(staged_ca, key, key_path, staged, "move both away, and run again to create a new CA")
            rename_durably(staged, directory / "ca.crt")
        authority = load_ca(settings)
    if authority is None:
        raise PkiError(
            f"the CA in {directory} disappeared while it was created",
            remedy="find out who else writes there, then run again",
        )
    return authority


def import_ca_certificate(settings: PkiSettings, cert_pem: bytes) -> CertificateAuthority:
    """Store the CA certificate from the hosts in the state directory. The key is not changed.

    Raises:
        PkiError: It can't serve as a CA, or the state directory contains another CA or a key without a certificate.
    """
    parse_ca(cert_pem, "the hosts' ca.crt")
    directory = settings.state_dir
    state_dir.ensure_state_dir(directory)
    with state_dir.lock_directory(directory):
        stored_ca = load_ca(settings)
        if stored_ca is None:
            if (directory / "ca.key").exists():
                raise unusable_pki_file_error(
                    f"{directory / 'ca.key'} was created for a new CA, but the hosts already have one",
                    "move it away (it has signed nothing) and run again",
                )
            state_dir.write_file_atomically(directory / "ca.crt", cert_pem, 0o644)
            stored_ca = load_ca(settings)
    if stored_ca is None or stored_ca.cert_pem != cert_pem:
        raise unusable_pki_file_error(
            f"{directory} contains a different CA than the hosts",
            "correct pki.state_dir or its content, then run again",
        )
    return stored_ca


def import_ca_key(settings: PkiSettings, key_pem: bytes) -> None:
    """Store the key of the CA whose certificate is in the state directory, unless that has a key already.

    Raises:
        PkiError: The state directory can't be written.
    """
    with state_dir.lock_directory(settings.state_dir):
        key_path = settings.state_dir / "ca.key"
        if not key_path.exists():
            state_dir.write_file_atomically(key_path, key_pem, 0o600)


def _build_rotate_ca_command() -> Command:
    return Command("rotate-ca", "--stage", "trust", "--plan")


def _check_key_matches(
    authority: CertificateAuthority, key: PrivateKey, key_path: Path, cert_path: Path, remedy: Wording
) -> None:
    if key.public_key() != authority.cert.public_key():
        raise unusable_pki_file_error(f"{key_path} is not the key of {cert_path}", remedy)


def read_ca_passphrase(settings: PkiSettings) -> bytes | None:
    """The passphrase of the CA's key, None if it has none."""
    return resolve_secret(settings.passphrase).reveal().encode() if settings.passphrase else None


def _load_private_key(pem: bytes, path: Path, settings: PkiSettings) -> PrivateKey:
    passphrase = read_ca_passphrase(settings)
    try:
        key = load_pem_private_key(pem, passphrase)
    except TypeError as error:
        # cryptography raises a TypeError both for a missing passphrase and for an unnecessary one.
        if passphrase is None:
            what, remedy = "is encrypted and no passphrase is configured", "set pki.passphrase in the cluster file"
        else:
            what = "is not encrypted, although pki.passphrase is set"
            command = f"openssl pkcs8 -topk8 -v2 aes-256-cbc -in {shlex.quote(str(path))} -out NEW"
            remedy = f"encrypt it: {command}, then put NEW in its place"
        raise unusable_pki_file_error(f"{path} {what}", remedy) from error
    except ValueError, UnsupportedAlgorithm:
        if passphrase is not None and b"ENCRYPTED" in pem:
            what, remedy = "can't be decrypted: wrong passphrase", f"check {settings.passphrase}"
        else:
            what, remedy = "is not a readable PEM private key", "put the CA's key there"
        # The library's message might quote the input, so the cause is suppressed.
        raise unusable_pki_file_error(f"{path} {what}", remedy) from None
    if not isinstance(key, PrivateKey):
        raise unusable_pki_file_error(
            f"{path} is neither an EC, an RSA nor an Ed25519 key", "use a key of one of these types"
        )
    return key


def load_ca_without_key(cluster: Cluster) -> CertificateAuthority | None:
    """The operator's CA certificate, or None if there is none yet. Its key is not read: planning needs none."""
    return load_ca(cluster.pki, with_key=False)
