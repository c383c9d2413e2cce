"""Helpers for tests: encoders."""

from __future__ import annotations

from collections.abc import Callable

import pyrage

from tasks.config.secrets import Secret
from tasks.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.snapshots.format.codec import SnapshotCodec, compress_and_encrypt

IDENTITY = pyrage.x25519.Identity.generate()


KEYS = DecryptionKeys(identity=Secret(str(IDENTITY)))


LOCKS = EncryptionKeys(recipients=(str(IDENTITY.to_public()),))


def encoder(codec: SnapshotCodec) -> Callable[[bytes], bytes]:
    return lambda data: compress_and_encrypt(data, codec)


CODECS = {
    "clear": SnapshotCodec(),
    "zstd": SnapshotCodec("zstd"),
    "age": SnapshotCodec("none", LOCKS),
    "zstd and age": SnapshotCodec("zstd", LOCKS),
}
