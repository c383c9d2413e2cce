"""Encrypt and decrypt streams in the format age v1, so that stock ``age`` can decrypt backups anywhere.

pyrage returns data only after it has verified it, and notices at the end if something is missing. It calls back for
each 64 KiB or less, and processes about 700 MiB per second.
"""

from collections.abc import Callable, Iterable

lazy import pyrage

from tasks.base.messages import Message, Options, offer
from tasks.data.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.errors import DecryptionError

ByteWriter = Callable[[bytes], object]


class _CallbackStream:
    """The file object that pyrage reads and writes. It records exceptions, since pyrage loses their type."""

    def __init__(self, chunks: Iterable[bytes], write: ByteWriter) -> None:
        self._chunks, self._write = iter(chunks), write
        self._unread = memoryview(b"")
        self.error: BaseException | None = None

    def read(self, size: int) -> bytes:
        try:
            while not self._unread and (chunk := next(self._chunks, None)) is not None:
                self._unread = memoryview(chunk)
        except BaseException as error:
            self.error = error
            raise
        data, self._unread = self._unread[:size], self._unread[size:]
        return bytes(data)

    def write(self, data: bytes) -> int:
        try:
            self._write(data)
        except BaseException as error:
            self.error = error
            raise
        return len(data)

    def flush(self) -> None:
        """There is no buffer."""


def age_encrypt(chunks: Iterable[bytes], keys: EncryptionKeys, write: ByteWriter) -> None:
    """Encrypt a stream, and pass the result to ``write`` in chunks.

    Exceptions from ``chunks`` and ``write`` are raised unchanged.
    """
    stream = _CallbackStream(chunks, write)
    try:
        pyrage.encrypt_io(
            stream, stream, [pyrage.x25519.Recipient.from_str(recipient) for recipient in keys.recipients]
        )
    except (pyrage.EncryptError, OSError) as error:
        raise (stream.error or error) from None


def age_decrypt(chunks: Iterable[bytes], keys: DecryptionKeys | None, write: ByteWriter) -> None:
    """Decrypt a stream, and pass the result to ``write`` in chunks that are already authenticated.

    Exceptions from ``chunks`` and ``write`` are raised unchanged.

    Raises:
        DecryptionError: The key is wrong, or bytes were changed, removed, moved or added.
    """
    stream, identities = _CallbackStream(chunks, write), keys.identities if keys else ()
    try:
        pyrage.decrypt_io(stream, stream, identities or [pyrage.x25519.Identity.generate()])
    except (pyrage.DecryptError, OSError) as error:
        if stream.error:
            raise stream.error from None
        key_problem = f"can't be decrypted with {', '.join(keys.public_keys)}" if keys else "no key was given"
        if str(error) == "No matching keys found":
            raise DecryptionError(
                f"the snapshot is encrypted, and {key_problem}",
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
            remedy=Message("use ", offer("another store (", Options("--store"), "), or "), "another snapshot"),
        ) from None
