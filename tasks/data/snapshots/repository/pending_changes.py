"""The changes that wait on this machine for a store that has failed. Whatever reads data finds them here."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from tasks.base.config.cluster import Cluster
from tasks.base.run import current_run
from tasks.data.snapshots.capture.segment_backlog import list_backlog_segments, prepare_segment_backlog_dir
from tasks.data.snapshots.format.signing import load_trusted_public_keys
from tasks.data.snapshots.repository import Repository, open_repository
from tasks.data.snapshots.repository.run_signers import trust_signers_for_run


@contextmanager
def open_repository_with_pending_changes(
    cluster: Cluster, only: str = "", signers: Sequence[str] = (), *, only_latest: bool = False
) -> Iterator[Repository]:
    """Like :func:`~tasks.data.snapshots.repository.open_repository`, as if each store had got its backlog.

    This is all the data that can be restored. It must not decide what is deleted.

    Args:
        signers: Further signers whose data is trusted; by default those of the current flow run.
    """
    store_names, trusted_keys = [store.name for store in cluster.snapshots.stores], load_trusted_public_keys(cluster)
    # The backlog is listed before the stores: a segment that is uploaded meanwhile is then in at least one of the two
    # lists.
    backlog = list_backlog_segments(prepare_segment_backlog_dir(cluster), store_names, trusted_keys)
    with open_repository(cluster, only, only_latest=only_latest) as trusted_snapshots:
        repository = trust_signers_for_run(trusted_snapshots, signers or current_run().trusted_signers)
        catalogs = []
        for catalog in repository.catalogs:
            pending = [segment for segment in backlog if segment.store == catalog.store and not segment.is_untrusted]
            segments_by_key = {segment.key: segment for segment in (*pending, *catalog.segments)}
            catalogs.append(catalog.with_segments(segments_by_key.values()) if pending else catalog)
        yield replace(repository, catalogs=tuple(catalogs))
