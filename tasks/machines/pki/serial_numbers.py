"""Reads certificates whose serial number is not positive, such as etcdadm's CA, which has 0.

etcd accepts them, but RFC 5280 does not: ``cryptography`` warns about them, and is going to refuse them. So it gets a
copy with a prefix before that number. The prefix is removed wherever the exact bytes count: in files, fingerprints and
signatures.
"""

from collections.abc import Callable
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

_PREFIX = b"\x01etcd-flows:"
_VERSION_TAG = 0xA0  # the tag of the only field before the serial number; version 1 lacks it


def parse_der_certificate(der: bytes) -> x509.Certificate:
    """A certificate, whatever its serial number.

    Raises:
        ValueError: It can't be read.
    """
    return x509.load_der_x509_certificate(_change_serial(der, _add_prefix))


def certificate_to_der(certificate: x509.Certificate) -> bytes:
    """The certificate exactly as it was issued."""
    return _change_serial(certificate.public_bytes(Encoding.DER), lambda serial: serial.removeprefix(_PREFIX))


def certificate_signed_bytes(certificate: x509.Certificate) -> bytes:
    """The part of the certificate that its issuer has signed."""
    return _read_element(_read_element(certificate_to_der(certificate)).content).encode()


def _add_prefix(serial: bytes) -> bytes:
    is_usable = int.from_bytes(serial, signed=True) > 0 and not serial.startswith(_PREFIX)
    return serial if is_usable else _PREFIX + serial


def _change_serial(der: bytes, change: Callable[[bytes], bytes]) -> bytes:
    certificate = _read_element(der)
    signed = _read_element(certificate.content)
    first = _read_element(signed.content)
    version, serial = (first.encode(), _read_element(first.rest)) if first.tag == _VERSION_TAG else (b"", first)
    if change(serial.content) == serial.content:
        return der
    fields = version + serial.with_content(change(serial.content))
    return certificate.with_content(signed.with_content(fields))


class _Element(NamedTuple):
    """A value in DER (X.690, 8.1), and the bytes after it."""

    tag: int
    content: bytes
    rest: bytes

    def encode(self) -> bytes:
        size = len(self.content)
        digits = size.to_bytes((size.bit_length() + 7) // 8)
        length = bytes([size]) if size < 0x80 else bytes([0x80 + len(digits)]) + digits
        return bytes([self.tag]) + length + self.content

    def with_content(self, content: bytes) -> bytes:
        return self._replace(content=content).encode() + self.rest


def _read_element(der: bytes) -> _Element:
    if len(der) < 2:
        raise ValueError("the certificate is incomplete")
    start, size = 2, der[1]
    if size >= 0x80:
        start += size - 0x80
        size = int.from_bytes(der[2:start])
    return _Element(der[0], der[start : start + size], der[start + size :])
