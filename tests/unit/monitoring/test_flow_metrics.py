"""The metrics that flows publish: how they are derived from catalogs, facts and outcomes, and written to a file."""

import fcntl
import os
import re
import subprocess
import threading
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tasks.base.config.backup_age import max_backup_age_seconds
from tasks.base.config.cluster import Cluster
from tasks.base.config.monitoring import MonitoringSettings
from tasks.base.config.restore import DrillSettings
from tasks.base.config.snapshots import StoreSettings
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.format.marks import make_verification_mark, write_mark
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import EtcdFlowsError
from tasks.machines.ssh.shell import close_all_connections, open_shell
from tasks.operations.monitoring.flow_metrics import (
    METRIC_FAMILIES,
    MULTI_SUBJECT_GROUPS,
    MetricSample,
    MetricUpdate,
    build_metric_update,
    configured_limit_metrics,
    edit_remote_file,
    last_drill_metrics,
    merge_metric_updates,
    parse_metrics_textfile,
    publish_metric_updates,
    render_metrics_textfile,
    restore_result_metrics,
    run_result_metrics,
    store_metrics,
    unreadable_store_metrics,
)
from tests.support.config import etcd_specs
from tests.support.snapshots.segments import LINEAGE, MINUTE, add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import (
    KEY,
    NOW,
    TRUSTED,
    UNTRUSTED_KEY,
    add_stored_snapshot,
    read_store_catalog,
)

HOUR = timedelta(hours=1)
STORE = (("store", "local"),)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "backups", "prod-a")


def values_by_name(update: MetricUpdate | None) -> dict[str, float]:
    assert update is not None
    return {sample.name.removeprefix("etcd_flows_"): sample.value for sample in update.samples}


def cluster(**changes: Any) -> Cluster:
    default_cluster = etcd_specs.make_cluster()
    snapshot_settings = default_cluster.snapshots.replace(
        schedule="0 */6 * * *", stores=(StoreSettings(name="local", directory=Path("/srv")),)
    )
    return replace(default_cluster, snapshots=snapshot_settings, monitoring=MonitoringSettings(**changes))


def test_store_metrics_describe_the_newest_valid_backup(store: DirectoryStore) -> None:
    add_stored_snapshot(store, NOW - 3 * HOUR, level="opened")
    valid_backup = add_stored_snapshot(store, NOW - 2 * HOUR, pages=8)
    add_stored_snapshot(store, NOW - HOUR, key=UNTRUSTED_KEY)  # forged
    add_stored_snapshot(store, NOW - HOUR, 1, failure="a page is torn")
    add_stored_snapshot(store, NOW, kind="safety")  # before a restore: no backup of the schedule
    store.put("manifests/20261124T150000Z-00000009.json", b"noise")
    metrics = values_by_name(store_metrics(read_store_catalog(store), NOW + HOUR))
    assert metrics == {
        "store_readable": 1,
        "store_read_timestamp_seconds": (NOW + HOUR).timestamp(),
        "snapshots": 2,
        "snapshots_unsound": 3,
        "snapshots_with_lost_keys": 0,
        "snapshot_taken_timestamp_seconds": (NOW - 2 * HOUR).timestamp(),
        "snapshot_revision": 1000,
        "snapshot_database_bytes": valid_backup.db_bytes,
        "snapshot_stored_bytes": valid_backup.object_bytes,
        "snapshot_level": 1,
        "snapshots_verified_timestamp_seconds": (NOW - 2 * HOUR).timestamp(),
        "snapshot_verified_taken_timestamp_seconds": (NOW - 3 * HOUR).timestamp(),
    }


def test_an_empty_store_reports_no_snapshots(store: DirectoryStore) -> None:
    assert values_by_name(store_metrics(read_store_catalog(store), NOW)) == {
        "store_readable": 1,
        "store_read_timestamp_seconds": NOW.timestamp(),
        "snapshots": 0,
        "snapshots_unsound": 0,
        "snapshots_with_lost_keys": 0,
    }


def test_changes_are_stored_again_after_a_rollback(store: DirectoryStore) -> None:
    """Those of the restored cluster began later, and are over."""
    for lineage, started, minutes in ((LINEAGE, 30, 30), ("b0b", 20, 1)):
        base = add_base_snapshot(store, NOW - started * MINUTE, 100, etcd_cluster_id=lineage)
        start = NOW - started * MINUTE
        add_segments(
            store,
            make_changes(100, 150, start, lineage=f"{lineage}.{base}", ended=(start + minutes * MINUTE).timestamp()),
        )
    assert (
        values_by_name(store_metrics(read_store_catalog(store), NOW))["changes_stored_timestamp_seconds"]
        == NOW.timestamp()
    )


