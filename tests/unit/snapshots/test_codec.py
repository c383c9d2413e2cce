import itertools
import os
from collections.abc import Iterator
from compression import zstd
from typing import Literal

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tasks.data.snapshots.format import codec
from tasks.data.snapshots.format.codec import (
    COMPRESSION_SAMPLE_BYTES,
    MIB,
    SnapshotCodec,
    choose_compression,
    compress_and_encrypt,
    decode_snapshot_stream,
)
from tasks.errors import DecryptionError, SnapshotError
from tests.support.snapshots.encryption import KEYS, RECIPIENTS
from tests.support.snapshots.streams import CODECS, kubernetes_like_json


def split_into_chunks(data: bytes, size: int) -> Iterator[bytes]:
    return (data[offset : offset + size] for offset in range(0, len(data), size))


def decode(data: bytes, codec: SnapshotCodec, size: int = 65_536) -> bytes:
    return b"".join(decoded_chunks(data, codec, size))


def decoded_chunks(data: bytes, codec: SnapshotCodec, size: int) -> list[bytes]:
    """Return the chunks that are written when a snapshot is decoded."""
    written = list[bytes]()
    decode_snapshot_stream(split_into_chunks(data, size), codec.compression, codec.encryption, KEYS, written.append)
    return written


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize(
    "data", [b"", b"x", kubernetes_like_json(3 * MIB + 11), bytes(70 * MIB)], ids=["none", "one", "json", "0"]
)
def test_encoded_data_is_decoded_in_chunks_of_at_most_one_mib(codec: SnapshotCodec, data: bytes) -> None:
    chunks = decoded_chunks(compress_and_encrypt(data, codec), codec, 50_000)
    assert b"".join(chunks) == data
    assert max(map(len, chunks), default=0) <= MIB


@given(st.binary(max_size=5000), st.integers(1, 500), st.sampled_from(CODECS))
@settings(max_examples=60)
def test_data_is_decoded_from_chunks_of_any_size(data: bytes, size: int, codec: SnapshotCodec) -> None:
    assert decode(compress_and_encrypt(data, codec), codec, size) == data


def test_the_format_is_compatible_with_stock_zstd_in_both_directions() -> None:
    data = kubernetes_like_json(2 * MIB)
    assert zstd.decompress(compress_and_encrypt(data, SnapshotCodec("zstd"))) == data
    for level, checksum, known_size in itertools.product((1, 9), (True, False), (True, False)):
        options: dict[int, int] = {
            zstd.CompressionParameter.compression_level: level,
            zstd.CompressionParameter.checksum_flag: checksum,
            zstd.CompressionParameter.content_size_flag: known_size,
        }
        for content in (data[:400_000], b"", bytes(MIB), os.urandom(300_000)):
            assert decode(zstd.compress(content, options=options), SnapshotCodec("zstd")) == content


@given(st.data(), st.integers(1, 255))
@settings(max_examples=120)
def test_any_changed_byte_of_a_compressed_snapshot_is_noticed(data: st.DataObject, mask: int) -> None:
    """Except in the frame header, which has an unused bit (RFC 8878, 3.1.1.1.1.3)."""
    plaintext = kubernetes_like_json(400_000)
    encoded = bytearray(compress_and_encrypt(plaintext, SnapshotCodec("zstd")))
    encoded[data.draw(st.integers(6, len(encoded) - 1))] ^= mask
    with pytest.raises(SnapshotError, match="is damaged and can't be decompressed"):
        decode(bytes(encoded), SnapshotCodec("zstd"))


@given(st.data())
@settings(max_examples=60)
def test_a_truncated_or_extended_compressed_snapshot_is_refused(data: st.DataObject) -> None:
    encoded = compress_and_encrypt(kubernetes_like_json(400_000), SnapshotCodec("zstd"))
    with pytest.raises(SnapshotError, match=r"is truncated|does not begin"):
        decode(encoded[: data.draw(st.integers(0, len(encoded) - 1))], SnapshotCodec("zstd"))
    for suffix in (b"x", encoded, encoded[:7]):
        with pytest.raises(SnapshotError, match="there are additional bytes after its end"):
            decode(encoded + suffix, SnapshotCodec("zstd"))


def test_damaged_encrypted_data_is_reported_as_damaged() -> None:
    encoded = bytearray(compress_and_encrypt(kubernetes_like_json(MIB), SnapshotCodec("zstd", RECIPIENTS)))
    encoded[-5000] ^= 1
    with pytest.raises(DecryptionError, match="is damaged, truncated or extended"):
        decode(bytes(encoded), SnapshotCodec("zstd", RECIPIENTS))


def test_a_window_too_large_for_this_machine_is_refused() -> None:
    engine = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 27})
    with pytest.raises(SnapshotError, match="zstd"):
        decode(engine.compress(kubernetes_like_json(MIB)) + engine.flush(), SnapshotCodec("zstd"))


@pytest.mark.parametrize(
    ("sample", "choice"),
    [
        (os.urandom(COMPRESSION_SAMPLE_BYTES), "none"),
        (kubernetes_like_json(COMPRESSION_SAMPLE_BYTES), "zstd"),
        (b"", "none"),
        (bytes(16_384), "zstd"),
    ],
    ids=["random", "json", "empty", "small"],
)
def test_auto_compresses_only_if_the_sample_shrinks(sample: bytes, choice: str) -> None:
    compression, all_chunks = choose_compression(split_into_chunks(sample, 30_000), "auto")
    assert compression == choice
    assert b"".join(all_chunks) == sample


@pytest.mark.parametrize("setting", ["zstd", "none"])
def test_an_explicit_compression_setting_is_used_without_sampling(setting: Literal["zstd", "none"]) -> None:
    data = iter([os.urandom(1000)])
    assert choose_compression(data, setting) == (setting, data)


@given(st.lists(st.binary(max_size=50)), st.integers(1, 300))
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_sampling_loses_no_data(monkeypatch: pytest.MonkeyPatch, parts: list[bytes], size: int) -> None:
    monkeypatch.setattr(codec, "COMPRESSION_SAMPLE_BYTES", size)
    iterator = iter(parts)
    _, all_chunks = choose_compression(iterator, "auto")
    unread_bytes = len(b"".join(list(iterator)))
    assert unread_bytes == 0 or len(b"".join(parts)) - unread_bytes >= size
    _, all_chunks = choose_compression(iter(parts), "auto")
    assert b"".join(all_chunks) == b"".join(parts)
