"""The files with an application's client certificate, and which existing ones a renewal may replace."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from tasks.base.local.invoking_user import as_invoking_user
from tasks.base.local.output_files import (
    OutputFile,
    check_output_files,
    make_output_directory,
    read_replaceable_file,
    write_output_files,
)
from tasks.base.messages import Message, Options
from tasks.machines.pki.authority import CertificateAuthority, IssuedCertificate
from tasks.machines.pki.certificates import build_x509_subject, is_issued_by, parse_pem_certificates


@as_invoking_user()
def write_application_files(
    directory: Path,
    name: str,
    issued: IssuedCertificate,
    authority: CertificateAuthority,
    cluster_cas: Sequence[x509.Certificate],
) -> tuple[Path, Path, Path]:
    """Write ``ca.crt``, ``NAME.crt`` and ``NAME.key``, and return their paths in this order.

    Only this cluster's CA, a certificate that it has issued to this application, and the key of that are replaced.

    Args:
        cluster_cas: See :func:`tasks.machines.pki.rotation_files.list_cluster_cas`.

    Raises:
        InputError: Another file has one of these names, or they can't be written.
    """
    ca, cert, key = (directory / file for file in ("ca.crt", f"{name}.crt", f"{name}.key"))
    # Written first, so that the key is recognized after a kill between the new key and its certificate.
    staged = directory / f".{name}.crt.new"
    is_own_certificate = partial(_is_application_certificate, name, cluster_cas)
    previous = [pem for path in (cert, staged) if (pem := read_replaceable_file(path)) and is_own_certificate(pem)]
    files = [
        OutputFile(staged, issued.cert_pem, 0o644, is_own_certificate),
        OutputFile(key, issued.key_pem, 0o600, partial(_is_key_of_any, previous)),
        OutputFile(cert, issued.cert_pem, 0o644, is_own_certificate),
        OutputFile(ca, authority.cert_pem, 0o644, partial(_is_cluster_ca_bundle, cluster_cas)),
    ]
    remedy = Message(
        "write the files to a new directory: add ", Options("--dir", str(_find_unused_path(directory / name)))
    )
    check_output_files(files, remedy)
    make_output_directory(directory, 0o700)
    write_output_files(files, remedy)
    staged.unlink(missing_ok=True)
    return ca, cert, key


@as_invoking_user()
def read_application_certificate(directory: Path, name: str) -> x509.Certificate | None:
    """Return the certificate that :func:`write_application_files` would replace; None if there is none."""
    return next(iter(_parse_only_certificates(read_replaceable_file(directory / f"{name}.crt") or b"")), None)


def _find_unused_path(stem: Path) -> Path:
    path, number = Path(f"{stem}-keys"), 1
    while path.exists():
        number += 1
        path = Path(f"{stem}-keys-{number}")
    return path


def _parse_only_certificates(pem: bytes) -> tuple[x509.Certificate, ...]:
    """The certificates of a file; none if it has anything else, such as a key."""
    try:
        certificates = parse_pem_certificates(pem)
    except ValueError:
        return ()
    return certificates if len(certificates) == pem.count(b"-----BEGIN") else ()


def _is_application_certificate(name: str, cluster_cas: Sequence[x509.Certificate], pem: bytes) -> bool:
    certificates = _parse_only_certificates(pem)
    subjects = (build_x509_subject(name, name), build_x509_subject("", name))
    return len(certificates) == 1 and certificates[0].subject in subjects and is_issued_by(certificates[0], cluster_cas)


def _is_key_of_any(certificate_pems: Sequence[bytes], pem: bytes) -> bool:
    try:
        public_key = load_pem_private_key(pem, None).public_key()
    except ValueError, TypeError, UnsupportedAlgorithm:
        return False
    certificates = (parse_pem_certificates(certificate_pem)[0] for certificate_pem in certificate_pems)
    return pem.count(b"-----BEGIN") == 1 and any(public_key == certificate.public_key() for certificate in certificates)


def _is_cluster_ca_bundle(cluster_cas: Sequence[x509.Certificate], pem: bytes) -> bool:
    """Whether a file has only CAs of this cluster. One from an earlier rotation is known only by its subject."""
    certificates, subjects = _parse_only_certificates(pem), {ca.subject for ca in cluster_cas}
    return any(ca in cluster_cas for ca in certificates) and all(ca.subject in subjects for ca in certificates)
