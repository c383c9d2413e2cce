"""Large files to and from a host, in ranges that are repeated when the connection breaks.

Each range is a separate command, small enough that a new connection is opened before one has moved 512 MiB, where SSH
exchanges new keys and paramiko has lost transports (:mod:`tasks.ssh.connection`). Data is written at its offset in the
file, so a command that is still running after its connection broke does no harm: it writes the same bytes to the same
place. Hosts need only coreutils; a host that can decompress gets compressed data where that is faster.
"""

from __future__ import annotations

import hashlib
import shlex
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path
from typing import TypeVar

from tasks.errors import CommandTimeout, HostError, InputError, TransientHostError
from tasks.ssh.compression import (
    DECOMPRESS_COMMANDS,
    TRANSFER_CODECS,
    TransferCodec,
    choose_transfer_codec,
    compress_for_transfer,
)
from tasks.ssh.scripts import load_script, shell_assignments
from tasks.ssh.shell import ScriptOutput, Shell
from tasks.ssh.validation import translate_parse_errors

PUSH_RANGE_BYTES = 120 << 20  # bytes; three ranges on one connection stay below 512 MiB
PULL_RANGE_BYTES = 16 << 20  # bytes; two ranges are kept in memory
PULL_CHUNK_BYTES = 1 << 20  # bytes

_BLOCK = 128 << 10


def push_file(shell: Shell, local: Path, remote: str, *, sha256: str, pack: bool = False) -> None:
    """Copy a file to a host: complete, verified and synced, or not at all. Only its owner (root) can read it there.

    The data is written to a temporary file next to the destination, which is renamed when its SHA-256 matches. A later
    call with the same content resumes where an earlier one stopped, also in another process; a complete file is only
    verified.

    Args:
        remote: Absolute path on the host; a missing directory is created with mode 0755.
        sha256: Of the file, in hex.
        pack: Whether the data may be compressed for the transfer.

    Raises:
        InputError: A path is not absolute, or the file can't be read.
        CommandFailed: There is not enough disk space on the host, or the file can't be written there.
        HostError: The received data differs from the file.
        TransientHostError: The connection keeps breaking; the partial copy is kept, so that a later call can resume.
    """
    if not remote.startswith("/") or remote.endswith("/"):
        raise InputError(f"{remote!r} is not an absolute path of a file")
    with _opened(local) as file:
        sending = _Sending(shell, file, _Place(remote, local.stat().st_size, sha256), pack)
        for last in (False, True):
            sending.send()
            if sending.finish(last=last):
                break


def pull_file(shell: Shell, remote: str, *, growing: bool = False) -> Iterator[bytes]:
    """Read a file from a host. It must not change meanwhile: its SHA-256 is compared at the end.

    Args:
        growing: The file may change, and nothing is compared: for a log that a process writes to.

    Yields:
        Its content, 1 MiB at a time; no data is repeated when the connection breaks.

    Raises:
        CommandFailed: The file does not exist or can't be read.
        HostError: The received data differs from the file.
        TransientHostError: The connection keeps breaking.
    """
    patience, path, digest = TransferRetryPolicy(), shlex.quote(remote), hashlib.sha256()
    with translate_parse_errors(shell.host.name):
        total = int(patience.run(lambda: shell.run(f"stat -L -c %s -- {path}", what=f"checking {remote}")).text)
    with ThreadPoolExecutor(1, thread_name_prefix="pull") as ahead:
        offsets = range(0, total, PULL_RANGE_BYTES)
        coming = deque(ahead.submit(_read, shell, remote, offset, total, patience) for offset in offsets[:1])
        for offset in offsets:
            data = coming.popleft().result()
            if (following := offset + PULL_RANGE_BYTES) < total:
                coming.append(ahead.submit(_read, shell, remote, following, total, patience))
            digest.update(data)
            for start in range(0, len(data), PULL_CHUNK_BYTES):
                yield data[start : start + PULL_CHUNK_BYTES]
    if growing:
        return
    there = patience.run(
        lambda: shell.run(f"{_SUM}sum_of {path}", timeout=timeout_for_bytes(total), what=f"checking {remote}")
    )
    if there.text != digest.hexdigest():
        raise _not_the_same(shell, remote, "its SHA-256 there differs")


