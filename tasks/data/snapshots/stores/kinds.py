"""The kinds of stores. A new kind has a module in this package, its settings in the cluster file, and a line here."""

import pkgutil
from pathlib import Path

from tasks.base.config.snapshots import StoreSettings
from tasks.data.snapshots.stores.base import SnapshotStore

#: The class of each kind, by its key in the cluster file. Only the kinds that a cluster has are imported.
STORE_CLASSES = {
    "directory": "tasks.data.snapshots.stores.directory:DirectoryStore",
    "s3": "tasks.data.snapshots.stores.s3:S3Store",
    "azure": "tasks.data.snapshots.stores.azure:AzureStore",
}


def create_store_client(settings: StoreSettings, cluster_name: str, state_dir: Path | None = None) -> SnapshotStore:
    """Create the client of a store, with the cluster's name as its folder. Sends no requests.

    Args:
        state_dir: The cluster's state directory on this machine, see
            :func:`tasks.base.local.state_dir.cluster_state_dir`.
    """
    kind = next(kind for kind in STORE_CLASSES if getattr(settings, kind) is not None)
    store_class = pkgutil.resolve_name(STORE_CLASSES[kind])
    record_file = state_dir / "stores" / settings.name if state_dir else None
    store: SnapshotStore = store_class(settings.name, getattr(settings, kind), cluster_name, record_file)
    return store
