"""Large files from a host; see :mod:`.transfer`."""

import hashlib
import shlex
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass
from typing import NamedTuple

from tasks.base.untrusted_input import translate_parse_errors
from tasks.machines.ssh.compression import COMPRESS_COMMANDS, TRANSFER_CODECS, TransferCodec, decompress_received
from tasks.machines.ssh.link_speed import is_worth_compressing
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.transfer import (
    CHECKSUM_FUNCTIONS,
    DD_BLOCK_BYTES,
    TransferRetryPolicy,
    incomplete_transfer_error,
    list_codecs_script,
    timeout_for_bytes,
)

PULL_RANGE_BYTES = 16 << 20  # bytes; memory is needed for three ranges
COMPRESSED_RANGE_BYTES = 256 << 20  # bytes before compression; at most PULL_RANGE_BYTES are sent
PULL_CHUNK_BYTES = 1 << 20  # bytes
#: How much of PULL_RANGE_BYTES a range is expected to fill, if it compresses like the one before it.
_EXPECTED_FILL = 0.75


def pull_file(shell: Shell, remote: str, *, verify: bool = True, pack: bool = False) -> Iterator[bytes]:
    """Read a file from a host.

    If the connection is slow, the host compresses it. A link of another user gives no access to what that user can't
    read.

    Args:
        verify: Whether to compare its SHA-256 at the end, so that it must not change meanwhile. False for a log that a
            process writes to, or for a file with a checksum of its own.
        pack: Whether to use the host's zstd on any connection; that takes less time than SSH needs for the whole file.

    Yields:
        Its content, up to 1 MiB at a time; no data is repeated when the connection breaks.

    Raises:
        CommandFailed: The file does not exist or can't be read.
        HostError: The received data differs from the file.
        TransientHostError: The connection keeps breaking.
    """
    quoted = shlex.quote(remote)
    yield from _pull(shell, _Source(remote, f"stat -L -c %s -- {quoted}", f"read_file {quoted}", pack), verify=verify)


def pull_open_file(shell: Shell, name: str, open_script: str) -> Iterator[bytes]:
    """Like :func:`pull_file`, for a file that has no path; its SHA-256 is not compared.

    Args:
        name: The name of the file, for messages.
        open_script: Opens the file as descriptor 3; it is run before each read.
    """
    read_script = f"{open_script}dd bs={DD_BLOCK_BYTES} iflag=skip_bytes,count_bytes status=none <&3"
    return _pull(shell, _Source(name, f"{open_script}stat -L -c %s /proc/self/fd/3", read_script), verify=False)


@dataclass(frozen=True)
class _Source:
    """A file on a host: its name for messages, and scripts that print its size and its content.

    Args:
        read_script: Ends in a command to which operands of dd(1) can be added, in bytes.
        pack: See :func:`pull_file`.
    """

    name: str
    size_script: str
    read_script: str
    pack: bool = False


def _pull(shell: Shell, source: _Source, *, verify: bool) -> Iterator[bytes]:
    download, digest = _Download(shell, source), hashlib.sha256()
    context = copy_context()  # has the run's log, for warnings about retries
    with ThreadPoolExecutor(1, thread_name_prefix="pull") as pool:  # the host works while the caller does
        next_range: Future[_Range] | None = pool.submit(context.run, download.read_range, 0)
        checksum: Future[str] | None = None
        while next_range:
            current, next_range = next_range.result(), None
            if current.offsets.stop < download.total:
                next_range = pool.submit(context.run, download.read_range, current.offsets.stop)
            elif verify:
                checksum = pool.submit(context.run, download.read_checksum)
            for piece in download.unpack(current):
                if verify:
                    digest.update(piece)
                yield piece
    if checksum and checksum.result() != digest.hexdigest():
        raise incomplete_transfer_error(shell, source.name, "its SHA-256 there differs")


def read_file_range(shell: Shell, remote: str, offset: int, count: int) -> bytes:
    """Read up to ``count`` bytes from an offset of a file on a host; errors are those of :func:`pull_file`."""
    script = f"read_file {shlex.quote(remote)} skip={offset} count={count}"
    return TransferRetryPolicy().run(lambda: shell.run(script, what=f"reading {remote}")).stdout