def _read(shell: Shell, remote: str, offset: int, total: int, patience: TransferRetryPolicy) -> bytes:
    count = min(PULL_RANGE_BYTES, total - offset)
    flags = f"bs={_BLOCK} iflag=skip_bytes,count_bytes,fullblock skip={offset} count={count} status=none"
    script = f"dd if={shlex.quote(remote)} {flags}"
    # A range that took too long is repeated: the rest of a large file may be read faster.
    data = patience.run(
        lambda: shell.run(script, timeout=timeout_for_bytes(count), what=f"reading {remote}"), slow=True
    ).stdout
    patience.record_progress()
    if len(data) != count:
        raise _not_the_same(shell, remote, f"it became shorter than {total} bytes while it was read")
    return data


@dataclass(frozen=True)
class _Place:
    """The destination of a file, and its expected size and checksum."""

    remote: str
    bytes: int
    sha256: str

    @property
    def words(self) -> str:
        """Shell variables for the scripts: directory, file, temporary file next to it, sum, size."""
        directory, _, name = self.remote.rpartition("/")
        return shell_assignments(
            d=directory or "/",
            f=self.remote,
            p=f"{directory}/.{name}.etcd-flows-{self.sha256[:8]}",
            sum=self.sha256,
            size=str(self.bytes),
        )


# coreutils' own sha256sum takes five times as long as openssl, which uses the processor's SHA instructions.
_SUM = r"""
sum() { if command -v openssl >/dev/null; then openssl dgst -sha256 -r; else sha256sum; fi; }
sum_of() { got=$(sum <"$1"); echo "${got%% *}"; }
"""

_BEGIN_UPLOAD_SCRIPT = load_script(__file__, "begin_upload.sh")

_RANGE = r"""
{unpack}dd of="$p" bs={block} seek={offset} oflag=seek_bytes conv=notrunc iflag=fullblock status=none
[ "$(stat -c %s -- "$p")" -ge {end} ] || {{ echo "the input ended early" >&2; exit 74; }}
"""

# The disk writes while the checksum is computed.
_FINISH = r"""
[ -f "$p" ] || if [ -f "$f" ]; then p=$f; elif [ "$size" -eq 0 ]; then : >"$p"; fi
sync -- "$p" & syncing=$!
if [ "$(sum_of "$p")" != "$sum" ] || [ "$(stat -c %s -- "$p")" -ne "$size" ]; then rm -f -- "$p"; exit 75; fi
wait "$syncing"
[ "$p" = "$f" ] || mv -f -T -- "$p" "$f"
sync -- "$d"
"""


