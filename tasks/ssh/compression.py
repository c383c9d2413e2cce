"""Compresses files on their way to a host, where that is faster.

Each range of a file is compressed separately, so that a transfer can be resumed at any offset; the host verifies the
SHA-256 of the decompressed data. Measured with Kubernetes objects: zstd level 1 compresses to 5% at 1.3 GB/s per CPU
and decompresses three times as fast; gzip compresses to 6% at 300 MB/s and decompresses at 270 MB/s. SSH needs more CPU
time than gzip on both sides, and a network of 1 Gbit/s transfers 110 MB/s.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Collection, Iterator
from io import BufferedReader, BytesIO
from typing import Literal, Protocol

from tasks.ssh.scripts import BinaryReadable

if sys.version_info >= (3, 14):
    from compression import zstd as zstd
else:
    from backports import zstd as zstd

TransferCodec = Literal["zstd", "gzip"]

#: Programs that are searched for on hosts, the best first; gzip exists wherever releases can be unpacked.
TRANSFER_CODECS: tuple[TransferCodec, ...] = ("zstd", "gzip")
#: Command that decompresses standard input on a host.
DECOMPRESS_COMMANDS = {"zstd": "zstd -dcq", "gzip": "gzip -dc"}
#: Data is compressed only if the result is at most this fraction of its size.
_WORTH = {"zstd": 0.9, "gzip": 0.5}
_SAMPLES, _SAMPLE = 8, 1 << 20  # number of samples, from all over the file, and bytes of each
_PIECE = 1 << 20  # bytes


class _Engine(Protocol):
    def compress(self, data: bytes, /) -> bytes: ...

    def flush(self) -> bytes: ...


def choose_transfer_codec(file: BufferedReader, size: int, there: Collection[str]) -> TransferCodec | None:
    """How to compress a file for its transfer; None if that would only take longer.

    Args:
        file: Is read in several places; its position changes.
        there: Programs of :data:`TRANSFER_CODECS` that the host has.
    """
    packer = next((name for name in TRANSFER_CODECS if name in there), None)
    if packer is None or size == 0:
        return None
    taken = left = 0
    for number in range(_SAMPLES):
        file.seek(size * number // _SAMPLES)
        sample = file.read(_SAMPLE)
        taken, left = taken + len(sample), left + sum(map(len, compress_for_transfer(BytesIO(sample), packer)))
    return packer if left <= taken * _WORTH[packer] else None


def compress_for_transfer(source: BinaryReadable, packer: TransferCodec) -> Iterator[bytes]:
    """The compressed content of ``source``."""
    engine = _engine(packer)
    while piece := source.read(_PIECE):
        if out := engine.compress(piece):
            yield out
    yield engine.flush()


def _engine(packer: TransferCodec) -> _Engine:
    if packer == "zstd":
        return zstd.ZstdCompressor(level=1)
    return zlib.compressobj(1, wbits=31)
