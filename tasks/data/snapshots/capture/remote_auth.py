"""Read small buckets of a database on a host, such as that of etcd's authentication, without copying the database."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tasks.data.snapshots.database.bolt_file import BUCKET_HEADER, META_PAGES_BYTES, BoltFile
from tasks.data.snapshots.database.contents import read_database_auth
from tasks.errors import SnapshotDamaged
from tasks.machines.etcd.members import AuthStatus
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.transfer import read_file_range

#: The list of etcd's dozen buckets, with the small ones inline, never has more leaves, nor one with more pages.
_MAX_LEAVES, _MAX_PAGES_PER_LEAF = 16, 4


def read_remote_database_auth(shell: Shell, database: str, size: int, scratch: Path) -> AuthStatus:
    """Read the status of the authentication; see :func:`copy_remote_bucket`."""
    with copy_remote_bucket(shell, database, size, b"auth", scratch) as path:
        return read_database_auth(path)


@contextmanager
def copy_remote_bucket(shell: Shell, database: str, size: int, bucket: bytes, scratch: Path) -> Iterator[Path]:
    """Copy the few pages that lead to a bucket of one page into a sparse file, which exists during the block.

    Args:
        database: Its path on the host.
        size: Its bytes.
        scratch: Private directory for that file.

    Raises:
        EtcdFlowsError: The host has failed, or the database is damaged.
    """
    with tempfile.NamedTemporaryFile(dir=scratch, buffering=0) as sparse:
        path = Path(sparse.name)

        def copy_range(offset: int, count: int) -> None:
            sparse.seek(offset)
            sparse.write(read_file_range(shell, database, offset, count))

        def copy_page(page: int) -> None:
            copy_range(page * meta.page_size, _MAX_PAGES_PER_LEAF * meta.page_size)

        try:
            sparse.truncate(size)
            copy_range(0, META_PAGES_BYTES)
            with BoltFile(path) as file:
                meta = file.meta
                copy_page(meta.root)
                for _, child in (file.child_pages(meta.root) or [])[:_MAX_LEAVES]:
                    copy_page(child)
                if root := BUCKET_HEADER.unpack_from(file.buckets().get(bucket, bytes(BUCKET_HEADER.size)))[0]:
                    copy_page(root)
        except (OSError, OverflowError) as error:  # a size or a page number that no file here can have
            message = f"{database} can't be read: {error}"
            raise SnapshotDamaged(message, host=shell.host.name, remedy="restore other data") from error
        yield path