class _Range(NamedTuple):
    """A part of a file as it has arrived; ``codec`` is None if it is not compressed."""

    offsets: range
    data: bytes
    codec: TransferCodec | None = None


class _Download:
    """The transfer of one file from a host."""

    def __init__(self, shell: Shell, source: _Source) -> None:
        self.shell = shell
        self.source = source
        self.retry_policy = TransferRetryPolicy()
        self.compression_ratio = 1.0
        script = f"{source.size_script}\n{list_codecs_script(TRANSFER_CODECS)}"
        output = self.retry_policy.run(lambda: shell.run(script, what=f"checking {source.name}"))
        size_text, *available_codecs = output.text.split("\n")
        with translate_parse_errors(shell.host.name):
            self.total = int(size_text)
        self.codec: TransferCodec | None = None
        if source.pack and shell.host.connection == "ssh" and "zstd" in available_codecs:
            self.codec = "zstd"
        elif self.retry_policy.run(lambda: is_worth_compressing(shell.host, self.total)):
            self.codec = next((name for name in TRANSFER_CODECS if name in available_codecs), None)

    def read_range(self, offset: int) -> _Range:
        """Get the range that starts at an offset. A compressed one is large, since each costs round trips."""
        while codec := self.codec:
            count = min(int(_EXPECTED_FILL * PULL_RANGE_BYTES / self.compression_ratio), COMPRESSED_RANGE_BYTES)
            offsets = range(offset, min(offset + count, self.total))
            data = self._read(offsets, f" | {COMPRESS_COMMANDS[codec]} | head -c {PULL_RANGE_BYTES}")
            if 0 < len(data) < PULL_RANGE_BYTES:
                self.compression_ratio = min(1.0, len(data) / max(1, len(offsets)))
                return _Range(offsets, data, codec)
            if self.compression_ratio == 1.0:  # the host has failed to compress it
                self.codec = None
            self.compression_ratio = 1.0
        return self._read_plain(range(offset, min(offset + PULL_RANGE_BYTES, self.total)))

    def unpack(self, received: _Range) -> Iterator[bytes]:
        """Yield the content of a range. If the host has compressed only its start, the rest is read as it is.

        Raises:
            HostError: The checksum of the compressed data differs, or the file has become shorter.
        """
        if received.codec is None:
            for start in range(0, len(received.data), PULL_CHUNK_BYTES):
                yield received.data[start : start + PULL_CHUNK_BYTES]
            return
        offset, end = received.offsets.start, received.offsets.stop
        try:
            for piece in decompress_received(received.data, received.codec, end - offset):
                offset += len(piece)
                yield piece
        except ValueError as error:
            if offset > received.offsets.start:
                raise incomplete_transfer_error(self.shell, self.source.name, str(error)) from error
        for start in range(offset, end, PULL_RANGE_BYTES):
            self.codec = None  # if the file is the cause, the plain read reports it
            yield from self.unpack(self._read_plain(range(start, min(start + PULL_RANGE_BYTES, end))))

    def _read_plain(self, offsets: range) -> _Range:
        data = self._read(offsets)
        if len(data) != len(offsets):
            reason = f"it became shorter than {self.total} bytes while it was read"
            raise incomplete_transfer_error(self.shell, self.source.name, reason)
        return _Range(offsets, data)

    def _read(self, offsets: range, pipeline: str = "") -> bytes:
        script = f"{self.source.read_script} skip={offsets.start} count={len(offsets)}{pipeline}"
        timeout, what = timeout_for_bytes(len(offsets)), f"reading {self.source.name}"
        # A range that took too long is repeated: the rest of a large file may be read faster.
        output = self.retry_policy.run(lambda: self.shell.run(script, timeout=timeout, what=what), retry_timeouts=True)
        self.retry_policy.record_progress()
        return output.stdout

    def read_checksum(self) -> str:
        """Let the host compute the file's SHA-256, in hex."""
        script = f"{CHECKSUM_FUNCTIONS}{self.source.read_script} | sum"
        timeout, what = timeout_for_bytes(self.total), f"checking {self.source.name}"
        output = self.retry_policy.run(lambda: self.shell.run(script, timeout=timeout, what=what))
        return output.text.partition(" ")[0]
