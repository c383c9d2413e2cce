"""Encode a snapshot for storage and decode it again: zstd, then age; both are optional."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal

from tasks.errors import SnapshotError
from tasks.snapshots.format.age import ByteWriter, age_decrypt, age_encrypt
from tasks.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.ssh.compression import zstd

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
    """How a snapshot is stored."""

    compression: Literal["none", "zstd"] = "none"
    encryption_keys: EncryptionKeys | None = field(default=None)

    @property
    def encryption(self) -> Encryption:
        """As the manifest calls it."""
        return "age" if self.encryption_keys else "none"

    @property
    def recipients(self) -> tuple[str, ...]:
        """The public keys that it is encrypted for."""
        return self.encryption_keys.recipients if self.encryption_keys else ()

    @property
    def is_passthrough(self) -> bool:
        """Whether the snapshot is stored unchanged."""
        return self.compression == "none" and self.encryption_keys is None


def make_compressor(codec: SnapshotCodec) -> zstd.ZstdCompressor | None:
    """A zstd compressor; None if the snapshot is not compressed."""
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
    pieces: Iterator[bytes], setting: Literal["auto", "zstd", "none"]
) -> tuple[Literal["none", "zstd"], Iterator[bytes]]:
    """Decide whether to compress a snapshot.

    Args:
        pieces: The snapshot. For ``auto``, its first :data:`COMPRESSION_SAMPLE_BYTES` are compressed as a test, piece
            by piece: in one call that would take three times as much memory.

    Returns:
        The compression, and all pieces of the snapshot.
    """
    if setting != "auto":
        return setting, pieces
    engine = zstd.ZstdCompressor(level=ZSTD_LEVEL)
    first: list[bytes] = []
    total = smaller = 0
    while total < COMPRESSION_SAMPLE_BYTES and (piece := next(pieces, None)) is not None:
        first.append(piece)
        total += len(piece)
        smaller += len(engine.compress(piece))
    smaller += len(engine.flush())
    return "zstd" if smaller <= total * MAX_COMPRESSED_RATIO else "none", _chained(first, pieces)


def decode_snapshot_stream(
    pieces: Iterable[bytes],
    compression: Compression,
    encryption: Encryption,
    keys: DecryptionKeys | None,
    write: ByteWriter,
) -> None:
    """Decrypt and decompress a snapshot; ``write`` gets it in pieces of at most about 1 MiB.

    Raises:
        DecryptionError: The key is wrong, or bytes were changed, removed or added.
        SnapshotError: The data can't be decompressed: it is damaged.
    """
    unpacker = _Unpacker(write) if compression == "zstd" else None
    feed = unpacker.feed if unpacker else write
    if encryption == "age":
        age_decrypt(pieces, keys, feed)
    else:
        for piece in pieces:
            feed(piece)
    if unpacker:
        unpacker.finish()


def decrypt_and_decompress(
    data: bytes, compression: Compression, encryption: Encryption, keys: DecryptionKeys | None
) -> bytes:
    """The same for data that fits into memory."""
    plain = list[bytes]()
    decode_snapshot_stream([data], compression, encryption, keys, plain.append)
    return b"".join(plain)


def _chained(first: list[bytes], rest: Iterator[bytes]) -> Iterator[bytes]:
    while first:
        yield first.pop(0)
    yield from rest


class _Unpacker:
    """Decompresses one zstd frame; zstd verifies its checksum."""

    def __init__(self, write: ByteWriter) -> None:
        self._engine = zstd.ZstdDecompressor(options={zstd.DecompressionParameter.window_log_max: ZSTD_WINDOW_LOG_MAX})
        self._write = write

    def feed(self, piece: bytes) -> None:
        engine, rest = self._engine, piece
        while not engine.eof and (rest or not engine.needs_input):
            try:
                plain = engine.decompress(rest, DECOMPRESS_CHUNK_BYTES)
            except zstd.ZstdError as error:
                raise _damaged(f"zstd: {error}") from None
            if plain:
                self._write(plain)
            rest = engine.unused_data
        if rest:
            raise _damaged("there are additional bytes after its end")

    def finish(self) -> None:
        if not self._engine.eof:
            raise _damaged("it is truncated")


def _damaged(why: str) -> SnapshotError:
    return SnapshotError(
        f"the snapshot is damaged and can't be decompressed: {why}",
        state="none of it is used",
        remedy="use another snapshot, or the same one from another store",
    )
