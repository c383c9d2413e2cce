"""Read the records in a file of a write-ahead log, of which any part may be damaged; and write such a file.

Format (server/storage/wal in etcd): a frame is its size (u64 little-endian, with the size of the padding in the last
byte) and a ``walpb.Record``, padded to a multiple of 8 bytes. A record has a kind, data, and the CRC-32C of its own
data and that of all records before it. The first record of a file has only the checksum to continue from.
"""

import errno
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

import google_crc32c

from tasks.base.protobuf import parse_message
from tasks.data.snapshots.database.contents import SECTOR_BYTES
from tasks.data.snapshots.database.messages import WalRecord

METADATA_RECORD, ENTRY_RECORD, STATE_RECORD, CHECKSUM_RECORD, SNAPSHOT_RECORD = 1, 2, 3, 4, 5

_HEADER_BYTES = 8
_HAS_PADDING = 0x80
#: The upper half of a frame's header, and the start of its record.
_FRAME_PATTERN = re.compile(rb"\0\0\0[\0\x81-\x87]\x08[\x01-\x05]\x10")
#: etcd allocates this size for a new file, and starts the next file as soon as it has filled it.
_FULL_FILE_BYTES = 64_000_000
_BLOCK_BYTES = 4096
_WINDOW_BYTES = 16 * _BLOCK_BYTES
#: Damaged frames may overlap, and each may claim the rest of the file. If they add up to this many times its size, the
#: rest is given up. Damage to what etcd has written stays far below that.
_MAX_DAMAGED_PASSES = 8


class LogRecord(NamedTuple):
    """A record that matches its checksum, and where its frame starts in the file."""

    kind: int
    data: bytes
    offset: int


class Interruption(NamedTuple):
    """A place in a file at which no record can be read.

    Args:
        cause: ``damage``; or, at the end of the records, ``torn`` if the file looks as it does when a power cut has
            interrupted a write, and ``full`` if the next file has to follow.
    """

    cause: Literal["damage", "torn", "full"]
    offset: int


class _Frame(NamedTuple):
    kind: int
    checksum: int
    data: bytes
    end: int


