"""Reads and writes the fields of protobuf messages without their definitions."""

from __future__ import annotations

import mmap
from collections.abc import Iterator, Mapping


def iter_protobuf_fields(message: bytes, field_number: int) -> Iterator[bytes]:
    """Yield the contents of the fields with a given number; see :func:`iter_all_protobuf_fields`."""
    return (content for number, _, content in iter_all_protobuf_fields(message) if number == field_number)


def iter_all_protobuf_fields(message: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield number, wire type and content of each field of a message (protobuf.dev/programming-guides/encoding).

    Length-delimited fields are returned without their length, varints undecoded; see :func:`read_varint`.

    Raises:
        ValueError: The data is not a protobuf message.
    """
    end = 0
    try:
        while end < len(message):
            tag, start = read_varint(message, end)
            match tag & 7:
                case 0:
                    _, end = read_varint(message, start)
                case 1:
                    end = start + 8
                case 2:
                    length, start = read_varint(message, start)
                    end = start + length
                case 5:
                    end = start + 4
                case _:
                    raise ValueError("no field of today's protobuf")
            if end > len(message):
                raise ValueError("truncated")
            yield tag >> 3, tag & 7, message[start:end]
    except IndexError:
        raise ValueError("truncated") from None


def parse_protobuf_fields(message: bytes) -> dict[int, bytes]:
    """Return the last content of each field of a message, by number.

    Raises:
        ValueError: The data is not a protobuf message.
    """
    return {number: content for number, _, content in iter_all_protobuf_fields(message)}


def get_varint_field(fields: Mapping[int, bytes], number: int) -> int:
    """Return the value of one of :func:`parse_protobuf_fields`; 0 if it is absent.

    Raises:
        ValueError: It is no varint.
    """
    try:
        return read_varint(fields.get(number, b"\0"), 0)[0]
    except IndexError:
        raise ValueError("not a number") from None


def parse_protobuf_varints(message: bytes) -> dict[int, int]:
    """Return the varints at the start of a protobuf message, by field number."""
    varints, offset = dict[int, int](), 0
    while offset < len(message):
        tag, offset = read_varint(message, offset)
        if tag & 7:
            break
        varints[tag >> 3], offset = read_varint(message, offset)
    return varints


def read_varint(data: bytes | mmap.mmap, offset: int) -> tuple[int, int]:
    """Decode a protobuf varint; returns the number and the offset after it.

    Raises:
        IndexError: It is truncated.
        ValueError: It has more than ten bytes, or more than 64 bits.
    """
    number = shift = 0
    while shift < 70:
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        if number >> 64:
            break
        if byte < 0x80:
            return number, offset
        shift += 7
    raise ValueError("a number is too long")


def encode_protobuf_message(fields: Mapping[int, int | bytes]) -> bytes:
    """Encode a message of varints and bytes, which are given by field number."""
    parts = list[bytes]()
    for number, content in fields.items():
        if isinstance(content, int):
            parts += (encode_varint(number << 3), encode_varint(content))
        else:
            parts += (encode_varint(number << 3 | 2), encode_varint(len(content)), content)
    return b"".join(parts)


def encode_varint(number: int) -> bytes:
    """Encode a number as a protobuf varint."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
