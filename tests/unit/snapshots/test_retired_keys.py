"""Which keys a store shows to be retired, if its manifests have no history of the settings, like those of 0.3.0."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyrage
import pytest
import yaml

from tasks.base.config.setting_history import PLAIN_DATA
from tasks.data.snapshots import judge_cluster_file
from tasks.data.snapshots.bundle.current_file import list_retired_keys, read_store_history
from tasks.data.snapshots.format.signing import format_public_key
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.snapshots.store_builder import KEY, UNTRUSTED_KEY, add_stored_snapshot

KEYS = {letter: str(pyrage.x25519.Identity.generate().to_public()) for letter in "ABC"}
SIGNERS = {"worker": KEY, "laptop": UNTRUSTED_KEY}


@pytest.mark.parametrize(
    ("backups", "recipients", "retired"),
    [
        pytest.param([], "A", "", id="first backup"),
        pytest.param(["A"], "B", "", id="rotation"),
        pytest.param(["A", "B"], "B", "", id="after a rotation"),
        pytest.param(["A", "B"], "A", "A", id="file from before a rotation"),
        pytest.param(["A", "B laptop"], "A", "A", id="rotation on another machine"),
        pytest.param(["A", "B", "A"], "A", "", id="after the decision to return"),
        pytest.param(["A", "B", "A"], "B", "B", id="file from before that decision"),
        pytest.param(["AB"], "A", "", id="a person leaves"),
        pytest.param(["AB", "A"], "AB", "B", id="file from before a person left"),
        pytest.param(["A", "AB", "A"], "AB", "B", id="a person came and left"),
        pytest.param(["A", "AB", "A laptop"], "AB", "", id="an outdated file has lacked a new key"),
        pytest.param(["-"], "A", "", id="encryption is turned on"),
        pytest.param(["-", "A"], "", "-", id="file from before encryption"),
        pytest.param(["A", "- laptop"], "A", "", id="a plain backup retires no key"),
        pytest.param(["B imported", "A"], "B", "", id="an import is older than its key"),
        pytest.param(["A", "B", "A future"], "B", "", id="a wrong clock retires no key"),
        pytest.param(["A", "B", "A future"], "A", "A", id="a wrong clock hides no retirement"),
    ],
)
def test_a_key_is_retired_once_later_backups_have_dropped_it(
    tmp_path: Path, backups: list[str], recipients: str, retired: str
) -> None:
    store, now = DirectoryStore("local", tmp_path, "prod-a"), datetime.now(UTC)
    for number, backup in enumerate(backups):
        letters, _, detail = backup.partition(" ")
        keys = tuple(KEYS[letter] for letter in letters.strip("-"))
        add_stored_snapshot(
            store,
            now + timedelta(days=number + (10 if detail == "future" else -10)),
            key=SIGNERS.get(detail, SIGNERS["worker"]),
            kind="imported" if detail == "imported" else "scheduled",
            encryption="age" if keys else "none",
            recipients=keys,
        )
    own_keys = [KEYS[letter] for letter in recipients]
    snapshots = {
        "encryption": {"recipients": own_keys},
        "signing": {"trusted_keys": [*map(format_public_key, SIGNERS.values())]},
    }
    cluster = load_cluster_text(MINIMAL + yaml.safe_dump({"snapshots": snapshots}))
    for only_for_keys in (False, True):
        status = judge_cluster_file(cluster, read_store_history(cluster, store, only_for_keys=only_for_keys))
        assert list_retired_keys(status, own_keys) == [KEYS.get(letter, PLAIN_DATA) for letter in retired]
    if backups and backups[-1].partition(" ")[0] == recipients:
        assert not status.outdated or "future" in backups[-1]
