"""Large files to and from a host, in ranges that are repeated when the connection breaks.

Each range is a separate command, small enough that a new connection is opened before one has moved 512 MiB, where SSH
exchanges new keys and paramiko has lost transports (:mod:`tasks.machines.ssh.connection`). Data is written at its
offset in the file, so a command that is still running after its connection broke does no harm: it writes the same bytes
to the same place. Hosts need only coreutils; with zstd or gzip on the host, data is compressed where that is faster.
"""

import hashlib
import shlex
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from io import BufferedReader
from pathlib import Path
from typing import NamedTuple

from tasks.base.output.progress import MeteredFile, ProgressMeter
from tasks.base.run import announce_retry
from tasks.base.untrusted_input import translate_parse_errors
from tasks.errors import CommandTimeout, HostError, InputError, TransientHostError
from tasks.machines.ssh.block_checksums import choose_block_bytes, compute_block_checksums, find_differing_ranges
from tasks.machines.ssh.compression import (
    COMPRESS_COMMANDS,
    DECOMPRESS_COMMANDS,
    TRANSFER_CODECS,
    TransferCodec,
    choose_transfer_codec,
    compress_for_transfer,
    decompress_received,
)
from tasks.machines.ssh.link_speed import is_worth_compressing
from tasks.machines.ssh.scripts import as_owner_script, load_script, shell_assignments
from tasks.machines.ssh.shell import ScriptOutput, Shell

PUSH_RANGE_BYTES = 120 << 20  # bytes; three ranges on one connection stay below 512 MiB
PULL_RANGE_BYTES = 16 << 20  # bytes; memory is needed for three ranges
COMPRESSED_RANGE_BYTES = 128 << 20  # bytes before compression; at most PULL_RANGE_BYTES are sent
PULL_CHUNK_BYTES = 1 << 20  # bytes

_DD_BLOCK_BYTES = 128 << 10


class SimilarData(NamedTuple):
    """Data that a host has, or can get, and that is mostly the same as a file, at the same offsets.

    Args:
        print_script: Prints it, and runs as root. It may fail at any point.
        owner_of: The directory whose owner writes the file.
    """

    print_script: str
    owner_of: str


def push_file(
    shell: Shell,
    local: Path,
    remote: str,
    *,
    sha256: str,
    pack: bool = False,
    verify: bool = True,
    similar: SimilarData | None = None,
) -> None:
    """Copy a file to a host: completely, or not at all. Only its owner can read it there.

    It is not synced, since these files are deleted before long: after a power cut, call this again.

    The data is written to a temporary file next to the destination, which is renamed when it is complete. A later
    call with the same content resumes where an earlier one stopped, also in another process; a complete file is only
    verified.

    Args:
        remote: Absolute path on the host; a missing directory is created with mode 0755.
        sha256: The SHA-256 of the file, in hex.
        pack: Whether the data may be compressed for the transfer.
        verify: Whether to compare the SHA-256 before the rename; false if the reader of the file checks its content.
        similar: The host starts with this, and gets only the blocks that differ; such a call resumes nothing.

    Raises:
        InputError: A path is not absolute, or the file can't be read.
        CommandFailed: There is not enough disk space on the host, or the file can't be written there.
        HostError: The received data differs from the file.
        TransientHostError: The connection keeps breaking; the partial copy is kept, so that a later call can resume.
    """
    if not remote.startswith("/") or remote.endswith("/"):
        raise InputError(f"{remote!r} is not an absolute path of a file")
    with _open_local_file(local) as file, ProgressMeter(f"copying {local.name}", host=shell.host.name) as meter:
        upload = _Upload(shell, file, _Destination(remote, local.stat().st_size, sha256, verify), pack, meter)
        for is_last_attempt in (False, True):
            if similar and not is_last_attempt:
                upload.send_differences(similar)
            else:
                upload.send()
            if upload.finish(is_last_attempt=is_last_attempt):
                break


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
    read_script = f"{open_script}dd bs={_DD_BLOCK_BYTES} iflag=skip_bytes,count_bytes status=none <&3"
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
        next_range: Future[Iterator[bytes]] | None = pool.submit(context.run, download.read_next_range)
        checksum: Future[str] | None = None
        while next_range:
            pieces, next_range = next_range.result(), None
            if not download.is_complete:
                next_range = pool.submit(context.run, download.read_next_range)
            elif verify:
                checksum = pool.submit(context.run, download.read_checksum)
            for piece in pieces:
                if verify:
                    digest.update(piece)
                yield piece
    if checksum and checksum.result() != digest.hexdigest():
        raise _checksum_error(shell, source.name, "its SHA-256 there differs")


