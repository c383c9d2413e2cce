"""What a new snapshot records about the cluster file with which it is taken."""

from collections.abc import Collection, Iterable
from dataclasses import replace

from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import ENCRYPTION, SettingHistory, compare_with_history
from tasks.base.overrides import Override
from tasks.data.snapshots.bundle.current_file import judge_cluster_file, list_retired_keys
from tasks.data.snapshots.capture.withheld_uploads import check_no_retired_keys, read_history_for_upload
from tasks.data.snapshots.format.age_keys import load_recipients
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.machines.etcd.members import ManifestMember


class HistoryWriter:
    """Reads the history of the settings from each store of a snapshot, and adds it to the new manifests.

    Args:
        accept: For snapshot-backup, which makes its file the current one unless that is outdated: the words of
            ``--accept``. None for all other snapshots, which only pass the history on.
    """

    def __init__(self, cluster: Cluster, accept: Collection[str] | None) -> None:
        self._cluster, self._accept = cluster, accept
        self._histories = dict[str, SettingHistory]()  # of the stores that could be read, by name

    def read_store(self, store: SnapshotStore) -> None:
        """Read a store before its upload; threads may do so in parallel.

        Raises:
            UploadWithheld: The store gets no new data.
            StoreUnavailable: That is unknown.
        """
        if (history := read_history_for_upload(self._cluster, store)) is not None:
            self._histories[store.name] = history
        if Override.RETIRED_KEY not in (self._accept or ()):
            check_no_retired_keys(self._cluster, store.name, history)

    def is_file_outdated(self, members: Iterable[ManifestMember]) -> bool:
        """Whether the file stays outdated, according to the snapshot's members, and the stores read so far."""
        return self._decide(members)[1]

    def add_history(self, manifest: Manifest, store_name: str) -> Manifest:
        """Return the manifest for a store. If that can't be read, it gets no history, which would hide its own."""
        history, is_outdated = self._decide(manifest.members)
        lines = history.list_lines_for_stores() if store_name in self._histories else ()
        return replace(manifest, setting_history=lines, has_outdated_file=is_outdated)

    def _decide(self, members: Iterable[ManifestMember]) -> tuple[SettingHistory, bool]:
        names = [member.name for member in members]
        status = judge_cluster_file(self._cluster, *list(self._histories.values()), members=names)
        if self._accept is None:
            return status.history, bool(status.outdated)
        allows_retired_keys = Override.RETIRED_KEY in self._accept
        # A key that has leaked is retired by the next backup, even while other settings wait for a confirmation.
        confirmed_sections = [ENCRYPTION] if allows_retired_keys or not status.is_outdated_in(ENCRYPTION) else []
        has_retired_keys = bool(list_retired_keys(status, load_recipients(self._cluster.snapshots)))
        if Override.EARLIER_SETTINGS in self._accept and (allows_retired_keys or not has_retired_keys):
            confirmed_sections = [""]
        history = status.record(confirmed_sections)
        return history, bool(compare_with_history(status.file, history).outdated)
