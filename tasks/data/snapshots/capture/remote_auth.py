"""Read the status of etcd's authentication from a database on a host, without copying the database."""

from __future__ import annotations

import tempfile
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
    """Copy the few pages that lead to the bucket ``auth`` into a sparse file, and read that.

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
                if root := BUCKET_HEADER.unpack_from(file.buckets().get(b"auth", bytes(BUCKET_HEADER.size)))[0]:
                    copy_page(root)
        except (OSError, OverflowError) as error:  # a size or a page number that no file here can have
            message = f"{database} can't be read: {error}"
            raise SnapshotDamaged(message, host=shell.host.name, remedy="restore other data") from error
        return read_database_auth(path)