def read_file_range(shell: Shell, remote: str, offset: int, count: int) -> bytes:
    """Read up to ``count`` bytes from an offset of a file on a host; errors are those of :func:`pull_file`."""
    script = f"read_file {shlex.quote(remote)} skip={offset} count={count}"
    return TransferRetryPolicy().run(lambda: shell.run(script, what=f"reading {remote}")).stdout


class _Download:
    """The transfer of one file from a host."""

    def __init__(self, shell: Shell, source: _Source) -> None:
        self.shell = shell
        self.source = source
        self.retry_policy = TransferRetryPolicy()
        self.offset = 0
        script = f"{source.size_script}\n"
        script += shell_assignments(codecs=" ".join(TRANSFER_CODECS)) + _LIST_CODECS_SCRIPT
        output = self.retry_policy.run(lambda: shell.run(script, what=f"checking {source.name}"))
        size_text, *available_codecs = output.text.split("\n")
        with translate_parse_errors(shell.host.name):
            self.total = int(size_text)
        self.codec: TransferCodec | None = None
        if source.pack and shell.host.connection == "ssh" and "zstd" in available_codecs:
            self.codec = "zstd"
        elif self.retry_policy.run(lambda: is_worth_compressing(shell.host, self.total)):
            self.codec = next((name for name in TRANSFER_CODECS if name in available_codecs), None)

    @property
    def is_complete(self) -> bool:
        """Whether all ranges have been read."""
        return self.offset >= self.total

    def read_next_range(self) -> Iterator[bytes]:
        """Get the next range from the host; returns its pieces."""
        if self.codec:
            if pieces := self._read_compressed_range(self.codec):
                return pieces
            self.codec = None  # if the file is the cause, the plain read reports it
        count = min(PULL_RANGE_BYTES, self.total - self.offset)
        data = self._read(count)
        if len(data) != count:
            reason = f"it became shorter than {self.total} bytes while it was read"
            raise _checksum_error(self.shell, self.source.name, reason)
        self.offset += count
        return (data[start : start + PULL_CHUNK_BYTES] for start in range(0, count, PULL_CHUNK_BYTES))

    def _read_compressed_range(self, codec: TransferCodec) -> Iterator[bytes] | None:
        """Read the next range with compression; None if the host has failed to read or to compress the data.

        The range is large, since each costs round trips. If it compresses badly, it ends where the output is cut off.
        """
        count = min(COMPRESSED_RANGE_BYTES, self.total - self.offset)
        compressed = self._read(count, f" | {COMPRESS_COMMANDS[codec]} | head -c {PULL_RANGE_BYTES}")
        received_bytes = sum(map(len, decompress_received(compressed, codec, count)))
        is_cut_off = received_bytes > 0 and len(compressed) == PULL_RANGE_BYTES
        if received_bytes < count and not is_cut_off:
            return None
        self.offset += received_bytes
        return decompress_received(compressed, codec, received_bytes)  # again: all pieces would take too much memory

    def _read(self, count: int, pipeline: str = "") -> bytes:
        script = f"{self.source.read_script} skip={self.offset} count={count}{pipeline}"
        # A range that took too long is repeated: the rest of a large file may be read faster.
        output = self.retry_policy.run(
            lambda: self.shell.run(script, timeout=timeout_for_bytes(count), what=f"reading {self.source.name}"),
            retry_timeouts=True,
        )
        self.retry_policy.record_progress()
        return output.stdout

    def read_checksum(self) -> str:
        """Let the host compute the file's SHA-256, in hex."""
        script = f"{_CHECKSUM_FUNCTIONS}{self.source.read_script} | sum"
        timeout, what = timeout_for_bytes(self.total), f"checking {self.source.name}"
        output = self.retry_policy.run(lambda: self.shell.run(script, timeout=timeout, what=what))
        return output.text.partition(" ")[0]


@dataclass(frozen=True)
class _Destination:
    """The destination of a file, and its expected size and checksum."""

    remote: str
    bytes: int
    sha256: str
    verify: bool

    @property
    def shell_variables(self) -> str:
        """Shell variables for the scripts: directory, file, temporary file next to it, sum, size, whether to verify."""
        directory, _, name = self.remote.rpartition("/")
        return shell_assignments(
            d=directory or "/",
            f=self.remote,
            p=f"{directory}/.{name}.etcd-flows-{self.sha256[:8]}",
            sum=self.sha256,
            size=str(self.bytes),
            verify="yes" if self.verify else "",
        )


# coreutils' own sha256sum takes five times as long as openssl, which uses the processor's SHA instructions.
_CHECKSUM_FUNCTIONS = r"""
sum() { if command -v openssl >/dev/null; then openssl dgst -sha256 -r; else sha256sum; fi; }
sum_of() { got=$(sum <"$1"); echo "${got%% *}"; }
"""

