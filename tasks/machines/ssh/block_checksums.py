"""Finds the parts in which a host's copy of a file differs from ours, by the SHA-256 of each block."""

import hashlib
import threading
from collections.abc import Iterable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

#: The host starts processes for each block, and a block is sent as a whole if one byte differs.
_BLOCK_COUNT = 32
_MIN_BLOCK_BYTES = 256 << 10
_READ_BYTES = 1 << 20

_hashing_lock = threading.Lock()


class Block(NamedTuple):
    """A part of a file, in bytes, and its SHA-256 in hex."""

    offset: int
    size: int
    sha256: str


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


def find_differing_blocks(size: int, checksums: Sequence[str], host_checksums: Sequence[str]) -> list[Block]:
    """Return the blocks that the host lacks, or has with other content. Pure."""
    block_bytes, equal_blocks = choose_block_bytes(size), set(enumerate(checksums)) & set(enumerate(host_checksums))
    return [
        Block(number * block_bytes, min(block_bytes, size - number * block_bytes), checksum)
        for number, checksum in enumerate(checksums)
        if (number, checksum) not in equal_blocks
    ]


def join_adjacent_blocks(blocks: Iterable[Block]) -> list[range]:
    """Return the offsets of each run of blocks. Pure."""
    runs = list[range]()
    for block in blocks:
        start = runs.pop().start if runs and runs[-1].stop == block.offset else block.offset
        runs.append(range(start, block.offset + block.size))
    return runs
