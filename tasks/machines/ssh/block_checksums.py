"""Finds the parts in which a host's copy of a file differs from ours, by the checksum of each block."""

import hashlib
import threading
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import groupby
from pathlib import Path

lazy import google_crc32c

from tasks.machines.ssh.compression import CHUNK_BYTES

#: The host starts processes for each block, and a block is sent as a whole if one byte differs.
_BLOCK_COUNT = 32
_MIN_BLOCK_BYTES = 256 << 10
_READ_BYTES = 1 << 20
#: Unchanged chunks between two changed ones are sent, too, if that takes less time than another command.
_MAX_SKIPPED_CHUNKS = 4

_hashing_lock = threading.Lock()


def choose_block_bytes(size: int) -> int:
    """Return the size of the blocks of a file with this many bytes."""
    return max(_MIN_BLOCK_BYTES, -(-size // _BLOCK_COUNT))


def compute_block_checksums(path: Path, sha256: str) -> tuple[str, ...]:
    """Return the SHA-256 of each block of a file, in hex. It is read only once, however many hosts get it.

    Args:
        sha256: That of the whole file; it identifies the content.
    """
    with _hashing_lock:
        return _hash_blocks(path, sha256)


@lru_cache(maxsize=1)
def _hash_blocks(path: Path, _sha256: str) -> tuple[str, ...]:
    size, checksums = path.stat().st_size, list[str]()
    block_bytes = choose_block_bytes(size)
    with path.open("rb") as file:
        for _ in range(0, size, block_bytes):
            digest = hashlib.sha256()
            for offset in range(0, block_bytes, _READ_BYTES):
                digest.update(file.read(min(_READ_BYTES, block_bytes - offset)))
            checksums.append(digest.hexdigest())
    return tuple(checksums)


def find_differing_ranges(size: int, checksums: Sequence[str], host_checksums: Sequence[str]) -> Iterator[range]:
    """Yield the offsets of each run of blocks that the host lacks, or has with other content. Pure."""
    block_bytes, equal_blocks = choose_block_bytes(size), set(enumerate(checksums)) & set(enumerate(host_checksums))
    for is_equal, blocks in groupby(enumerate(checksums), key=equal_blocks.__contains__):
        if not is_equal:
            numbers = [number for number, _ in blocks]
            yield range(numbers[0] * block_bytes, min(size, (numbers[-1] + 1) * block_bytes))


def find_changed_ranges(path: Path, sha256: str, checksums: Sequence[int]) -> list[range]:
    """Return the offsets at which a file has grown or changed since its first chunks had these CRC-32C values.

    Args:
        sha256: That of the whole file; it is read only once, however many hosts get it.
    """
    with _hashing_lock:
        current = _compute_chunk_checksums(path, sha256)
    size, ranges = path.stat().st_size, list[range]()
    for number, checksum in enumerate(current):
        if number >= len(checksums) or checksums[number] != checksum:
            start, end = number * CHUNK_BYTES, min(size, (number + 1) * CHUNK_BYTES)
            if ranges and start - ranges[-1].stop <= _MAX_SKIPPED_CHUNKS * CHUNK_BYTES:
                start = ranges.pop().start
            ranges.append(range(start, end))
    return ranges


@lru_cache(maxsize=1)
def _compute_chunk_checksums(path: Path, _sha256: str) -> tuple[int, ...]:
    with path.open("rb") as file:
        return tuple(map(google_crc32c.value, iter(partial(file.read, CHUNK_BYTES), b"")))
