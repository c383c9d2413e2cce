"""Fixed age keys, the codecs that use them, and encrypting whole byte strings."""

from collections.abc import Callable, Iterator

import pyrage

from tasks.base.config.secrets import Secret
from tasks.data.snapshots.format.age import age_decrypt, age_encrypt
from tasks.data.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.data.snapshots.format.codec import SnapshotCodec, compress_and_encrypt

IDENTITY = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX"


RECIPIENT = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj"


OTHER_IDENTITY = pyrage.x25519.Identity.generate()


RECIPIENTS = EncryptionKeys((RECIPIENT,))


KEYS = DecryptionKeys(Secret(IDENTITY))


CHUNK = 64 * 1024


def make_plaintext(size: int) -> bytes:
    """Return ``size`` bytes of a repeating pattern."""
    return (bytes(range(251)) * (size // 251 + 1))[:size]


def split_bytes(data: bytes, size: int) -> Iterator[bytes]:
    """Split data into pieces of ``size`` bytes."""
    return (data[at : at + size] for at in range(0, len(data), size))


def encrypt_bytes(data: bytes, recipients: EncryptionKeys = RECIPIENTS, piece_size: int = 100_000) -> bytes:
    """Encrypt data with age, fed in pieces of ``piece_size`` bytes."""
    out = list[bytes]()
    age_encrypt(split_bytes(data, piece_size), recipients, out.append)
    return b"".join(out)


def decrypt_bytes(data: bytes, keys: DecryptionKeys | None = KEYS, piece_size: int = 70_000) -> bytes:
    """Decrypt age data, fed in pieces of ``piece_size`` bytes."""
    out = list[bytes]()
    age_decrypt(split_bytes(data, piece_size), keys, out.append)
    return b"".join(out)


def make_encoder(codec: SnapshotCodec) -> Callable[[bytes], bytes]:
    """Return a function that compresses and encrypts bytes with ``codec``."""
    return lambda data: compress_and_encrypt(data, codec)


CODECS = {
    "clear": SnapshotCodec(),
    "zstd": SnapshotCodec("zstd"),
    "age": SnapshotCodec("none", RECIPIENTS),
    "zstd and age": SnapshotCodec("zstd", RECIPIENTS),
}