def test_metrics_of_removed_snapshots_are_dropped(store: DirectoryStore, tmp_path: Path) -> None:
    add_stored_snapshot(store, NOW, level="restored")
    before = merge_metric_updates((), [store_metrics(read_store_catalog(store), NOW)], {"local"})
    assert MetricSample("etcd_flows_snapshot_level", 3, STORE) in before
    empty = DirectoryStore("local", tmp_path / "empty", "prod-a")
    after = merge_metric_updates(before, [store_metrics(read_catalog(empty, "prod-a", TRUSTED), NOW + HOUR)], {"local"})
    assert MetricSample("etcd_flows_snapshots", 0, STORE) in after
    assert not [sample for sample in after if sample.name.startswith("etcd_flows_snapshot_")]


def test_an_unreadable_store_keeps_its_last_values_and_their_time(store: DirectoryStore) -> None:
    add_stored_snapshot(store, NOW)
    before = merge_metric_updates((), [store_metrics(read_store_catalog(store), NOW)], {"local"})
    after = merge_metric_updates(before, [unreadable_store_metrics("local")], {"local"})
    assert set(before) - set(after) == {MetricSample("etcd_flows_store_readable", 1, STORE)}
    assert set(after) - set(before) == {MetricSample("etcd_flows_store_readable", 0, STORE)}


def test_a_failed_run_keeps_the_time_of_the_last_success() -> None:
    samples = merge_metric_updates(
        (), [run_result_metrics("backup", NOW, 4.5), run_result_metrics("drill", NOW, 9.0)], ()
    )
    samples = merge_metric_updates(samples, [run_result_metrics("backup", NOW + HOUR, None)], ())
    metrics = {sample.name.removeprefix("etcd_flows_"): sample.value for sample in samples}
    assert (metrics["backup_success"], metrics["drill_success"]) == (0, 1)
    assert metrics["backup_ended_timestamp_seconds"] == (NOW + HOUR).timestamp()
    assert metrics["backup_succeeded_timestamp_seconds"] == NOW.timestamp()
    assert metrics["backup_duration_seconds"] == 4.5


def test_a_failed_restore_drops_the_durations_of_an_earlier_one() -> None:
    samples = merge_metric_updates((), [restore_result_metrics(NOW, succeeded=True, writable=8.0, verified=9.0)], ())
    samples = merge_metric_updates(
        samples, [restore_result_metrics(NOW + HOUR, succeeded=False, writable=None, verified=None)], ()
    )
    assert {sample.name for sample in samples} == {
        "etcd_flows_restore_success",
        "etcd_flows_restore_ended_timestamp_seconds",
    }


def test_drills_run_elsewhere_are_found_in_the_stores(store: DirectoryStore) -> None:
    assert last_drill_metrics([read_store_catalog(store)]) is None
    manifest = add_stored_snapshot(store, NOW)
    write_mark(store, make_verification_mark(manifest, "restored", NOW, seconds=12.0), KEY)
    write_mark(store, make_verification_mark(manifest, "restored", NOW + HOUR, failure="a key is missing"), KEY)
    write_mark(
        store, make_verification_mark(manifest, "restored", NOW + 2 * HOUR, seconds=1.0), UNTRUSTED_KEY
    )  # forged
    metrics = last_drill_metrics([read_store_catalog(store)])
    assert values_by_name(metrics) == {
        "drill_success": 0,
        "drill_ended_timestamp_seconds": (NOW + HOUR).timestamp(),
        "drill_succeeded_timestamp_seconds": NOW.timestamp(),
        "drill_duration_seconds": 12.0,
    }
    assert metrics is not None
    # Could not be run, so no store has a record of it.
    local_metrics = run_result_metrics("drill", NOW + 3 * HOUR, None)
    assert set(merge_metric_updates((), [local_metrics, metrics], ())) == set(local_metrics.samples)
    assert set(metrics.samples) <= set(
        merge_metric_updates(run_result_metrics("drill", NOW - HOUR, 3.0).samples, [metrics], ())
    )


def test_metrics_of_removed_stores_and_members_are_dropped() -> None:
    old = (
        build_metric_update("store", "former", {"snapshots": 2}),
        build_metric_update("member", "etcd-09", {"clock_offset_seconds": 1.0}),
    )
    samples = merge_metric_updates((), [*old, run_result_metrics("backup", NOW, 1.0)], {"former", "etcd-09"})
    assert {sample.subject for sample in samples} == {"", "former", "etcd-09"}
    assert {sample.subject for sample in merge_metric_updates(samples, (), {"local", "etcd-01"})} == {""}


@pytest.mark.parametrize(
    ("schedule", "configured_age", "hours"),
    [("0 */6 * * *", None, 9), ("0 3 * * 1-5", None, 108), (None, None, 36), ("0 */6 * * *", "2h", 2)],
)
def test_the_maximum_backup_age_follows_the_cluster_file(
    schedule: str | None, configured_age: str | None, hours: float
) -> None:
    default_cluster = cluster(alerts={"backup_age": configured_age})
    assert (
        max_backup_age_seconds(replace(default_cluster, snapshots=default_cluster.snapshots.replace(schedule=schedule)))
        == hours * 3600
    )