class _Sending:
    """The transfer of one file to one host."""

    def __init__(self, shell: Shell, file: BufferedReader, place: _Place, pack: bool) -> None:
        self.shell = shell
        self.file = file
        self.place = place
        self.pack = pack
        self.packer: TransferCodec | None = None
        self.patience = TransferRetryPolicy()

    def send(self) -> None:
        """Send data until the host has the complete file."""
        reached = 0
        while (offset := self._there()) < self.place.bytes:
            if offset > reached:
                self.patience.record_progress()
            reached = offset
            try:
                while offset < self.place.bytes:
                    offset = self._range(offset)
            except TransientHostError as error:
                self.patience.wait_or_raise(error)

    def _there(self) -> int:
        codecs = shell_assignments(codecs=" ".join(TRANSFER_CODECS if self.pack else ()))
        script = self.place.words + codecs + _SUM + _BEGIN_UPLOAD_SCRIPT
        limit, what = timeout_for_bytes(self.place.bytes), f"checking {self.place.remote}"
        said, *there = self.patience.run(lambda: self.shell.run(script, timeout=limit, what=what)).text.split("\n")
        if said == "done":
            return self.place.bytes
        self.packer = choose_transfer_codec(self.file, self.place.bytes, there)
        with translate_parse_errors(self.shell.host.name):
            return int(said)

    def _range(self, offset: int) -> int:
        count = min(PUSH_RANGE_BYTES, self.place.bytes - offset)
        unpack = f"{DECOMPRESS_COMMANDS[self.packer]} | " if self.packer else ""
        script = self.place.words + _RANGE.format(unpack=unpack, block=_BLOCK, offset=offset, end=offset + count)
        self.file.seek(offset)
        part = _Part(self.file, count)
        data = compress_for_transfer(part, self.packer) if self.packer else [part]
        self.shell.run(script, stdin=data, timeout=timeout_for_bytes(count), what=f"writing {self.place.remote}")
        self.patience.record_progress()
        return offset + count

    def finish(self, *, last: bool) -> bool:
        """Verify the file and rename it into place; false if it is damaged and may be sent once more."""
        output = self.patience.run(self._finish_once)
        if output.text != "damaged":
            return True
        if last:
            raise _not_the_same(self.shell, self.place.remote, "the received data has a different SHA-256")
        return False

    def _finish_once(self) -> ScriptOutput:
        # Exit code 75 means that the file is damaged; any other code but 0 is an error.
        script = f"({self.place.words}{_SUM}{_FINISH}) || {{ c=$?; [ $c -ne 75 ] || echo damaged; [ $c -eq 75 ]; }}\n"
        what = f"checking {self.place.remote}"
        return self.shell.run(script, timeout=timeout_for_bytes(self.place.bytes), what=what)


class _Part:
    """The next ``count`` bytes of a file."""

    def __init__(self, file: BufferedReader, count: int) -> None:
        self._file = file
        self._left = count

    def read(self, size: int = -1, /) -> bytes:
        """Up to ``size`` bytes, empty at the end."""
        data = self._file.read(self._left if size < 0 else min(size, self._left))
        self._left -= len(data)
        return data


def _opened(local: Path) -> BufferedReader:
    try:
        return local.open("rb")
    except OSError as error:
        raise InputError(
            f"{local} can't be read: {error.strerror}",
            state="none of it was sent",
            remedy="correct the path or its permissions, then run again",
        ) from error


def _not_the_same(shell: Shell, remote: str, why: str) -> HostError:
    return HostError(
        f"{remote} was not transferred completely: {why}",
        host=shell.host.name,
        state="the partial copy was deleted",
        remedy="check disks and memory on both machines, and whether a program writes to the file; then run again",
    )


TRANSFER_RETRY_DELAYS = (1.0, 2.0, 4.0, 8.0, 15.0)  # seconds between attempts without progress
MIN_BYTES_PER_SECOND = 256 << 10  # bytes per second; a slower command is ended and started from scratch

T = TypeVar("T")


class TransferRetryPolicy:
    """Waits between attempts, and gives up after several attempts in a row without progress."""

    def __init__(self) -> None:
        self._vain = 0

    def record_progress(self) -> None:
        """Record that there was progress."""
        self._vain = 0

    def wait_or_raise(self, error: TransientHostError) -> None:
        """Wait before the next attempt, or give up and raise the error."""
        if self._vain == len(TRANSFER_RETRY_DELAYS):
            raise error
        time.sleep(TRANSFER_RETRY_DELAYS[self._vain])
        self._vain += 1

    def run(self, command: Callable[[], T], *, slow: bool = False) -> T:
        """Repeat a command, which must be safe to repeat, until it succeeds.

        Args:
            slow: Whether to repeat it also if it did not end in time.
        """
        while True:
            try:
                return command()
            except TransientHostError as error:
                if isinstance(error, CommandTimeout) and not slow:
                    raise
                self.wait_or_raise(error)


def timeout_for_bytes(count: int) -> float:
    """Timeout in seconds of a command that transfers or reads this many bytes."""
    return 60.0 + count / MIN_BYTES_PER_SECOND