_LIST_CODECS_SCRIPT = 'for name in $codecs; do if command -v "$name" >/dev/null; then echo "$name"; fi; done\n'
_BEGIN_UPLOAD_SCRIPT = load_script(__file__, "begin_upload.sh")

# An earlier attempt may still be writing to the file that is removed here.
_COPY_INPUT_SCRIPT = r"""
[ -d "$d" ] || (umask 022; mkdir -p -- "$d")
rm -f -- "$p" "$f"
dd of="$p" bs=1M count="$size" iflag=count_bytes,fullblock status=none
SHELL=/bin/sh split -b "$block" --filter="$print_checksum" -- "$p" || :
"""

# The size says nothing if the file started as similar data, so a failure to decompress is reported on descriptor 3.
_WRITE_RANGE_SCRIPT = r"""
failed=$({{ {unpack}dd of="$p" bs={block} seek={offset} oflag=seek_bytes conv=notrunc iflag=fullblock status=none
}} 3>&1)
[ -z "$failed" ] && [ "$(stat -c %s -- "$p")" -ge {end} ] || {{ echo "the input ended early" >&2; exit 74; }}
"""

_FINISH_UPLOAD_SCRIPT = r"""
[ -f "$p" ] || if [ -f "$f" ]; then p=$f; elif [ "$size" -eq 0 ]; then : >"$p"; fi
if [ "$(stat -c %s -- "$p")" -ne "$size" ]; then rm -f -- "$p"; exit 75; fi
if [ -n "$verify" ] && [ "$(sum_of "$p")" != "$sum" ]; then rm -f -- "$p"; exit 75; fi
[ "$p" = "$f" ] || mv -f -T -- "$p" "$f"
"""


