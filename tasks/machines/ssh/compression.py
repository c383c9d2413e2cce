"""Compresses files on their way to or from a host, where that is faster.

Each range of a file is compressed separately, so that a transfer can be resumed at any offset; the receiver checks the
SHA-256 of the decompressed data. Measured with Kubernetes objects: zstd level 1 compresses to 5% at 1.3 GB/s per CPU
and decompresses three times as fast; gzip compresses to 6% at 300 MB/s and decompresses at 270 MB/s. SSH needs more CPU
time than gzip on both sides, and a network of 1 Gbit/s transfers 110 MB/s.
"""

import gzip
import zlib
from collections.abc import Collection, Iterator
from compression import zstd
from contextlib import suppress
from io import BufferedReader, BytesIO
from typing import Literal, Protocol

from tasks.machines.ssh.scripts import BinaryReadable

TransferCodec = Literal["zstd", "gzip"]

#: Programs that are searched for on hosts, the best first; gzip exists wherever releases can be unpacked.
TRANSFER_CODECS: tuple[TransferCodec, ...] = ("zstd", "gzip")
#: Command that decompresses standard input on a host.
DECOMPRESS_COMMANDS = {"zstd": "zstd -dcq", "gzip": "gzip -dc"}
#: Command that compresses standard input on a host; its member needs the processor more.
COMPRESS_COMMANDS = {"zstd": "nice zstd -1 -cq", "gzip": "nice gzip -1 -c"}
#: Data is compressed only if the result is at most this fraction of its size.
_MAX_COMPRESSION_RATIO = {"zstd": 0.9, "gzip": 0.5}
_SAMPLE_COUNT = 8  # spread evenly over the file
_SAMPLE_BYTES = 1 << 20
_CHUNK_BYTES = 1 << 20


class _Compressor(Protocol):
    def compress(self, data: bytes, /) -> bytes: ...

    def flush(self) -> bytes: ...


def choose_transfer_codec(file: BufferedReader, size: int, available_codecs: Collection[str]) -> TransferCodec | None:
    """Choose how to compress a file for its transfer; None if compression would only take longer.

    Args:
        file: Is read in several places; its position changes.
        size: Its size in bytes.
        available_codecs: Programs of :data:`TRANSFER_CODECS` that the host has.
    """
    codec = next((name for name in TRANSFER_CODECS if name in available_codecs), None)
    if codec is None or size == 0:
        return None
    raw_bytes = compressed_bytes = 0
    for number in range(_SAMPLE_COUNT):
        file.seek(size * number // _SAMPLE_COUNT)
        sample = file.read(_SAMPLE_BYTES)
        raw_bytes += len(sample)
        compressed_bytes += sum(len(chunk) for chunk in compress_for_transfer(BytesIO(sample), codec))
    return codec if compressed_bytes <= raw_bytes * _MAX_COMPRESSION_RATIO[codec] else None


def compress_for_transfer(source: BinaryReadable, codec: TransferCodec) -> Iterator[bytes]:
    """Yield the compressed content of ``source`` in chunks."""
    compressor = _create_compressor(codec)
    while chunk := source.read(_CHUNK_BYTES):
        if compressed := compressor.compress(chunk):
            yield compressed
    yield compressor.flush()


def decompress_received(compressed: bytes, codec: TransferCodec, limit: int) -> Iterator[bytes]:
    """Yield the content in chunks, up to ``limit`` bytes; it ends early where the data is cut off or invalid."""
    source = BytesIO(compressed)
    file = zstd.ZstdFile(source) if codec == "zstd" else gzip.GzipFile(fileobj=source)
    with file, suppress(EOFError, zstd.ZstdError, zlib.error, gzip.BadGzipFile):
        while chunk := file.read1(min(limit, _CHUNK_BYTES)):
            limit -= len(chunk)
            yield chunk


def _create_compressor(codec: TransferCodec) -> _Compressor:
    if codec == "zstd":
        return zstd.ZstdCompressor(level=1)
    return zlib.compressobj(1, wbits=31)
