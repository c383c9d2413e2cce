"""Sends a file to hosts while it is still being written here; :func:`.upload.push_file` completes and verifies that."""

import os
import threading
from collections.abc import Iterator
from pathlib import Path

lazy import google_crc32c

from tasks.machines.ssh.compression import (
    CHUNK_BYTES,
    TRANSFER_CODECS,
    choose_transfer_codec,
    read_file_chunk,
)
from tasks.machines.ssh.scripts import shell_assignments
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.transfer import list_codecs_script, timeout_for_bytes
from tasks.machines.ssh.upload import PUSH_RANGE_BYTES, copy_own_file, write_range_script

_POLL_SECONDS = 0.02
#: The codec is chosen when this many chunks are there.
_SAMPLE_CHUNKS = 8


class GrowingFile:
    """A file that another thread writes from its start to its end, and may then change, rename or remove.

    Args:
        size: The size that it will have, approximately. Its last, incomplete chunk is not sent.

    Attributes:
        checksums: The CRC-32C of each chunk, as it was first written.
    """

    def __init__(self, path: Path, size: int) -> None:
        self._file = path.open("rb")
        self._id = os.urandom(16).hex()
        self._chunk_count = size // CHUNK_BYTES
        self._stopped = threading.Event()
        self.checksums = list[int]()

    def follow(self) -> None:
        """Fill in the checksums, until the file is complete or :meth:`stop` is called. Only these chunks are sent."""
        while len(self.checksums) < self._chunk_count and not self._stopped.is_set():
            offset = len(self.checksums) * CHUNK_BYTES
            if os.fstat(self._file.fileno()).st_size < offset + CHUNK_BYTES:
                self._stopped.wait(_POLL_SECONDS)
            else:
                self.checksums.append(google_crc32c.value(os.pread(self._file.fileno(), CHUNK_BYTES, offset)))

    def send(self, shell: Shell, remote: str) -> Iterator[int]:
        """Write it to a file on a host as it grows; yields how many chunks are there after each command.

        Raises:
            HostError: A command has failed; nothing is retried.
        """
        script = list_codecs_script(TRANSFER_CODECS if shell.host.connection == "ssh" else ())
        available_codecs = shell.run(script, what=f"checking {remote}").text.split()
        if not self._wait_for_chunk(min(_SAMPLE_CHUNKS, self._chunk_count) - 1):
            return
        codec, sent = choose_transfer_codec(self._file, len(self.checksums) * CHUNK_BYTES, available_codecs), 0

        def read_range() -> Iterator[bytes]:
            nonlocal sent
            end = sent + PUSH_RANGE_BYTES // CHUNK_BYTES
            while True:  # at least one chunk: no codec accepts an empty input
                yield read_file_chunk(self._file, self._id, _locate_chunk(sent), codec)
                sent += 1
                if sent == end or not self._wait_for_chunk(sent):
                    return

        while self._wait_for_chunk(sent):
            script = shell_assignments(p=remote) + write_range_script(_locate_chunk(sent), codec)
            shell.run(script, stdin=read_range(), timeout=timeout_for_bytes(PUSH_RANGE_BYTES), what=f"writing {remote}")
            yield sent
        self._write_back(shell, remote)

    def copy_original(self, shell: Shell, original: str, remote: str) -> Iterator[int]:
        """Like :meth:`send`, to the host that it is read from: that one copies its own file."""
        copy_own_file(shell, original, remote, self._chunk_count * CHUNK_BYTES)
        yield self._chunk_count
        self._write_back(shell, remote)

    def _write_back(self, shell: Shell, remote: str) -> None:
        """Nothing waits for this: it lets the host's disk work while the file is checked here."""
        if not self._stopped.is_set():
            script = shell_assignments(p=remote) + 'sync_trees "$p" </dev/null >/dev/null 2>&1 &'
            shell.run(script, what=f"writing {remote}")

    def _wait_for_chunk(self, number: int) -> bool:
        """Whether a chunk is to be sent; false after the last one, and after :meth:`stop`."""
        while len(self.checksums) <= number < self._chunk_count and not self._stopped.wait(_POLL_SECONDS):
            pass
        return number < len(self.checksums) and not self._stopped.is_set()

    def stop(self) -> None:
        """Let all methods return after the chunk that they are at."""
        self._stopped.set()

    def close(self) -> None:
        """Release the file, after all methods have returned."""
        self._file.close()


def _locate_chunk(number: int) -> range:
    return range(number * CHUNK_BYTES, (number + 1) * CHUNK_BYTES)
