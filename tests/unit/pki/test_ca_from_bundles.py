"""After a total loss, the CA is recovered from an intact bundle; and check-cluster says only what a bundle shows."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.data.cluster.authority import recover_ca
from tasks.data.cluster.state import build_cluster_state
from tasks.data.snapshots import open_repository
from tasks.data.snapshots.bundle.recovery_bundle import recovery_bundle_key
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.errors import Refused
from tasks.health.checks.restorability import bundle_findings
from tasks.machines.pki.authority import create_ca, load_ca
from tasks.operations.bootstrap.checks import check_no_backups_ignored
from tests.support.snapshots.bundles import make_bundle
from tests.support.snapshots.encrypted_backups import OBJECT_FAULTS, BackupMachine
from tests.support.snapshots.encryption import RECIPIENT

pytestmark = pytest.mark.slow


class BackupsWithCa(BackupMachine):
    """Three backups, the newest first; the oldest has a CA that was replaced since."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.ids = list[str]()
        for ages in ([30], [20, 10]):
            self.lose_state_dir()
            self.fingerprint = create_ca(self.cluster.pki, "prod-a", self.now).fingerprint
            for hours in ages:
                manifest = self.add_backup(hours, bundle=make_bundle(self.cluster), bundled_ca=self.fingerprint)
                self.ids.insert(0, manifest.id)

    def lose_state_dir(self) -> None:
        shutil.rmtree(self.directory / "state", ignore_errors=True)

    def damage_bundles(self, fault: str, count: int) -> None:
        """Damage this many copies of bundles, from the newest on."""
        copies = [(snapshot_id, store) for snapshot_id in self.ids for store in ("local", "offsite")]
        for snapshot_id, store in copies[:count]:
            OBJECT_FAULTS[fault](self.get_path(recovery_bundle_key(snapshot_id), store))

    def recover(self) -> tuple[str, Sequence[str]]:
        """Return the fingerprint of the recovered CA, and the warnings."""
        self.lose_state_dir()
        events = list[ProgressEvent]()
        with subscribe_to_progress(events.append):
            recover_ca(self.cluster, {})
        authority = load_ca(self.cluster.pki)
        warnings = [str(event.text) for event in events if event.kind == "warning"]
        return authority.fingerprint if authority else "", warnings


@pytest.fixture
def backups(tmp_path: Path) -> BackupsWithCa:
    return BackupsWithCa(tmp_path)


def test_an_intact_bundle_is_used_without_a_warning(backups: BackupsWithCa) -> None:
    assert backups.recover() == (backups.fingerprint, [])


@pytest.mark.parametrize("fault", OBJECT_FAULTS)
@pytest.mark.parametrize(("damaged_count", "used_index", "used_store"), [(1, 0, "offsite"), (2, 1, "local")])
def test_another_bundle_with_the_same_ca_is_used_and_named(
    backups: BackupsWithCa, fault: str, damaged_count: int, used_index: int, used_store: str
) -> None:
    backups.damage_bundles(fault, damaged_count)
    fingerprint, (warning,) = backups.recover()
    assert fingerprint == backups.fingerprint
    assert f"the bundle of {backups.ids[0]} in local" in warning
    assert f"that of {backups.ids[used_index]} in {used_store} is used instead" in warning


@pytest.mark.parametrize("fault", [*OBJECT_FAULTS, "the other store is gone"])
def test_a_ca_that_later_backups_may_have_replaced_is_not_taken_in_silence(backups: BackupsWithCa, fault: str) -> None:
    for snapshot_id in backups.ids[:2]:
        if fault in OBJECT_FAULTS:
            for store in ("local", "offsite"):
                OBJECT_FAULTS[fault](backups.get_path(manifest_key(snapshot_id), store))
        else:
            for info in list(backups.local.list("")):
                if snapshot_id in info.key:
                    backups.local.delete(info.key)
            shutil.rmtree(backups.directory / "offsite", ignore_errors=True)
    fingerprint, warnings = backups.recover()
    assert fingerprint not in ("", backups.fingerprint)
    assert "the CA may be outdated" in warnings[-1]


@pytest.mark.parametrize("fault", [*OBJECT_FAULTS, "no age key"])
def test_a_ca_that_cannot_be_read_is_reported_and_no_earlier_ca_is_taken(backups: BackupsWithCa, fault: str) -> None:
    if fault == "no age key":
        backups.configure(RECIPIENT, [])
    else:
        backups.damage_bundles(fault, 4)
    fingerprint, (warning,) = backups.recover()
    assert fingerprint == ""
    assert f"could not be recovered from a backup: the bundle of {backups.ids[0]} in local (and 3 others)" in warning


@pytest.mark.parametrize("fault", OBJECT_FAULTS)
@pytest.mark.parametrize(
    ("damaged_count", "levels", "text"),
    [
        (0, ["ok"], "the CA is in the recovery bundle of the newest backup"),
        (1, ["warning", "ok"], "the CA is in the recovery bundle of the newest backup"),
        (2, ["warning", "warning", "skipped"], "and in backups up to"),
        (4, ["warning", "warning", "skipped"], "state, until the next backup"),
    ],
)
def test_the_check_finds_the_ca_only_in_an_intact_bundle(
    backups: BackupsWithCa, fault: str, damaged_count: int, levels: list[str], text: str
) -> None:
    backups.damage_bundles(fault, damaged_count)
    with open_repository(backups.cluster) as repository:
        findings = list(bundle_findings(backups.cluster, {}, repository.catalogs))
    assert [finding.level for finding in findings] == levels
    assert text in findings[-1].text


def test_no_empty_cluster_is_created_without_the_ca_while_a_store_has_backups(backups: BackupsWithCa) -> None:
    """All are damaged, so that there is no ``latest``; but the CA would be recovered from their bundles."""
    for store in (backups.local, backups.offsite):
        for info in list(store.list("data/")):
            store.delete(info.key)
    backups.lose_state_dir()
    with pytest.raises(Refused):
        check_no_backups_ignored(build_cluster_state(backups.cluster, {}), accept=())
