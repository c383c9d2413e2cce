"""CRC-32C, the checksum of etcd's write-ahead log. Python has only CRC-32, with another polynomial. Pure."""

from __future__ import annotations

_POLYNOMIAL = 0x82F63B78
_ALL_BITS = 0xFFFFFFFF
#: x^209 + x^144 + x^54 + x^39 + x^14 + 1 is a multiple of the polynomial. So a byte can be removed from the start of
#: the data if it is added to the bytes at these distances from it, or at these distances times a power of two.
_FOLD_DISTANCES = (65, 155, 170, 195, 209)
_MIN_FOLDED_BYTES = _FOLD_DISTANCES[0] + _FOLD_DISTANCES[-1]


def _compute_table_entry(byte: int) -> int:
    for _ in range(8):
        byte = (byte >> 1) ^ (_POLYNOMIAL if byte & 1 else 0)
    return byte


_TABLE = [_compute_table_entry(byte) for byte in range(256)]


def update_checksum(checksum: int, data: bytes) -> int:
    """Continue a checksum with more data.

    Args:
        checksum: The checksum of all data before; 0 if there is none.

    Returns:
        The checksum of all data, including this.
    """
    state = checksum ^ _ALL_BITS
    if len(data) >= _MIN_FOLDED_BYTES:
        data, state = _fold(data, state), 0
    for byte in data:
        state = _TABLE[(state ^ byte) & 0xFF] ^ (state >> 8)
    return state ^ _ALL_BITS


def _fold(data: bytes, state: int) -> bytes:
    """Short data with the same checksum. A loop over each byte would take minutes for a log."""
    number, size = int.from_bytes(data, "little") ^ state, len(data)
    while size >= _MIN_FOLDED_BYTES:
        scale = 1 << ((size // _MIN_FOLDED_BYTES).bit_length() - 1)
        removed_bytes = _FOLD_DISTANCES[0] * scale
        start = number & ((1 << 8 * removed_bytes) - 1)
        addition = 0
        for distance in _FOLD_DISTANCES:
            addition ^= start << 8 * (distance * scale - removed_bytes)
        number = (number >> 8 * removed_bytes) ^ addition
        size -= removed_bytes
    return number.to_bytes(size, "little")
