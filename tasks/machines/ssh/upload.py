"""Large files to a host; see :mod:`.transfer`.

Data is written at its offset in the file, so a command that is still running after its connection broke writes the same
bytes to the same place as the next attempt. Whatever else happens to the file, its SHA-256 shows at the end.
"""

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from io import BufferedReader
from pathlib import Path
from typing import NamedTuple

from tasks.base.output.progress import ProgressMeter
from tasks.base.untrusted_input import translate_parse_errors
from tasks.errors import CommandTimeout, InputError, TransientHostError
from tasks.machines.ssh.block_checksums import (
    choose_block_bytes,
    compute_block_checksums,
    find_changed_ranges,
    find_differing_ranges,
)
from tasks.machines.ssh.compression import (
    DECOMPRESS_COMMANDS,
    TRANSFER_CODECS,
    TransferCodec,
    choose_transfer_codec,
    read_file_chunk,
    split_into_chunks,
)
from tasks.machines.ssh.scripts import as_owner_script, load_script, shell_assignments, shell_function
from tasks.machines.ssh.shell import ScriptOutput, Shell
from tasks.machines.ssh.transfer import (
    CHECKSUM_FUNCTIONS,
    DD_BLOCK_BYTES,
    TransferRetryPolicy,
    incomplete_transfer_error,
    list_codecs_script,
    timeout_for_bytes,
)

PUSH_RANGE_BYTES = 120 << 20  # bytes; three ranges on one connection stay below 512 MiB
_LOCAL_COPY_SPEEDUP = 32  # a copy within a host that is not this much faster is given up, and the data is sent


class SimilarData(NamedTuple):
    """Data that a host has, or can get, and that is mostly the same as a file, at the same offsets.

    Args:
        owner_of: The directory whose owner writes the file.
        own_file: A file with the data that this user can read; empty for none.
        print_script: Otherwise prints it, and runs as root. It may fail at any point.
    """

    owner_of: str
    own_file: str = ""
    print_script: str = ":\n"


class HeadStart(NamedTuple):
    """The start of a file that a host has got while it was written here (:mod:`.growing_file`); it is not verified.

    Args:
        path: Where it is; that must be on the file system of the destination.
        checksums: The CRC-32C that each of these chunks had here, when it was first written.
    """

    path: str
    checksums: tuple[int, ...]


def push_file(
    shell: Shell,
    local: Path,
    remote: str,
    *,
    sha256: str,
    pack: bool = False,
    similar: SimilarData | HeadStart | None = None,
) -> None:
    """Copy a file to a host: completely, or not at all. Only its owner can read it there.

    When this returns, the content is verified and on the disk, and no earlier attempt can write to it any more. Its
    name is not synced: after a power cut, call this again.

    The data is written to a temporary file next to the destination, which is renamed when it is complete. A later
    call with the same content resumes where an earlier one stopped, also in another process; a complete file is only
    verified.

    Args:
        remote: Absolute path on the host; a missing directory is created with mode 0755.
        sha256: The SHA-256 of the file, in hex.
        pack: Whether the data may be compressed for the transfer.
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
        upload = _Upload(shell, file, _Destination(remote, local.stat().st_size, sha256), pack, meter)
        for is_last_attempt in (False, True):
            if similar is None or is_last_attempt:
                upload.send()
            elif isinstance(similar, HeadStart):
                upload.send_rest(similar)
            else:
                upload.send_differences(similar)
            if upload.finish(is_last_attempt=is_last_attempt):
                break


@dataclass(frozen=True)
class _Destination:
    """The destination of a file, and its expected size and checksum."""

    remote: str
    bytes: int
    sha256: str

    @property
    def shell_variables(self) -> str:
        """Shell variables for the scripts: directory, file, temporary file next to it, sum, size."""
        directory, _, name = self.remote.rpartition("/")
        return shell_assignments(
            d=directory or "/",
            f=self.remote,
            p=f"{directory}/.{name}.etcd-flows-{self.sha256[:8]}",
            sum=self.sha256,
            size=str(self.bytes),
        )


_BEGIN_UPLOAD_SCRIPT = load_script(__file__, "begin_upload.sh")

# Whoever writes to the temporary file does so through descriptor 4, and shows that by a lock; see finish_upload.sh.
_OPEN_TEMPORARY_FILE_SCRIPT = r"""
exec 4<>"$p"
flock -s 4 2>/dev/null || :
[ "$p" -ef /proc/self/fd/4 ] || { echo "$p was replaced by another attempt" >&2; exit 74; }
"""

_COPY_SIMILAR_DATA_SCRIPT = load_script(__file__, "copy_similar_data.sh")
_COPY_OWN_FILE_SCRIPT = load_script(__file__, "copy_own_file.sh")

_TAKE_HEAD_START_SCRIPT = """
[ ! -f "$head_start" ] || mv -f -T -- "$head_start" "$p"
[ -f "$p" ] || exit 0
truncate -s "<$size" -- "$p"
echo taken
"""

# The size says nothing if the file started as similar data, so a failure to decompress is reported on descriptor 3.
_WRITE_RANGE_SCRIPT = r"""
failed=$({{ {unpack}dd of=/proc/self/fd/4 bs={block} seek={offset} oflag=seek_bytes conv=notrunc iflag=fullblock \
  status=none; }} 3>&1)