def test_limits_in_the_cluster_file_are_published() -> None:
    assert values_by_name(
        configured_limit_metrics(replace(cluster(), drill=DrillSettings(rto=timedelta(minutes=15))), NOW)
    ) == {
        "rto_target_seconds": 900,
        "backup_age_limit_seconds": 9 * 3600,
        "drill_age_limit_seconds": 35 * 86400,
        "written_timestamp_seconds": NOW.timestamp(),
    }
    assert "rto_target_seconds" not in values_by_name(configured_limit_metrics(cluster(), NOW))


_MANY = {"store": "local", "member": "etcd-01"}


@st.composite
def samples(draw: st.DrawFn) -> MetricSample:
    family = draw(st.sampled_from(METRIC_FAMILIES))
    labels: list[tuple[str, str]] = (
        [(family.group, _MANY[family.group])] if family.group in MULTI_SUBJECT_GROUPS else []
    )
    if "certificate" in family.name:
        labels.append(("certificate", draw(st.text('aä"\\\n{}=, ', max_size=8))))
    value = draw(st.floats(allow_nan=False) | st.integers(0, 2**53).map(float))
    return MetricSample(family.name, value, tuple(sorted(labels)))


@settings(suppress_health_check=[HealthCheck.too_slow])  # the first draw of all reads all modules
@given(st.lists(samples(), unique_by=lambda sample: (sample.name, sample.labels)))
def test_written_metrics_are_parsed_unchanged(given_samples: list[MetricSample]) -> None:
    text = render_metrics_textfile("prod-a", given_samples)
    assert set(parse_metrics_textfile(text)) == set(given_samples)
    assert (
        render_metrics_textfile("prod-a", merge_metric_updates(parse_metrics_textfile(text), (), _MANY.values()))
        == text
    )


def test_times_are_not_rounded() -> None:
    at = datetime(2026, 11, 24, 14, 30, 0, 250000, tzinfo=UTC)
    (sample,) = parse_metrics_textfile(
        render_metrics_textfile("prod-a", [MetricSample("etcd_flows_backup_ended_timestamp_seconds", at.timestamp())])
    )
    assert sample.value == at.timestamp()


