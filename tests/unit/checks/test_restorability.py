"""What check-cluster concludes from the stores about a restore."""

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from flows.runtime.inspection import judge_stores
from tasks.base.config.restore import DrillSettings
from tasks.data.snapshots import Manifest, VerificationLevel
from tasks.data.snapshots.format.marks import FailedDrill, write_mark
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.health.checks.backups import late_change_findings
from tests.support.members.member_facts import CURRENT_TIMELINE
from tests.support.members.verdicts import stored_backup_findings
from tests.support.snapshots.encryption import IDENTITY, OTHER_IDENTITY, RECIPIENT
from tests.support.snapshots.samples import sample_cluster
from tests.support.snapshots.segments import add_segments, make_changes
from tests.support.snapshots.store_builder import KEY, add_stored_snapshot, read_store_catalog

STRANGER = str(OTHER_IDENTITY.to_public())
NOW = datetime.now(UTC) - timedelta(hours=2)  # older backups are reported as unread
EARLIER = NOW - timedelta(days=1)
OPENED = EARLIER + timedelta(hours=1)


def judge(tmp_path: Path, *stores: DirectoryStore, **settings: Any) -> list[tuple[str, str]]:
    cluster = sample_cluster(tmp_path / "state", **settings)
    catalogs = [read_store_catalog(store) for store in stores]
    findings = stored_backup_findings(cluster, catalogs)
    return [(finding.level, str(finding.text)) for finding in findings]


@pytest.mark.parametrize(
    ("has_identity", "opened_for", "newest_for", "level", "text"),
    [
        (True, (), (RECIPIENT, STRANGER), "ok", "can decrypt"),
        (True, (RECIPIENT,), (STRANGER,), "error", "can't be decrypted with env:AGE_KEY"),
        (False, (), (RECIPIENT,), "warning", f"nobody has opened any of the encrypted backups since {NOW:%F}"),
        (False, (RECIPIENT,), (RECIPIENT,), "skipped", f"nobody has opened a backup since {OPENED:%F %R}"),
        (False, (RECIPIENT,), (RECIPIENT, STRANGER), "skipped", "nobody has opened a backup since"),
        (False, (RECIPIENT, STRANGER), (STRANGER,), "warning", "their key may not exist"),
    ],
)
def test_a_backup_counts_as_readable_only_if_one_of_its_keys_is_known_to_exist(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    has_identity: bool,
    opened_for: tuple[str, ...],
    newest_for: tuple[str, ...],
    level: str,
    text: str,
) -> None:
    if has_identity:
        monkeypatch.setenv("AGE_KEY", IDENTITY)
    store = DirectoryStore("local", tmp_path, "prod-a")
    add_stored_snapshot(
        store, EARLIER, level="opened", recipients=opened_for, encryption="age" if opened_for else "none"
    )
    add_stored_snapshot(store, NOW, encryption="age", recipients=newest_for)
    encryption = {"identity": "env:AGE_KEY", "copied_keys": (RECIPIENT,)}
    ((actual_level, actual_text),) = judge(tmp_path, store, encryption=encryption)
    assert actual_level == level
    assert text in actual_text


@pytest.mark.parametrize("has_identity", [True, False], ids=["another account of that machine", "key lost since"])
def test_a_key_that_only_the_machine_of_the_backups_has_used_may_be_lost_with_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_identity: bool
) -> None:
    if has_identity:
        monkeypatch.setenv("AGE_KEY", IDENTITY)
    store = DirectoryStore("local", tmp_path, "prod-a")
    add_stored_snapshot(store, NOW, level="opened", encryption="age", recipients=(RECIPIENT,))
    level, text = judge(tmp_path, store, encryption={"identity": "env:AGE_KEY"})[-1]
    assert level == "warning"
    assert "is not known to exist" in text


def test_a_store_without_the_newest_backup_is_named(tmp_path: Path) -> None:
    local, offsite = (DirectoryStore(name, tmp_path / name, "prod-a") for name in ("local", "offsite"))
    for store, taken in ((local, EARLIER), (offsite, EARLIER), (local, NOW)):
        add_stored_snapshot(store, taken)
    catalogs = [read_store_catalog(store) for store in (local, offsite)]
    results = judge_stores(sample_cluster(tmp_path / "state"), None, catalogs).results
    (findings,) = (result.findings for result in results if result.check.id == "backups/each-store")
    assert [finding.text for finding in findings] == ["the newest backup is not in offsite"]


