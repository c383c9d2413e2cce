"""Encrypt and decrypt streams in the format age v1, so that stock ``age`` can decrypt backups anywhere.

pyrage returns data only after it has verified it, and notices at the end if something is missing. It calls back for
each 64 KiB or less, and processes about 700 MiB per second.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pyrage

from tasks.errors import DecryptionError
from tasks.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys

ByteWriter = Callable[[bytes], object]


class _Stream:
    """The files that pyrage reads and writes. It does not keep the type of an exception, so that is kept here."""

    def __init__(self, pieces: Iterable[bytes], write: ByteWriter) -> None:
        self._pieces, self._write = iter(pieces), write
        self._left = memoryview(b"")
        self.error: BaseException | None = None

    def read(self, size: int) -> bytes:
        try:
            while not self._left and (piece := next(self._pieces, None)) is not None:
                self._left = memoryview(piece)
        except BaseException as error:
            self.error = error
            raise
        taken, self._left = self._left[:size], self._left[size:]
        return bytes(taken)

    def write(self, data: bytes) -> int:
        try:
            self._write(data)
        except BaseException as error:
            self.error = error
            raise
        return len(data)

    def flush(self) -> None:
        """There is no buffer."""


def age_encrypt(pieces: Iterable[bytes], locks: EncryptionKeys, write: ByteWriter) -> None:
    """Encrypt data; ``write`` gets the result in pieces. Exceptions of both are raised unchanged."""
    stream = _Stream(pieces, write)
    try:
        pyrage.encrypt_io(stream, stream, [pyrage.x25519.Recipient.from_str(one) for one in locks.recipients])
    except (pyrage.EncryptError, OSError) as error:
        raise (stream.error or error) from None


def age_decrypt(pieces: Iterable[bytes], keys: DecryptionKeys | None, write: ByteWriter) -> None:
    """Decrypt data; ``write`` gets the result in pieces, all of it verified. Exceptions of both are unchanged.

    Raises:
        DecryptionError: The key is wrong, or bytes were changed, removed, moved or added.
    """
    stream, identities = _Stream(pieces, write), keys.identities if keys else ()
    try:
        pyrage.decrypt_io(stream, stream, identities or [pyrage.x25519.Identity.generate()])
    except (pyrage.DecryptError, OSError) as error:
        if stream.error:
            raise stream.error from None
        given = f"can't be decrypted with {', '.join(keys.public_keys)}" if keys else "no key was given"
        if str(error) == "No matching keys found":
            raise DecryptionError(
                f"the snapshot is encrypted, and {given}",
                state="the snapshot itself may be intact; if its header was modified, its SHA-256 differs from the "
                "manifest",
                remedy="check snapshots.encryption.identity (for `snapshots bundle --from`: --identity); if the key "
                "was changed after the snapshot was taken, add the old one (identity may have several, one per line); "
                "if the snapshot needs a key of another type, such as an SSH key, decrypt it with `age -d -i KEY` and "
                "import the result",
            ) from None
        raise DecryptionError(
            f"the snapshot can't be decrypted: it is damaged, truncated or extended ({error})",
            state="none of it is used",
            remedy="use another store (--store), or another snapshot",
        ) from None
