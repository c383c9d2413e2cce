"""Encodes protobuf by field numbers: independently of the product, and also messages that no schema allows."""

from collections.abc import Mapping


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
