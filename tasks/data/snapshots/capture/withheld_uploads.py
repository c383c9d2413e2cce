"""Which stores get no new data, because the wrong people might be able to read it.

That is so while the cluster file leaves the encryption open, or names a key that was retired. Such a store is still
read and still gets marks, and its retention pauses.
"""

from collections.abc import Collection, Iterable, Mapping

from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import PLAIN_DATA, SettingHistory
from tasks.base.config.snapshots import SnapshotSettings
from tasks.base.messages import Command, Message
from tasks.base.overrides import Override
from tasks.data.snapshots.bundle.current_file import judge_cluster_file, list_retired_keys, read_store_history
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.format.age_keys import EncryptionKeys, load_encryption_keys, load_recipients
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores, run_on_stores
from tasks.errors import InputError, StoreError, UploadWithheld

#: Seconds to wait for a store that does not respond, if another one has.
_PATIENCE_SECONDS = 10.0


def check_any_store_gets_data(settings: SnapshotSettings) -> None:
    """Check what is known without a request: that the keys are clear, and not all stores wait for a choice.

    Raises:
        UploadWithheld: No store would get a backup.
        InputError: The identity is invalid.
    """
    load_recipients(settings)
    errors = settings.encryption_choice_errors
    if errors and len(errors) == len(settings.stores):
        raise UploadWithheld("").caused_by(*errors.values())


def load_upload_keys(cluster: Cluster) -> EncryptionKeys | None:
    """Like :func:`~tasks.data.snapshots.format.age_keys.load_encryption_keys`, but recognize an outdated cluster file.

    Raises:
        UploadWithheld: Also if the identity fits no recipient, and a store shows that one of these was retired.
    """
    try:
        return load_encryption_keys(cluster.snapshots)
    except InputError as error:
        with open_cluster_stores(cluster) as stores:
            withheld = find_withheld_stores(cluster, stores, _PATIENCE_SECONDS)
        if not withheld:
            raise
        raise UploadWithheld(
            f"this cluster file has a key that later backups in {', '.join(withheld)} have dropped",
            remedy=Message("get the current cluster file; only if this one is right: ", error.remedy or ""),
        ).caused_by(error) from error


def check_store_gets_data(cluster: Cluster, store: SnapshotStore) -> None:
    """Check that new data may be written to a store with the encryption of this cluster file.

    Raises:
        UploadWithheld: It may not.
        StoreUnavailable: That is unknown.
    """
    check_no_retired_keys(cluster, store.name, read_history_for_upload(cluster, store, only_for_keys=True))


def read_history_for_upload(
    cluster: Cluster, store: SnapshotStore, *, only_for_keys: bool = False
) -> SettingHistory | None:
    """Do :func:`~.current_file.read_store_history` for a store that is to get data; None if it can't be listed.

    Raises:
        UploadWithheld: The store waits for a choice of encryption.
        StoreUnavailable: It does not respond.
    """
    if error := cluster.snapshots.encryption_choice_errors.get(store.name):
        raise error
    try:
        return read_store_history(cluster, store, only_for_keys=only_for_keys)
    except StoreError as error:
        if error.transient:  # an upload might succeed, and would make a retired key the current one
            raise
        return None  # write-only credentials can't list objects; the upload reports any other fault


def check_no_retired_keys(cluster: Cluster, store_name: str, history: SettingHistory | None) -> None:
    """Raise ``UploadWithheld`` if a store's history shows that a key of this cluster file was retired."""
    status = judge_cluster_file(cluster, history or SettingHistory())
    if retired_keys := list_retired_keys(status, load_recipients(cluster.snapshots)):
        raise _retired_keys_error(cluster, store_name, retired_keys)


def find_withheld_stores(
    cluster: Cluster, stores: Mapping[str, SnapshotStore], patience: float
) -> dict[str, StoreError]:
    """Do :func:`check_store_gets_data` in all stores, and return the errors by name.

    Args:
        patience: Seconds to wait for a store that does not respond.
    """
    _, errors = run_on_stores(stores, lambda store: check_store_gets_data(cluster, store), patience)
    return {name: error for name, error in errors.items() if isinstance(error, UploadWithheld)}


def list_withheld_stores(cluster: Cluster, catalogs: Iterable[Catalog]) -> dict[str, UploadWithheld]:
    """Like :func:`find_withheld_stores`, from catalogs that were read already."""
    settings = cluster.snapshots
    try:
        recipients = load_recipients(settings)
    except UploadWithheld as error:
        return {store.name: error for store in settings.stores}
    except InputError:  # the check of the keys reports an invalid identity
        return {}
    errors = settings.encryption_choice_errors
    for catalog in catalogs:
        retired_keys = list_retired_keys(judge_cluster_file(cluster, catalogs=[catalog]), recipients)
        if retired_keys and catalog.store not in errors:
            errors[catalog.store] = _retired_keys_error(cluster, catalog.store, retired_keys)
    return errors


def _retired_keys_error(cluster: Cluster, store_name: str, retired_keys: Collection[str]) -> UploadWithheld:
    if PLAIN_DATA in retired_keys:
        change = "would store plain data, and the backups there have been encrypted since"
    else:
        change = f"would encrypt for {', '.join(retired_keys)}, which later backups there have dropped"
    return UploadWithheld(
        f"store {store_name} gets no new backups, since this cluster file {change}",
        remedy=Message(
            "get the current cluster file; only if this one is right, run: ",
            Command("snapshot-backup", "--accept", Override.RETIRED_KEY, cluster=cluster),
        ),
    )
