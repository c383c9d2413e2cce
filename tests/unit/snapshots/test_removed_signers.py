"""A copy of the cluster file from before a signing key was removed does not trust that key."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import SettingHistory
from tasks.base.run import Run
from tasks.data.snapshots import judge_cluster_file, open_repository
from tasks.data.snapshots.format.signing import SigningKey, format_public_key
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.snapshots.store_builder import KEY, UNTRUSTED_KEY, add_stored_snapshot

LEAVER = UNTRUSTED_KEY


def load_file(directory: Path, *keys: SigningKey) -> Cluster:
    signing = f"{{trusted_keys: {list(map(format_public_key, keys))}}}"
    snapshots = f"{{stores: [{{name: local, directory: {directory}}}], signing: {signing}}}"
    return load_cluster_text(f"{MINIMAL}pki: {{state_dir: {directory}/state}}\nsnapshots: {snapshots}\n")


def back_up(directory: Path, *backups: tuple[SigningKey, Cluster]) -> list[str]:
    """Store a backup with each signer and file, which is confirmed, and return their ids."""
    history, store, ids = SettingHistory(), DirectoryStore("local", directory, "prod-a"), list[str]()
    for hours, (signer, cluster) in enumerate(backups):
        history, time = (
            judge_cluster_file(cluster, history).record([""]),
            datetime.now(UTC) - timedelta(hours=9 - hours),
        )
        ids.append(add_stored_snapshot(store, time, key=signer, setting_history=history.list_lines_for_stores()).id)
    return ids


def list_ids(cluster: Cluster, *signers: SigningKey, only_latest: bool = False) -> list[str]:
    with Run(), open_repository(cluster, only_latest=only_latest) as repository:
        (catalog,) = repository.with_signers(list(map(format_public_key, signers))).catalogs
        return sorted(entry.id for entry in catalog.entries)


@pytest.mark.parametrize("only_latest", [False, True])
def test_a_removed_key_stays_removed_whatever_it_signs_and_needs_the_option_of_a_lost_one(
    only_latest: bool, tmp_path: Path
) -> None:
    earlier, current = load_file(tmp_path, KEY, LEAVER), load_file(tmp_path, KEY)
    ids = back_up(tmp_path, (KEY, earlier), (KEY, current), *[(LEAVER, earlier)] * 6)
    assert list_ids(earlier, only_latest=only_latest) == ids[:2]
    assert list_ids(earlier, LEAVER, only_latest=only_latest) == ids


def test_a_key_is_trusted_if_it_is_new_or_its_return_was_confirmed(tmp_path: Path) -> None:
    both, one = load_file(tmp_path, KEY, LEAVER), load_file(tmp_path, KEY)
    assert back_up(tmp_path, (KEY, one), (LEAVER, both)) == list_ids(both)

    (directory := tmp_path / "returned").mkdir()
    both, one = load_file(directory, KEY, LEAVER), load_file(directory, KEY)
    assert back_up(directory, (LEAVER, both), (KEY, one), (KEY, both)) == list_ids(both)
