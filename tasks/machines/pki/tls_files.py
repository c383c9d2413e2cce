"""Checks a client's files for TLS before they are used.

gRPC reports a file that it can't use as a failed connection, and aborts the process on an empty one. OpenSSL asks the
terminal for a passphrase.
"""

import codecs
import re
import shlex
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from tasks.base.config.secrets import read_regular_file
from tasks.errors import PkiError
from tasks.machines.pki.certificates import parse_pem_certificates

#: A system's bundle of CAs has about 200 KiB.
_MAX_FILE_BYTES = 4 << 20
#: The first block of its kind. Other programs require the lines around it to be lines of their own.
_CERTIFICATE_BLOCK = re.compile(rb"^-----BEGIN (X509 )?CERTIFICATE-----\s*?\n[^-]*^-----END ", re.MULTILINE)
_KEY_START = re.compile(rb"^-----BEGIN [A-Z ]*PRIVATE KEY-----\s*?\n", re.MULTILINE)


class _PemKind(NamedTuple):
    noun: str
    pattern: re.Pattern[bytes]
    openssl_command: str  # converts it from DER


_CERTIFICATE, _KEY = _PemKind("certificate", _CERTIFICATE_BLOCK, "x509"), _PemKind("private key", _KEY_START, "pkey")


def check_tls_files(
    ca: Path | None, cert: Path | None = None, key: Path | None = None, host: str | None = None
) -> None:
    """Check that the files are PEM, and that the key has no passphrase and belongs to the certificate.

    Args:
        host: The member for which they are needed, for the error.

    Raises:
        PkiError: One of them can't be used; the error names the file and the cause.
    """
    if ca is not None:
        _read_public_key(ca, host)
    if cert is None or key is None:
        return
    public_key, quoted_key = _read_public_key(cert, host), shlex.quote(str(key))
    content = _read_pem_file(key, _KEY, host)
    try:  # the validation takes up to a second, and protects only those who use the key with this library
        private_key = load_pem_private_key(content, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        remedy = f"use a copy without one: (umask 077; openssl pkey -in {quoted_key} -out {quoted_key}.plain)"
        raise PkiError(f"the key {key} has a passphrase", host=host, remedy=remedy) from None
    except ValueError, UnsupportedAlgorithm:
        message = f"the key {key} is damaged, or no key for TLS"
        raise PkiError(message, host=host, remedy="copy the certificate's key there again") from None
    if private_key.public_key() != public_key:
        raise PkiError(
            f"the key {key} does not belong to the first certificate in {cert}",
            host=host,
            remedy="copy both files there again; in a chain, the client's own certificate comes first",
        )


def _read_public_key(path: Path, host: str | None) -> object:
    """The public key of the first certificate in a file."""
    block = _CERTIFICATE_BLOCK.search(_read_pem_file(path, _CERTIFICATE, host))
    try:
        return parse_pem_certificates(block[0] if block else b"")[0].public_key()
    except ValueError, UnsupportedAlgorithm:
        raise PkiError(f"the certificate {path} is damaged", host=host, remedy="copy the file there again") from None


def _read_pem_file(path: Path, kind: _PemKind, host: str | None) -> bytes:
    try:
        content = read_regular_file(path, _MAX_FILE_BYTES)[0]
    except OSError as error:
        remedy = "copy the file there, or run this as a user that can read it"
        raise PkiError(f"{path} can't be read: {error.strerror}", host=host, remedy=remedy) from error
    quoted = shlex.quote(str(path))
    if content.startswith(codecs.BOM_UTF8 + b"-----"):
        remedy = f"save it as UTF-8 without BOM: sed -i '1s/^[^-]*//' {quoted}"
        raise PkiError(f"{path} starts with a byte order mark, which PEM does not allow", host=host, remedy=remedy)
    if not kind.pattern.search(content):
        remedy = (
            f"copy the {kind.noun} there again, as plain text with its line breaks and no indentation; convert DER "
            f"with `openssl {kind.openssl_command} -inform DER -in {quoted}`, and PKCS #12 with `openssl pkcs12`"
        )
        raise PkiError(f"{path} has no {kind.noun} in PEM format", host=host, remedy=remedy)
    return content
