"""Encode a snapshot for storage and decode it again: zstd, then age; both are optional."""

from collections.abc import Iterable, Iterator
from compression import zstd
from dataclasses import dataclass, field
from typing import Literal

from tasks.data.snapshots.format.age import ByteWriter, age_decrypt, age_encrypt
from tasks.data.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.errors import SnapshotError

Compression = Literal["none", "zstd"]
Encryption = Literal["none", "age"]

MIB = 1024 * 1024
DECOMPRESS_CHUNK_BYTES = MIB
#: Measured on an etcd with Kubernetes-like JSON: level 1 compresses to 7.3% at 817 MB per second of CPU, level 3 to
#: 8.1% at 402 (zstd's threads save no CPU time). Random data passes level 1 at 1755 MB/s.
ZSTD_LEVEL = 1
#: The first pages contain bbolt's own records and some free pages; in all measurements the ratio of the first 8 MiB was
#: within 0.5% of that of the whole snapshot.
COMPRESSION_SAMPLE_BYTES = 8 * MIB
#: Compress if at most this share of the size is left. A byte that is not stored saves its encryption, hash and upload,
#: at least 5 ns; zstd takes 0.6 ns for each byte that it can't compress: they break even at a saving of 11%.
MAX_COMPRESSED_RATIO = 0.9
#: 8 MiB, the window size that every zstd decoder should support (RFC 8878, 3.1.1.1.2).
ZSTD_WINDOW_LOG_MAX = 23


@dataclass(frozen=True)
class SnapshotCodec:
    """The compression and encryption with which a snapshot is stored."""

    compression: Literal["none", "zstd"] = "none"
    encryption_keys: EncryptionKeys | None = field(default=None)

    @property
    def encryption(self) -> Encryption:
        """The name of the encryption, as in the manifest."""
        return "age" if self.encryption_keys else "none"

    @property
    def recipients(self) -> tuple[str, ...]:
        """The public keys that the snapshot is encrypted for; empty without encryption."""
        return self.encryption_keys.recipients if self.encryption_keys else ()

    @property
    def is_passthrough(self) -> bool:
        """Whether the snapshot is stored unchanged."""
        return self.compression == "none" and self.encryption_keys is None


def make_compressor(codec: SnapshotCodec) -> zstd.ZstdCompressor | None:
    """Create a zstd compressor; None if the codec does not compress."""
    options: dict[int, int] = {
        zstd.CompressionParameter.compression_level: ZSTD_LEVEL,
        zstd.CompressionParameter.checksum_flag: 1,
    }
    return zstd.ZstdCompressor(options=options) if codec.compression == "zstd" else None


def compress_and_encrypt(data: bytes, codec: SnapshotCodec) -> bytes:
    """Compress and encrypt data that fits into memory."""
    if compressor := make_compressor(codec):
        data = compressor.compress(data) + compressor.flush()
    if codec.encryption_keys is None:
        return data
    encrypted = list[bytes]()
    age_encrypt([data], codec.encryption_keys, encrypted.append)
    return b"".join(encrypted)


def choose_compression(
    chunks: Iterator[bytes], setting: Literal["auto", "zstd", "none"]
) -> tuple[Literal["none", "zstd"], Iterator[bytes]]:
    """Decide whether to compress a snapshot.

    Args:
        chunks: The snapshot. For ``auto``, its first :data:`COMPRESSION_SAMPLE_BYTES` are compressed as a test, chunk
            by chunk: in one call that would take three times as much memory.

    Returns:
        The compression, and all chunks of the snapshot.
    """
    if setting != "auto":
        return setting, chunks
    compressor = zstd.ZstdCompressor(level=ZSTD_LEVEL)
    sample: list[bytes] = []
    sample_bytes = compressed_bytes = 0
    while sample_bytes < COMPRESSION_SAMPLE_BYTES and (chunk := next(chunks, None)) is not None:
        sample.append(chunk)
        sample_bytes += len(chunk)
        compressed_bytes += len(compressor.compress(chunk))
    compressed_bytes += len(compressor.flush())
    return "zstd" if compressed_bytes <= sample_bytes * MAX_COMPRESSED_RATIO else "none", _chain_and_release(
        sample, chunks
    )


def decode_snapshot_stream(
    chunks: Iterable[bytes],
    compression: Compression,
    encryption: Encryption,
    keys: DecryptionKeys | None,
    write: ByteWriter,
) -> None:
    """Decrypt and decompress a snapshot, and pass it to ``write`` in chunks of at most about 1 MiB.

    Raises:
        DecryptionError: The key is wrong, or bytes were changed, removed or added.
        SnapshotError: The data can't be decompressed: it is damaged.
    """
    decompressor = _StreamDecompressor(write) if compression == "zstd" else None
    feed = decompressor.feed if decompressor else write
    if encryption == "age":
        age_decrypt(chunks, keys, feed)
    else:
        for chunk in chunks:
            feed(chunk)
    if decompressor:
        decompressor.finish()


def decrypt_and_decompress(
    data: bytes, compression: Compression, encryption: Encryption, keys: DecryptionKeys | None
) -> bytes:
    """Decrypt and decompress data that fits into memory. Raises the errors of :func:`decode_snapshot_stream`."""
    plain = list[bytes]()
    decode_snapshot_stream([data], compression, encryption, keys, plain.append)
    return b"".join(plain)


def _chain_and_release(sample: list[bytes], rest: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the sample, then the rest. Each chunk of the sample is dropped once it is yielded, to free its memory."""
    while sample:
        yield sample.pop(0)
    yield from rest


class _StreamDecompressor:
    """Decompresses one zstd frame; zstd verifies its checksum."""

    def __init__(self, write: ByteWriter) -> None:
        self._decompressor = zstd.ZstdDecompressor(
            options={zstd.DecompressionParameter.window_log_max: ZSTD_WINDOW_LOG_MAX}
        )
        self._write = write

    def feed(self, chunk: bytes) -> None:
        decompressor, pending = self._decompressor, chunk
        while not decompressor.eof and (pending or not decompressor.needs_input):
            try:
                plain = decompressor.decompress(pending, DECOMPRESS_CHUNK_BYTES)
            except zstd.ZstdError as error:
                raise _decompression_error(f"zstd: {error}") from None
            if plain:
                self._write(plain)
            pending = decompressor.unused_data
        if pending:
            raise _decompression_error("there are additional bytes after its end")

    def finish(self) -> None:
        if not self._decompressor.eof:
            raise _decompression_error("it is truncated")


def _decompression_error(reason: str) -> SnapshotError:
    return SnapshotError(
        f"the snapshot is damaged and can't be decompressed: {reason}",
        state="none of it is used",
        remedy="use another snapshot, or the same one from another store",
    )
