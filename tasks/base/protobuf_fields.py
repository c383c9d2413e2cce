"""Reads protobuf where :mod:`.protobuf` can't: at offsets in a mapped file, and the objects of any Kubernetes."""

import mmap
from collections.abc import Iterator


def iter_protobuf_fields(message: bytes) -> Iterator[tuple[int, int, bytes]]:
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