@pytest.mark.parametrize(
    ("interval", "has_run", "minutes", "is_late"),
    [
        ("10s", False, 4, False),
        ("10s", False, 6, True),
        (None, False, 6, False),
        (None, True, 4, False),
        (None, True, 6, True),
        (None, True, 8 * 24 * 60, False),
    ],
)
def test_stored_changes_have_to_be_recent_if_the_cluster_file_asks_for_them_or_a_recorder_has_run(
    tmp_path: Path, interval: str | None, has_run: bool, minutes: int, is_late: bool
) -> None:
    store = DirectoryStore("local", tmp_path, "prod-a")
    add_stored_snapshot(store, NOW)
    if has_run:
        add_segments(store, make_changes(10, 20, EARLIER))
    cluster = sample_cluster(tmp_path / "state", continuous={"interval": interval} if interval else {})
    findings = late_change_findings(cluster, [read_store_catalog(store)], NOW.timestamp() + 60 * minutes)
    assert ["local has no changes after" in finding.text for finding in findings] == [True] * is_late


def fail_drill(store: DirectoryStore, manifest: Manifest, when: datetime) -> None:
    write_mark(store, FailedDrill.create(manifest, when, "etcd does not start"), KEY)


@pytest.mark.parametrize(
    ("add_drills", "levels"),
    [
        (lambda store, manifest: fail_drill(store, manifest, NOW), ["error"]),
        (lambda store, manifest: fail_drill(store, manifest, EARLIER), []),
        (lambda store, manifest: fail_drill(store, manifest, datetime.now(UTC) + timedelta(days=9)), []),
        (lambda store, _: add_stored_snapshot(store, NOW, level="restored", failure="damaged"), ["error", "warning"]),
    ],
    ids=["after the one that passed", "before it", "dated in the future", "with a damaged snapshot"],
)
def test_only_the_last_drill_counts(
    tmp_path: Path, add_drills: Callable[[DirectoryStore, Manifest], object], levels: list[str]
) -> None:
    store = DirectoryStore("local", tmp_path, "prod-a")
    manifest = add_stored_snapshot(store, EARLIER, level="restored")
    add_drills(store, manifest)
    assert [level for level, _ in judge(tmp_path, store)] == levels
    assert not read_store_catalog(store).entries[-1].invalid_reason


@pytest.mark.parametrize(
    ("days_ago", "level", "encryption", "is_overdue"),
    [
        pytest.param(10, "restored", {}, False, id="the weekly drill is a little late"),
        pytest.param(11, "restored", {}, True, id="it was missed"),
        pytest.param(10, "opened", {}, False, id="the first one is not due yet"),
        pytest.param(11, "opened", {}, True, id="there has never been one"),
        pytest.param(11, "opened", {"recipients": (RECIPIENT,)}, False, id="this worker runs none"),
    ],
)
def test_a_drill_that_has_left_no_record_is_reported_once_it_is_overdue(
    tmp_path: Path, days_ago: int, level: VerificationLevel, encryption: dict[str, Any], is_overdue: bool
) -> None:
    store = DirectoryStore("local", tmp_path, "prod-a")
    add_stored_snapshot(store, NOW - timedelta(days=days_ago), level=level)
    add_stored_snapshot(store, NOW, level="opened")
    settings = {"stores": ({"name": "local", "directory": str(tmp_path)},), "encryption": encryption}
    cluster = replace(sample_cluster(tmp_path / "state", **settings), drill=DrillSettings(schedule="0 5 * * 0"))
    findings = stored_backup_findings(cluster, [read_store_catalog(store)])
    texts = [str(finding.text) for finding in findings if finding.level == "warning"]
    assert any("no drill is recorded since" in text for text in texts) == is_overdue


@pytest.mark.parametrize(("days_ago", "is_overdue"), [(10, False), (11, True)])
def test_the_first_drill_is_overdue_although_retention_has_left_only_new_backups(
    tmp_path: Path, days_ago: int, is_overdue: bool
) -> None:
    store = DirectoryStore("local", tmp_path, "prod-a")
    timeline = replace(CURRENT_TIMELINE, number=int(f"{NOW - timedelta(days=days_ago):%Y%m%d%H%M%S}"))
    add_stored_snapshot(store, NOW, level="opened", timeline=timeline)
    cluster = sample_cluster(tmp_path / "state", stores=({"name": "local", "directory": str(tmp_path)},))
    cluster = replace(cluster, drill=DrillSettings(schedule="0 5 * * 0"))
    findings = stored_backup_findings(cluster, [read_store_catalog(store)])
    assert any("no drill is recorded since" in finding.text for finding in findings) == is_overdue
