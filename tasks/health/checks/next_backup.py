"""Whether the stores would accept the next backup. That the newest one is recent does not show it."""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.local.state_dir import cluster_state_dir, write_file_atomically
from tasks.base.messages import Command, Message
from tasks.base.output.promises import IS_BACKED_UP
from tasks.base.output.units import format_size, format_time
from tasks.data.snapshots import Catalog
from tasks.errors import EtcdFlowsError, PkiError, StoreError
from tasks.health.model import Check
from tasks.health.observe import stored_catalogs

#: File in the state directory with the error of the last backup that no store accepted. Its time is that of the run.
_REFUSAL_FILE = "refused-backup"


def _space_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Retention runs after a backup, so a directory needs space for one more. Buckets do not report theirs."""
    directories = {store.name: store.directory for store in cluster.snapshots.stores}
    for catalog in catalogs:
        directory, newest = directories.get(catalog.store), catalog.newest_backup
        if directory is None or newest is None:
            continue
        try:
            usage = shutil.disk_usage(directory)
        except OSError as error:
            yield Finding.skipped(f"the free space in {catalog.store} is unknown: {error.strerror}")
            continue
        if usage.total and usage.free < newest.manifest.object_bytes:  # some network file systems report no size
            text = (
                f"{catalog.store} is full: {format_size(usage.free)} are free in {directory}, and the newest backup "
                f"has {format_size(newest.manifest.object_bytes)}"
            )
            remedy = Message("free up disk space there, and run: ", Command("snapshot-backup", cluster=cluster))
            yield Finding.warning(text, remedy)


@contextmanager
def note_refused_backup(cluster: Cluster) -> Iterator[None]:
    """Remember on this machine if the stores make the block fail: they can't record that themselves."""
    try:
        yield
    except EtcdFlowsError as error:
        if _is_caused_by_store(error):
            with suppress(PkiError):  # the error of the backup matters more
                write_file_atomically(_refusal_path(cluster), str(error.message).encode(), 0o600)
        raise


def _is_caused_by_store(error: EtcdFlowsError) -> bool:
    return isinstance(error, StoreError) or any(map(_is_caused_by_store, error.causes))


def _refusal_path(cluster: Cluster) -> Path:
    return cluster_state_dir(cluster) / _REFUSAL_FILE


def _refused_backup_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield the refusal until a later backup, from any machine, is stored."""
    try:
        path = _refusal_path(cluster)
        refused_at, reason = path.stat().st_mtime, path.read_text(errors="replace")
    except OSError, PkiError:  # none was refused, or this machine has no state directory
        return
    backup_times = [catalog.newest_backup.manifest.started for catalog in catalogs if catalog.newest_backup]
    if backup_times and max(backup_times) < refused_at:
        text = f"the last backup failed at {format_time(refused_at)}: {reason}"
        yield Finding.warning(text, Message("correct that, and run: ", Command("snapshot-backup", cluster=cluster)))


CHECKS = (
    Check("backups/space", stored_catalogs, _space_findings, selections=("stores",), warning_breaks=(IS_BACKED_UP,)),
    Check(
        "backups/last-run",
        stored_catalogs,
        _refused_backup_findings,
        selections=("stores",),
        warning_breaks=(IS_BACKED_UP,),
    ),
)