[ -z "$failed" ] && [ "$(stat -c %s -- "$p")" -ge {end} ] || {{ echo "the input ended early" >&2; exit 74; }}
"""

_FINISH_UPLOAD_SCRIPT = load_script(__file__, "finish_upload.sh")


def write_range_script(offsets: range, codec: TransferCodec | None) -> str:
    """Return a script that writes its input to the file ``$p``.

    Args:
        offsets: Where that starts, and how far it has to reach at least.
    """
    unpack = f"{{ {DECOMPRESS_COMMANDS[codec]} || echo yes >&3; }} | " if codec else ""
    write = _WRITE_RANGE_SCRIPT.format(unpack=unpack, block=DD_BLOCK_BYTES, offset=offsets.start, end=offsets.stop)
    return _OPEN_TEMPORARY_FILE_SCRIPT + write


def copy_own_file(shell: Shell, original: str, remote: str, size: int) -> None:
    """Let a host copy up to ``size`` bytes of one of its files, as far as it can read them."""
    script = shell_assignments(p=remote, own_file=original, size=str(size)) + _OPEN_TEMPORARY_FILE_SCRIPT
    shell.run(
        script + _COPY_OWN_FILE_SCRIPT, timeout=timeout_for_bytes(size // _LOCAL_COPY_SPEEDUP), what=f"writing {remote}"
    )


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
                host_checksums = self._copy_on_host(SimilarData(similar.owner_of))
        self._send_ranges(find_differing_ranges(destination.bytes, checksums.result(), host_checksums))

    def send_rest(self, head_start: HeadStart) -> None:
        """Take over what the host has got already, then send what has changed or was added since."""
        destination, what = self.destination, f"checking {self.destination.remote}"
        script = destination.shell_variables + shell_assignments(head_start=head_start.path) + _TAKE_HEAD_START_SCRIPT
        output = self.retry_policy.run(lambda: self.shell.run(script + self._list_codecs_script, what=what))
        if not output.text:
            self.send()
            return
        self.codec = choose_transfer_codec(self.file, destination.bytes, output.text.split())
        self._send_ranges(find_changed_ranges(Path(self.file.name), destination.sha256, head_start.checksums))

    def _send_ranges(self, ranges: Iterable[range]) -> None:
        for offsets in ranges:
            for offset in offsets[::PUSH_RANGE_BYTES]:
                self.retry_policy.run(partial(self._send_range, offset, offsets.stop))

    def _copy_on_host(self, similar: SimilarData) -> list[str]:
        """Write the data to the temporary file, and choose the codec; returns the checksums of its blocks."""
        size = self.destination.bytes
        values = shell_assignments(block=str(choose_block_bytes(size)), print_checksum=f"{CHECKSUM_FUNCTIONS}sum")
        values += shell_assignments(own_file=similar.own_file)
        values += shell_function("open_temporary_file", _OPEN_TEMPORARY_FILE_SCRIPT)
        values += shell_function("copy_own_file", _COPY_OWN_FILE_SCRIPT)
        copy = as_owner_script(similar.owner_of, self.destination.shell_variables + values + _COPY_SIMILAR_DATA_SCRIPT)
        script = f"{self._list_codecs_script}echo ----\n(\n{similar.print_script}) </dev/null 2>/dev/null | {copy}"
        root_shell, what = Shell(self.shell.host, self.shell.guard), f"writing {self.destination.remote}"
        timeout = timeout_for_bytes(size // _LOCAL_COPY_SPEEDUP)
        output = self.retry_policy.run(lambda: root_shell.run(script, timeout=timeout, what=what))
        codecs, _, checksums = output.text.partition("----")
        self.codec = choose_transfer_codec(self.file, size, codecs.split())
        return [line.partition(" ")[0] for line in checksums.strip().splitlines()]

    @property
    def _list_codecs_script(self) -> str:
        return list_codecs_script(TRANSFER_CODECS if self.may_compress else ())

    def _read_resume_offset(self) -> int:
        """Return the number of bytes that the host already has, and choose the codec for the rest."""
        script = self.destination.shell_variables + CHECKSUM_FUNCTIONS + _BEGIN_UPLOAD_SCRIPT + self._list_codecs_script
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
        offsets, destination = range(offset, min(offset + PUSH_RANGE_BYTES, end)), self.destination
        script, data = destination.shell_variables + write_range_script(offsets, self.codec), self._read_chunks(offsets)
        self.shell.run(
            script, stdin=data, timeout=timeout_for_bytes(len(offsets)), what=f"writing {destination.remote}"
        )
        self.retry_policy.record_progress()
        return offsets.stop

    def _read_chunks(self, offsets: range) -> Iterator[bytes]:
        for chunk in split_into_chunks(offsets):
            yield read_file_chunk(self.file, self.destination.sha256, chunk, self.codec)
            self.meter.update(chunk.stop, self.destination.bytes)

    def finish(self, *, is_last_attempt: bool) -> bool:
        """Verify the file and rename it into place; false if it is damaged and may be sent once more."""
        output = self.retry_policy.run(self._finish_once)
        if output.text != "damaged":
            return True
        if is_last_attempt:
            raise incomplete_transfer_error(
                self.shell, self.destination.remote, "the received data has a different SHA-256"
            )
        return False

    def _finish_once(self) -> ScriptOutput:
        script = self.destination.shell_variables + CHECKSUM_FUNCTIONS + _FINISH_UPLOAD_SCRIPT
        what = f"checking {self.destination.remote}"
        return self.shell.run(script, timeout=timeout_for_bytes(self.destination.bytes), what=what)


def _open_local_file(local: Path) -> BufferedReader:
    try:
        return local.open("rb")
    except OSError as error:
        raise InputError(
            f"{local} can't be read: {error.strerror}",
            state="none of it was sent",
            remedy="correct the path or its permissions, then run again",
        ) from error
