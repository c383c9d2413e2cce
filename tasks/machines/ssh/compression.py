"""Compresses files on their way to or from a host, where that is faster.

Each part of a file is compressed separately, so that a transfer can be resumed at any offset; the receiver checks the
SHA-256 of the decompressed data. Measured with Kubernetes objects: zstd level 1 compresses to 5% at 1.3 GB/s per CPU
and decompresses three times as fast; gzip compresses to 6% at 300 MB/s and decompresses at 270 MB/s. SSH needs more CPU
time than gzip on both sides, and a network of 1 Gbit/s transfers 110 MB/s.
"""

import gzip
import os
import threading
import zlib
from collections.abc import Collection, Iterator
from compression import zstd
from dataclasses import dataclass, field
from functools import lru_cache
from io import BufferedReader, BytesIO
from typing import Literal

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
CHUNK_BYTES = 1 << 20
#: The host that is ahead waits for the compression, so the others stay within this many chunks unless they are slower.
_SHARED_CHUNKS = 32

_chunks_lock = threading.Lock()


def choose_transfer_codec(file: BufferedReader, size: int, available_codecs: Collection[str]) -> TransferCodec | None:
    """Choose how to compress a file for its transfer; None if compression would only take longer.

    Args:
        size: Its size in bytes.
        available_codecs: Programs of :data:`TRANSFER_CODECS` that the host has.
    """
    codec = next((name for name in TRANSFER_CODECS if name in available_codecs), None)
    if codec is None or size == 0:
        return None
    raw_bytes = compressed_bytes = 0
    for number in range(_SAMPLE_COUNT):
        sample = os.pread(file.fileno(), _SAMPLE_BYTES, size * number // _SAMPLE_COUNT)
        raw_bytes += len(sample)
        compressed_bytes += len(_compress(sample, codec))
    return codec if compressed_bytes <= raw_bytes * _MAX_COMPRESSION_RATIO[codec] else None


def split_into_chunks(offsets: range) -> Iterator[range]:
    """Split a range of a file at fixed offsets, so that uploads which have resumed elsewhere get the same chunks."""
    for start in range(offsets.start - offsets.start % CHUNK_BYTES, offsets.stop, CHUNK_BYTES):
        yield range(max(start, offsets.start), min(start + CHUNK_BYTES, offsets.stop))


def read_file_chunk(file: BufferedReader, file_id: str, chunk: range, codec: TransferCodec | None) -> bytes:
    """Return a part of a file, compressed on its own. Hosts that get the file at the same time share that work.

    Args:
        file_id: Identifies the content, as its SHA-256 does.
    """
    if codec is None:
        return os.pread(file.fileno(), len(chunk), chunk.start)
    with _chunks_lock:
        shared_chunk = _get_shared_chunk(file_id, chunk, codec)
    with shared_chunk.lock:
        if shared_chunk.compressed is None:
            shared_chunk.compressed = _compress(os.pread(file.fileno(), len(chunk), chunk.start), codec)
        return shared_chunk.compressed


@dataclass
class _SharedChunk:
    lock: threading.Lock = field(default_factory=threading.Lock)
    compressed: bytes | None = None


@lru_cache(maxsize=_SHARED_CHUNKS)
def _get_shared_chunk(_file_id: str, _chunk: range, _codec: TransferCodec) -> _SharedChunk:
    return _SharedChunk()


def decompress_received(compressed: bytes, codec: TransferCodec, limit: int) -> Iterator[bytes]:
    """Yield the content in chunks, and then compare the codec's own checksum.

    Raises:
        ValueError: The data is invalid or cut off, or has more than ``limit`` bytes.
    """
    source = BytesIO(compressed)
    try:
        with zstd.ZstdFile(source) if codec == "zstd" else gzip.GzipFile(fileobj=source) as file:
            while chunk := file.read1(CHUNK_BYTES):
                if (limit := limit - len(chunk)) < 0:
                    raise ValueError("the host has sent more than was requested")
                yield chunk
    except (EOFError, zstd.ZstdError, zlib.error, gzip.BadGzipFile) as error:
        raise ValueError(f"the compressed data is damaged: {error}") from error


def _compress(data: bytes, codec: TransferCodec) -> bytes:
    return zstd.compress(data, level=1) if codec == "zstd" else gzip.compress(data, compresslevel=1)
