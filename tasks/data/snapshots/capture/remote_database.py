"""Read small parts of a database on a host, such as its revision, without copying the database."""

import shlex
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, override

from tasks.base.untrusted_input import translate_parse_errors
from tasks.data.snapshots.database.bolt_file import META_PAGES_BYTES, BoltFile, BoltPage
from tasks.data.snapshots.database.contents import read_auth_status
from tasks.data.snapshots.segments.files import parse_record_revision
from tasks.errors import SnapshotDamaged
from tasks.machines.etcd.members import AuthStatus
from tasks.machines.ssh.download import read_file_range
from tasks.machines.ssh.shell import Shell

#: Bytes that are requested for a page, since its size is not known yet. Few are larger, and need a second request.
_FIRST_READ_BYTES = 64 << 10
#: The last leaf has a few of etcd's values, 1.5 MiB at most by default. Nothing else that is read comes close.
_MAX_READ_BYTES = 64 << 20
#: The way to a leaf has a few pages, and so has the list of etcd's dozen buckets.
_MAX_REQUESTS = 64


def read_remote_database_auth(shell: Shell, database: str) -> AuthStatus:
    """Read the status of the authentication; errors are those of :func:`read_remote_database_revision`."""
    with _open_remote_database(shell, database) as file:
        return read_auth_status(file)


def read_remote_database_revision(shell: Shell, database: str) -> int:
    """Read the revision of the newest record in the database of a stopped member; 0 if it has none.

    Raises:
        SnapshotDamaged: The file is not an etcd database, or a page on the way to that record is damaged.
        HostError: The file can't be read, or the host has failed.
    """
    with _open_remote_database(shell, database) as file:
        return parse_record_revision(file.last_key(b"key"))


@contextmanager
def _open_remote_database(shell: Shell, database: str) -> Iterator[BoltFile]:
    quoted = shlex.quote(database)
    script = f"stat -L -c %s -- {quoted}\nread_file {quoted} count={META_PAGES_BYTES}"
    size, _, start = shell.run(script, what=f"reading {database}").stdout.partition(b"\n")
    with tempfile.TemporaryFile(buffering=0) as sparse_copy:  # without a name, since a page may have secrets
        try:
            with translate_parse_errors(shell.host.name):
                sparse_copy.write(start)
                sparse_copy.truncate(int(size))
            file = _RemoteBoltFile(shell, database, sparse_copy)
        except (OSError, OverflowError) as error:  # a size that no file here can have
            message = f"{database} can't be read: {error}"
            raise SnapshotDamaged(message, host=shell.host.name, remedy="restore other data") from error
        with file:
            yield file


class _RemoteBoltFile(BoltFile):
    """A database whose pages are copied from its host into a sparse file when they are first read."""

    def __init__(self, shell: Shell, database: str, sparse_copy: IO[bytes]) -> None:
        self._shell, self._database, self._sparse_copy = shell, database, sparse_copy
        self._copied_ranges = [range(META_PAGES_BYTES)]
        super().__init__(Path(f"/proc/self/fd/{sparse_copy.fileno()}"))

    @override
    def damage_error(self, problem: str) -> SnapshotDamaged:
        return SnapshotDamaged(f"{self._database} {problem}", host=self._shell.host.name, remedy="restore other data")

    @override
    def _locate_page(self, page: int) -> BoltPage:
        if page < self.meta.pages:
            self._copy(page * self.meta.page_size, self.meta.page_size)
        extent = super()._locate_page(page)
        self._copy(extent.offset, extent.end - extent.offset)
        return extent

    def _copy(self, offset: int, count: int) -> None:
        if any(offset in copied and offset + count <= copied.stop for copied in self._copied_ranges):
            return
        count = max(count, _FIRST_READ_BYTES)
        if len(self._copied_ranges) > _MAX_REQUESTS or sum(map(len, self._copied_ranges)) + count > _MAX_READ_BYTES:
            raise self.damage_error("has more or larger pages on the way to one record than etcd writes")
        self._sparse_copy.seek(offset)
        self._sparse_copy.write(read_file_range(self._shell, self._database, offset, count))
        self._copied_ranges.append(range(offset, offset + count))
