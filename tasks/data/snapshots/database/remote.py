"""Read small parts of a database on a host, such as its revision, without copying the database."""

import shlex
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, override

from tasks.base.local.scratch import get_scratch_parent
from tasks.base.untrusted_input import translate_parse_errors
from tasks.data.snapshots.database.bolt_file import META_PAGES_BYTES, BoltFile, BoltPage
from tasks.errors import SnapshotDamaged, SnapshotError
from tasks.machines.ssh.download import read_file_range
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.transfer import TransferRetryPolicy

#: Bytes that are read of each page. That is all of it, except for the values of keys, which may have many megabytes.
_READ_BYTES = 64 << 10
#: The way to a leaf has a few pages, and so has the list of etcd's dozen buckets.
_MAX_REQUESTS = 64


@contextmanager
def open_remote_database(shell: Shell, database: str) -> Iterator[BoltFile]:
    """Open a database to read a few of its pages.

    Raises:
        SnapshotDamaged: The file is not an etcd database, or a page that is read is damaged.
        HostError: The file can't be read, or the host has failed.
        SnapshotError: This machine has no space for a few pages.
    """
    quoted = shlex.quote(database)
    script = f"stat -L -c %s -- {quoted}\nread_file {quoted} count={META_PAGES_BYTES}"
    output = TransferRetryPolicy().run(lambda: shell.run(script, what=f"reading {database}"))
    size, _, start = output.stdout.partition(b"\n")
    try:
        # Without a name, since a page may have secrets.
        with tempfile.TemporaryFile(dir=get_scratch_parent(), buffering=0) as sparse_copy:
            with translate_parse_errors(shell.host.name):
                sparse_copy.write(start)
                sparse_copy.truncate(int(size))
            with _RemoteBoltFile(shell, database, sparse_copy) as file:
                yield file
    except OSError as error:
        raise SnapshotError(
            f"{database} can't be read into {get_scratch_parent()} on this machine: {error.strerror}",
            host=shell.host.name,
            remedy="free up disk space there, then run again",
        ) from error


class _RemoteBoltFile(BoltFile):
    """A database whose pages are copied from its host into a sparse file when they are first read."""

    def __init__(self, shell: Shell, database: str, sparse_copy: IO[bytes]) -> None:
        self._shell, self._database, self._sparse_copy = shell, database, sparse_copy
        self._copied_offsets = set[int]()
        super().__init__(Path(f"/proc/self/fd/{sparse_copy.fileno()}"))

    @override
    def damage_error(self, problem: str) -> SnapshotDamaged:
        return SnapshotDamaged(f"{self._database} {problem}", host=self._shell.host.name, remedy="restore other data")

    @override
    def _locate_page(self, page: int) -> BoltPage:
        if page < self.meta.pages:
            self._copy(page * self.meta.page_size)
        return super()._locate_page(page)

    @override
    def _read_key(self, start: int, end: int) -> bytes:
        end = min(end, start + _READ_BYTES)
        if not any(offset <= start and end <= offset + _READ_BYTES for offset in self._copied_offsets):
            self._copy(start)
        return super()._read_key(start, end)

    def _copy(self, offset: int) -> None:
        if offset in self._copied_offsets:
            return
        if len(self._copied_offsets) >= _MAX_REQUESTS:
            raise self.damage_error("has more pages on the way to one record than etcd writes")
        self._sparse_copy.seek(offset)
        self._sparse_copy.write(read_file_range(self._shell, self._database, offset, _READ_BYTES))
        self._copied_offsets.add(offset)