def test_the_local_file_is_complete_world_readable_and_edited_under_a_lock(tmp_path: Path) -> None:
    monitored_cluster = cluster(textfile_directory=tmp_path)
    settings_with_stores = monitored_cluster.snapshots.replace(
        stores=tuple(StoreSettings(name=f"s{n}", directory=Path("/srv")) for n in range(8))
    )
    monitored_cluster = replace(monitored_cluster, snapshots=settings_with_stores)
    updates = [build_metric_update("store", f"s{number}", {"snapshots": number}) for number in range(8)]
    threads = [
        threading.Thread(target=publish_metric_updates, args=(monitored_cluster, [update], pytest.fail))
        for update in updates
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    (file,) = (path for path in tmp_path.iterdir() if not path.name.endswith(".lock"))
    assert file.name == "etcd_flows_prod-a.prom"
    assert file.stat().st_mode & 0o777 == 0o644
    assert {sample.subject: sample.value for sample in parse_metrics_textfile(file.read_text())} == {
        f"s{n}": n for n in range(8)
    }


def test_an_invalid_file_is_replaced_with_a_warning(tmp_path: Path) -> None:
    file = tmp_path / "etcd_flows_prod-a.prom"
    file.write_bytes(b"etcd_flows_snapshots{\xff\n")
    words: list[str] = []
    publish_metric_updates(cluster(textfile_directory=tmp_path), [run_result_metrics("backup", NOW, 1.0)], words.append)
    assert "can't be read" in words[0]
    assert len(parse_metrics_textfile(file.read_text())) == 4


@pytest.mark.parametrize("impossible_time", ["+Inf", "NaN", "99999999999"])
def test_an_impossible_time_in_the_file_does_not_hide_later_runs(tmp_path: Path, impossible_time: str) -> None:
    file, monitored_cluster = tmp_path / "etcd_flows_prod-a.prom", cluster(textfile_directory=tmp_path)
    publish_metric_updates(monitored_cluster, [run_result_metrics("backup", NOW, 1.0)], pytest.fail)
    expected = file.read_text()
    file.write_text(re.sub(r"(?m)^(\w+_timestamp_seconds\S*) .*$", rf"\1 {impossible_time}", expected))
    assert file.read_text() != expected
    publish_metric_updates(monitored_cluster, [run_result_metrics("backup", NOW, 1.0)], lambda warning: None)
    assert file.read_text() == expected


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize(
    "attack",
    [
        "ln -s ../../roots/file textfile/.etcd_flows_prod-a.prom.lock",
        "ln -s ../../roots/missing textfile/.etcd_flows_prod-a.prom.lock",
        "ln -s ../../roots/file textfile/etcd_flows_prod-a.prom",
        "mkfifo textfile/.etcd_flows_prod-a.prom.lock",
        "mkfifo textfile/etcd_flows_prod-a.prom",
        "rmdir textfile; ln -s ../roots textfile",
    ],
)
@pytest.mark.timeout(20)
def test_the_owner_of_the_directory_gets_nothing_of_roots(tmp_path: Path, attack: str) -> None:
    setup = "mkdir -p roots theirs/textfile; echo 'only for root' >roots/file; cd theirs"
    subprocess.run(f"{setup}; {attack}; chown -hR 1234 .", shell=True, cwd=tmp_path, check=True)
    monitored_cluster = cluster(textfile_directory=tmp_path / "theirs/textfile")
    with pytest.raises(EtcdFlowsError, match="could not write"):
        publish_metric_updates(monitored_cluster, [run_result_metrics("backup", NOW, 1.0)], pytest.fail)
    assert {file.name: file.read_text() for file in (tmp_path / "roots").iterdir()} == {"file": "only for root\n"}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("link_owner", [0, 1234])
def test_a_link_to_the_directory_is_followed_if_it_is_roots_or_its_owners(tmp_path: Path, link_owner: int) -> None:
    script = f"mkdir theirs; chown 1234 theirs; ln -s theirs link; chown -h {link_owner} link"
    subprocess.run(script, shell=True, cwd=tmp_path, check=True)
    updates = [run_result_metrics("backup", NOW, 1.0)]
    publish_metric_updates(cluster(textfile_directory=tmp_path / "link"), updates, pytest.fail)
    assert [file.stat().st_uid for file in (tmp_path / "theirs").iterdir()] == [1234, 1234]


@pytest.mark.timeout(20)
def test_a_lock_that_is_never_released_stops_no_flow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tasks.operations.monitoring.flow_metrics._LOCK_SECONDS", 0.1, raising=False)
    with (tmp_path / ".etcd_flows_prod-a.prom.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(EtcdFlowsError, match="another process has held its lock"):
            publish_metric_updates(cluster(textfile_directory=tmp_path), [], pytest.fail)


def test_a_missing_directory_is_not_created(tmp_path: Path) -> None:
    with pytest.raises(EtcdFlowsError, match=r"could not write .*: No such file") as excinfo:
        publish_metric_updates(
            cluster(textfile_directory=tmp_path / "typo"), [run_result_metrics("backup", NOW, 1.0)], pytest.fail
        )
    assert "monitoring.textfile_directory" in (excinfo.value.remedy or "")
    assert not (tmp_path / "typo").exists()


@pytest.mark.parametrize("monitoring", [None, MonitoringSettings()], ids=["no monitoring", "no directory"])
def test_nothing_is_written_without_a_configured_directory(
    monitoring: MonitoringSettings | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A default directory could be anywhere, so the test records which files are opened."""
    opened_paths = list[str]()
    real_open = os.open

    def record_open(path: str, *args: Any, **kwargs: Any) -> int:
        opened_paths.append(str(path))
        return real_open(path, *args, **kwargs)

    updates = [run_result_metrics("backup", NOW, 1.0)]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "open", record_open)
    publish_metric_updates(replace(cluster(), monitoring=monitoring), updates, pytest.fail)
    assert opened_paths == []
    assert list(tmp_path.iterdir()) == []

    publish_metric_updates(cluster(textfile_directory=tmp_path), updates, pytest.fail)
    assert opened_paths, "the test would not notice a write"


def test_concurrent_edits_of_the_remote_file_are_not_lost(tmp_path: Path) -> None:
    local_host = replace(etcd_specs.make_host("watcher"), ssh=etcd_specs.LOCAL.replace(sudo="none"))
    file = tmp_path / "etcd_flows_prod-a.prom"
    concurrent_edits: list[str] = []

    def edit(text: str) -> str:
        if not concurrent_edits:
            file.write_text("another run was quicker\n")
        concurrent_edits.append(text)
        return text + "ours\n"

    try:
        with open_shell(local_host) as shell:
            edit_remote_file(shell, str(file), edit)
        assert concurrent_edits == ["", "another run was quicker\n"]
        assert file.read_text() == "another run was quicker\nours\n"
        assert file.stat().st_mode & 0o777 == 0o644
        with open_shell(local_host) as shell, pytest.raises(EtcdFlowsError):
            edit_remote_file(shell, str(tmp_path / "typo" / "x.prom"), lambda text: text)
        assert not (tmp_path / "typo").exists()
    finally:
        close_all_connections()