class _FileContent:
    """The bytes of a file, read as they are needed: all of them would be a third of a restore's memory.

    Blocks that the disk can't read are garbage: zeros would look like the end of the records.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._size = descriptor, os.fstat(descriptor).st_size
        self._window_start, self._window = 0, b""

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> bytes:
        start, end = part.start, min(part.stop, self._size)
        if start < self._window_start or end > self._window_start + len(self._window):
            self._window_start = start - start % _WINDOW_BYTES
            self._window = self._read(self._window_start, end + -end % _WINDOW_BYTES)
        return self._window[start - self._window_start : end - self._window_start]

    def _read(self, start: int, end: int) -> bytes:
        with suppress(OSError):
            data = os.pread(self._descriptor, end - start, start)
            if len(data) == min(end, self._size) - start:  # a read also ends early before a bad block
                return data
        return b"".join(_read_block(self._descriptor, offset) for offset in range(start, end, _BLOCK_BYTES))


def read_records(path: Path) -> Iterator[LogRecord | Interruption]:
    """Read a file of the log, and continue after each damaged part.

    Yields:
        The records and the interruptions, in order.

    Raises:
        OSError: The file can't be opened.
    """
    with path.open("rb", buffering=0) as file:
        yield from _parse_records(_FileContent(file.fileno()))


def _parse_records(content: _FileContent) -> Iterator[LogRecord | Interruption]:
    used_bytes = _count_used_bytes(content)
    if not used_bytes:
        yield Interruption("damage", 0)
        return
    offset, checksum, damaged_bytes = 0, 0, 0
    while offset < used_bytes:
        frame = _parse_frame(content, offset)
        if frame and offset == 0 and frame.kind == CHECKSUM_RECORD:
            offset, checksum = frame.end, frame.checksum
        elif frame and frame.checksum == google_crc32c.extend(checksum, frame.data):
            yield LogRecord(frame.kind, frame.data, offset)
            offset, checksum = frame.end, frame.checksum
        else:
            next_offset = _find_next_frame(content, offset, used_bytes)
            is_torn = next_offset == used_bytes and _ends_in_unwritten_sector(content, offset, used_bytes)
            yield Interruption("torn" if is_torn else "damage", offset)
            if (end := _get_frame_end(content, offset)) <= len(content):
                damaged_bytes += end - offset
            if next_offset == used_bytes or damaged_bytes > _MAX_DAMAGED_PASSES * len(content):
                return
            # If only the data of this record is damaged, its checksum is still the one that the next continues from.
            offset, checksum = next_offset, frame.checksum if frame else checksum
    if offset >= _FULL_FILE_BYTES:
        yield Interruption("full", offset)
    elif offset == len(content):  # etcd cuts off the allocated space together with a torn record
        yield Interruption("torn", offset)


def read_record_data(descriptor: int, offset: int) -> bytes:
    """Read the data of a record once more that :func:`read_records` has yielded.

    Raises:
        OSError: The disk reports an error, or returns something else this time.
    """
    header = os.pread(descriptor, _HEADER_BYTES, offset)
    frame = _parse_frame(os.pread(descriptor, _get_frame_end(header, 0), offset), 0)
    if frame is None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return frame.data


def write_records(path: Path, records: Iterable[tuple[int, bytes]]) -> None:
    """Write the first file of a new log.

    Args:
        records: The kind and the data of each.
    """
    checksum = 0
    with path.open("xb") as file:
        file.write(_encode_frame(WalRecord(type=CHECKSUM_RECORD, crc=checksum).SerializeToString()))
        for kind, data in records:
            checksum = google_crc32c.extend(checksum, data)
            file.write(_encode_frame(WalRecord(type=kind, crc=checksum, data=data).SerializeToString()))


def _encode_frame(record: bytes) -> bytes:
    padding = -len(record) % _HEADER_BYTES
    last_byte = _HAS_PADDING | padding if padding else 0
    return len(record).to_bytes(_HEADER_BYTES - 1, "little") + bytes([last_byte]) + record + bytes(padding)


def _count_used_bytes(content: _FileContent) -> int:
    """The size without the zeros at the end."""
    for offset in reversed(range(0, len(content), _WINDOW_BYTES)):
        window = content[offset : offset + _WINDOW_BYTES]
        if window != bytes(len(window)):  # rstrip would look at each byte by itself
            return offset + len(window.rstrip(b"\0"))
    return 0


def _read_block(descriptor: int, offset: int) -> bytes:
    try:
        return os.pread(descriptor, _BLOCK_BYTES, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b"\xff" * _BLOCK_BYTES


def _get_record_size(content: bytes | _FileContent, offset: int) -> int:
    return int.from_bytes(content[offset : offset + _HEADER_BYTES - 1], "little")


def _get_frame_end(content: bytes | _FileContent, offset: int) -> int:
    size = _get_record_size(content, offset)
    return offset + _HEADER_BYTES + size + -size % _HEADER_BYTES


def _parse_frame(content: bytes | _FileContent, offset: int) -> _Frame | None:
    """Parse the frame at this offset; None if there is none."""
    start, end = offset + _HEADER_BYTES, _get_frame_end(content, offset)
    if end > len(content):
        return None
    try:
        record = parse_message(WalRecord, content[start : start + _get_record_size(content, offset)])
    except ValueError:
        return None
    return _Frame(record.type, record.crc, record.data, end) if record.type and record.crc.bit_length() <= 32 else None


def _find_next_frame(content: _FileContent, offset: int, used_bytes: int) -> int:
    """The start of what looks like the next frame after a damaged one; ``used_bytes`` if there is none."""
    for block_start in range(offset + _HEADER_BYTES, used_bytes, _BLOCK_BYTES):
        block = content[block_start : min(block_start + _BLOCK_BYTES + _HEADER_BYTES, used_bytes)]
        for match in _FRAME_PATTERN.finditer(block):
            start = block_start + match.start() - _HEADER_BYTES // 2
            if start % _HEADER_BYTES == 0:
                return start
    return used_bytes


def _ends_in_unwritten_sector(content: _FileContent, offset: int, used_bytes: int) -> bool:
    """Whether a frame reaches into a sector that has only zeros, which etcd takes as a torn write, too."""
    first_unwritten_sector = used_bytes + -used_bytes % SECTOR_BYTES
    return first_unwritten_sector < _get_frame_end(content, offset) <= len(content)