class _Upload:
    """The transfer of one file to one host."""

    def __init__(
        self, shell: Shell, file: BufferedReader, destination: _Destination, pack: bool, meter: ProgressMeter
    ) -> None:
        self.shell = shell
        self.meter = meter
        self.file = file
        self.destination = destination
        self.may_compress = pack
        self.codec: TransferCodec | None = None
        self.retry_policy = TransferRetryPolicy()

    def send(self) -> None:
        """Send data until the host has the complete file."""
        previous_offset = 0
        while (offset := self._read_resume_offset()) < self.destination.bytes:
            if offset > previous_offset:
                self.retry_policy.record_progress()
            previous_offset = offset
            try:
                while offset < self.destination.bytes:
                    offset = self._send_range(offset, self.destination.bytes)
            except TransientHostError as error:
                self.retry_policy.wait_or_raise(error)
            else:
                return

    def send_differences(self, similar: SimilarData) -> None:
        """Let the host copy similar data, then send the blocks that differ from it."""
        destination = self.destination
        with ThreadPoolExecutor(1, thread_name_prefix="hash") as pool:
            checksums = pool.submit(compute_block_checksums, Path(self.file.name), destination.sha256)
            try:
                host_checksums = self._copy_on_host(similar)
            except CommandTimeout:  # its source hangs; without similar data, all blocks differ
                host_checksums = self._copy_on_host(similar._replace(print_script=":\n"))
        for offsets in find_differing_ranges(destination.bytes, checksums.result(), host_checksums):
            for offset in offsets[::PUSH_RANGE_BYTES]:
                self.retry_policy.run(partial(self._send_range, offset, offsets.stop))

    def _copy_on_host(self, similar: SimilarData) -> list[str]:
        """Write the data to the temporary file, and choose the codec; returns the checksums of its blocks."""
        size = self.destination.bytes
        values = shell_assignments(block=str(choose_block_bytes(size)), print_checksum=f"{_CHECKSUM_FUNCTIONS}sum")
        copy = as_owner_script(similar.owner_of, self.destination.shell_variables + values + _COPY_INPUT_SCRIPT)
        script = f"{self._list_codecs_script}echo ----\n(\n{similar.print_script}) </dev/null 2>/dev/null | {copy}"
        root_shell, what = Shell(self.shell.host, self.shell.guard), f"writing {self.destination.remote}"
        timeout = timeout_for_bytes(size // _LOCAL_COPY_SPEEDUP)
        output = self.retry_policy.run(lambda: root_shell.run(script, timeout=timeout, what=what))
        codecs, _, checksums = output.text.partition("----")
        self.codec = choose_transfer_codec(self.file, size, codecs.split())
        return [line.partition(" ")[0] for line in checksums.strip().splitlines()]

    @property
    def _list_codecs_script(self) -> str:
        return shell_assignments(codecs=" ".join(TRANSFER_CODECS if self.may_compress else ())) + _LIST_CODECS_SCRIPT

    def _read_resume_offset(self) -> int:
        """Return the number of bytes that the host already has, and choose the codec for the rest."""
        script = (
            self.destination.shell_variables + _CHECKSUM_FUNCTIONS + _BEGIN_UPLOAD_SCRIPT + self._list_codecs_script
        )
        timeout, what = timeout_for_bytes(self.destination.bytes), f"checking {self.destination.remote}"
        first_line, *available_codecs = self.retry_policy.run(
            lambda: self.shell.run(script, timeout=timeout, what=what)
        ).text.split("\n")
        if first_line == "done":
            return self.destination.bytes
        self.codec = choose_transfer_codec(self.file, self.destination.bytes, available_codecs)
        with translate_parse_errors(self.shell.host.name):
            return int(first_line)

    def _send_range(self, offset: int, end: int) -> int:
        """Send the range that starts at an offset, up to ``end`` at most; returns the offset of the next one."""
        count = min(PUSH_RANGE_BYTES, end - offset)
        unpack = f"{{ {DECOMPRESS_COMMANDS[self.codec]} || echo yes >&3; }} | " if self.codec else ""
        script = self.destination.shell_variables + _WRITE_RANGE_SCRIPT.format(
            unpack=unpack, block=_DD_BLOCK_BYTES, offset=offset, end=offset + count
        )
        self.file.seek(offset)
        part = _FileRange(MeteredFile(self.file, self.meter), count)
        data = compress_for_transfer(part, self.codec) if self.codec else [part]
        self.shell.run(script, stdin=data, timeout=timeout_for_bytes(count), what=f"writing {self.destination.remote}")
        self.retry_policy.record_progress()
        return offset + count

    def finish(self, *, is_last_attempt: bool) -> bool:
        """Verify the file and rename it into place; false if it is damaged and may be sent once more."""
        output = self.retry_policy.run(self._finish_once)
        if output.text != "damaged":
            return True
        if is_last_attempt:
            raise _checksum_error(self.shell, self.destination.remote, "the received data has a different SHA-256")
        return False

    def _finish_once(self) -> ScriptOutput:
        # Exit code 75 means that the file is damaged; any other code but 0 is an error.
        script = (
            f"({self.destination.shell_variables}{_CHECKSUM_FUNCTIONS}{_FINISH_UPLOAD_SCRIPT}) || "
            f"{{ c=$?; [ $c -ne 75 ] || echo damaged; [ $c -eq 75 ]; }}\n"
        )
        what = f"checking {self.destination.remote}"
        return self.shell.run(script, timeout=timeout_for_bytes(self.destination.bytes), what=what)


class _FileRange:
    """The next ``count`` bytes of a file."""

    def __init__(self, file: MeteredFile, count: int) -> None:
        self._file = file
        self._remaining_bytes = count

    def read(self, size: int = -1, /) -> bytes:
        """Up to ``size`` bytes, empty at the end."""
        data = self._file.read(self._remaining_bytes if size < 0 else min(size, self._remaining_bytes))
        self._remaining_bytes -= len(data)
        return data


def _open_local_file(local: Path) -> BufferedReader:
    try:
        return local.open("rb")
    except OSError as error:
        raise InputError(
            f"{local} can't be read: {error.strerror}",
            state="none of it was sent",
            remedy="correct the path or its permissions, then run again",
        ) from error


def _checksum_error(shell: Shell, remote: str, reason: str) -> HostError:
    return HostError(
        f"{remote} was not transferred completely: {reason}",
        host=shell.host.name,
        state="the partial copy was deleted",
        remedy="check disks and memory on both machines, and whether a program writes to the file; then run again",
    )


MIN_BYTES_PER_SECOND = 256 << 10  # bytes per second; a slower command is ended and started from scratch
_LOCAL_COPY_SPEEDUP = 32  # a copy within a host that is not this much faster is given up, and the data is sent


class TransferRetryPolicy:
    """Retries as the cluster file says, but counts only the attempts since the last progress."""

    def __init__(self) -> None:
        self._failed_attempts = 0

    def record_progress(self) -> None:
        """Record that there was progress."""
        self._failed_attempts = 0

    def wait_or_raise(self, error: TransientHostError) -> None:
        """Wait before the next attempt, or give up and raise the error."""
        self._failed_attempts += 1
        delay = announce_retry("transfer file", error, self._failed_attempts)
        if delay is None:
            raise error
        time.sleep(delay)

    def run[T](self, command: Callable[[], T], *, retry_timeouts: bool = False) -> T:
        """Repeat a command, which must be safe to repeat, until it succeeds.

        Args:
            retry_timeouts: Whether to repeat it also if it did not end in time.
        """
        while True:
            try:
                return command()
            except TransientHostError as error:
                if isinstance(error, CommandTimeout) and not retry_timeouts:
                    raise
                self.wait_or_raise(error)


def timeout_for_bytes(count: int) -> float:
    """Timeout in seconds of a command that transfers or reads this many bytes."""
    return 60.0 + count / MIN_BYTES_PER_SECOND
