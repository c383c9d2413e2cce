"""Repositories around stores that a test has created, with keys that are in no file."""

from dataclasses import dataclass, replace

from tasks.base.config.release import ReleaseSpec
from tasks.data.snapshots import Repository
from tasks.data.snapshots.format.age_keys import DecryptionKeys
from tasks.data.snapshots.format.signing import SigningKey
from tasks.data.snapshots.stores.base import SnapshotStore
from tests.support.config.etcd_specs import make_cluster
from tests.support.snapshots.store_builder import KEY


@dataclass(frozen=True)
class _RepositoryWithKeys(Repository):
    decryption_keys: DecryptionKeys | None = None
    signing_key: SigningKey = KEY


def make_repository(
    store: SnapshotStore,
    keys: DecryptionKeys | None = None,
    *,
    signing_key: SigningKey = KEY,
    release: ReleaseSpec | None = None,
) -> Repository:
    """Return a repository that reads from one store, and writes marks to it. It has no catalog."""
    cluster = replace(make_cluster(), release=release) if release else make_cluster()
    return _RepositoryWithKeys(cluster, {store.name: store}, (), {}, keys, signing_key)


def with_age_keys(repository: Repository, keys: DecryptionKeys | None) -> Repository:
    """Return the repository with these keys, instead of those that its cluster file refers to."""
    return _RepositoryWithKeys(repository.cluster, repository.stores, repository.catalogs, repository.failed, keys)
