"""What backups record about their cluster files, and what the next file counts as."""

import socket
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyrage
import pytest

from tasks.base.config.cluster import Cluster
from tasks.data.snapshots import Manifest, judge_cluster_file
from tasks.data.snapshots.bundle import current_file
from tasks.data.snapshots.bundle.current_file import list_retired_keys, read_store_history
from tasks.data.snapshots.capture.history_writer import HistoryWriter
from tasks.data.snapshots.format.signing import format_public_key
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.config.cluster_files import FILE, MINIMAL, load_cluster_text
from tests.support.snapshots.store_builder import KEY, TRUSTED, UNTRUSTED_KEY, add_stored_snapshot

KEYS = {letter: str(pyrage.x25519.Identity.generate().to_public()) for letter in "ABC"}


def load_file(text: str = "", letters: str = "A") -> Cluster:
    recipients = ", ".join(KEYS[letter] for letter in letters)
    signing = f"{{trusted_keys: ['{TRUSTED}', '{format_public_key(UNTRUSTED_KEY)}']}}"
    return load_cluster_text(
        f"{MINIMAL}snapshots: {{encryption: {{recipients: [{recipients}]}}, signing: {signing}}}\n{text}"
    )


def back_up(cluster: Cluster, directory: Path, hour: int = 0) -> Manifest:
    (directory / "x").mkdir(parents=True, exist_ok=True)
    store, writer = DirectoryStore("local", directory, "prod-a"), HistoryWriter(cluster, ())
    time = datetime.now(UTC) - timedelta(hours=20 - hour)
    writer.read_store(store)
    manifest = writer.add_history(add_stored_snapshot(DirectoryStore("x", directory / "x", "prod-a"), time), "local")
    recipients = cluster.snapshots.encryption.recipients
    add_stored_snapshot(store, time, encryption="age", recipients=recipients, setting_history=manifest.setting_history)
    return manifest


@pytest.mark.parametrize(
    "text",
    [
        "etcd: {extra: {ETCD_AUTH_TOKEN: SECRET}}",
        "restore: {before_stop: [{name: stop, command: 'login ${A:-SECRET}'}]}",
        "maintenance: {before_restart: 'login ${A:-SECRET}', after_restart: 'login ${A:-SECRET}'}",
        "receivers: [{name: chat, webhook: {url: 'https://example.com/${A:-SECRET}'}}]",
    ],
)
def test_a_manifest_does_not_depend_on_extra_settings_or_on_text_from_the_environment(
    text: str, tmp_path: Path
) -> None:
    first, second = (back_up(load_file(text.replace("SECRET", word)), tmp_path / word) for word in ("one", "two"))
    assert first.setting_history == second.setting_history != ()


def test_only_hosts_that_have_had_monitoring_make_a_file_without_it_outdated(tmp_path: Path) -> None:
    monitored, cluster = load_file("monitoring: {host: {machine: a}}"), load_file()
    back_up(monitored, tmp_path)
    assert not back_up(cluster, tmp_path, 1).has_outdated_file
    assert judge_cluster_file(cluster, judge_cluster_file(monitored).record()).is_outdated_in("monitoring")


@pytest.mark.parametrize(
    ("backups", "retired"),
    [
        (["A", "AB", "AC"], "B"),
        (["A", "AB", "AC laptop"], "B"),
        (["A", "AB", "A"], "B"),
        (["AB", "A laptop"], "B"),
        (["A", "AB", "ABC", "AC laptop"], "B"),
        (["A", "AB", "A laptop"], ""),  # a copy from before B was added
    ],
)
def test_the_next_backup_retires_a_key_without_a_confirmation(
    backups: list[str], retired: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outdated = []
    for hour, backup in enumerate(backups):
        letters, _, machine = backup.partition(" ")
        monkeypatch.setattr(current_file, "load_signing_key", lambda _, key=UNTRUSTED_KEY if machine else KEY: key)
        outdated.append(back_up(load_file(letters=letters), tmp_path, hour).has_outdated_file)
    assert any(outdated) == (not retired)
    cluster = load_file(letters="AB")
    status = judge_cluster_file(cluster, read_store_history(cluster, DirectoryStore("local", tmp_path, "prod-a")))
    assert list_retired_keys(status, [KEYS["A"], KEYS["B"]]) == [KEYS[letter] for letter in retired]


def test_a_key_is_retired_that_only_an_otherwise_outdated_file_has_had(tmp_path: Path) -> None:
    for hour, cluster in enumerate(
        [load_file("etcd: {quota: 4GiB}"), load_file(letters="AB"), load_file(letters="AC")]
    ):
        back_up(cluster, tmp_path, hour)
    cluster = load_file(letters="AB")
    status = judge_cluster_file(cluster, read_store_history(cluster, DirectoryStore("local", tmp_path, "prod-a")))
    assert list_retired_keys(status, [KEYS["B"]]) == [KEYS["B"]]


@pytest.mark.parametrize(
    ("location", "advice"),
    [
        ("laptop:/home/ops/my clusters/a.yaml", "`scp 'laptop:/home/ops/my clusters/a.yaml' current.yaml`"),
        (f"{socket.gethostname()}:/etc/a.yaml", "`cp /etc/a.yaml current.yaml`"),
        (f"{socket.gethostname()}:{FILE}", "undo that change"),
        ("-oProxyCommand=x:/a.yaml", "from Git"),
        ("laptop:/$(x)", "from Git"),
    ],
)
def test_without_a_bundle_the_current_file_is_fetched_from_where_it_was_used(location: str, advice: str) -> None:
    earlier, current = load_file(), judge_cluster_file(load_file("etcd: {quota: 4GiB}"))
    history = replace(current, file=replace(current.file, location=location)).record()
    assert advice in str(current_file.advise_on_outdated_file(earlier, judge_cluster_file(earlier, history), []))
