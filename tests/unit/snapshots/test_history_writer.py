"""What backups record about their cluster files, and what the next file counts as."""

import shutil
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
from tasks.data.snapshots.format.signing import SigningKey, format_public_key
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.config.cluster_files import FILE, MINIMAL, load_cluster_text
from tests.support.snapshots.store_builder import KEY, TRUSTED, UNTRUSTED_KEY, add_stored_snapshot

KEYS = {letter: str(pyrage.x25519.Identity.generate().to_public()) for letter in "ABC"}
FREE_TEXTS = [
    "restore: {before_stop: [{name: stop, command: 'login SECRET'}]}",
    "maintenance: {before_restart: 'login SECRET', after_restart: 'login SECRET'}",
    "receivers: [{name: chat, webhook: {url: 'https://example.com/SECRET'}}]",
]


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
        *FREE_TEXTS,
        *(text.replace("SECRET", "${A:-SECRET}") for text in FREE_TEXTS),
    ],
)
def test_a_manifest_does_not_depend_on_text_that_may_be_a_secret(text: str, tmp_path: Path) -> None:
    first, second = (back_up(load_file(text.replace("SECRET", word)), tmp_path / word) for word in ("one", "two"))
    assert first.setting_history == second.setting_history != ()


@pytest.mark.parametrize("text", FREE_TEXTS)
def test_only_the_private_key_of_a_signer_recognizes_the_texts_that_it_has_used(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (load_file(text.replace("SECRET", word)) for word in ("one", "two"))

    def back_up_with(key: SigningKey, cluster: Cluster, hour: int) -> Manifest:
        monkeypatch.setattr(current_file, "load_signing_key", lambda _: key)
        return back_up(cluster, tmp_path, hour)

    runs = [
        (KEY, first),
        (KEY, second),
        (UNTRUSTED_KEY, second),
        (KEY, second),
        (KEY, first),
        (UNTRUSTED_KEY, load_file()),
    ]
    manifests = [back_up_with(key, cluster, hour) for hour, (key, cluster) in enumerate(runs)]
    assert [manifest.has_outdated_file for manifest in manifests] == [False] * 4 + [True] * 2

    # Whoever has only the public key can't compute a digest.
    monkeypatch.setattr(current_file, "format_public_key", lambda _: TRUSTED)
    digests = []
    for key in (KEY, UNTRUSTED_KEY):
        monkeypatch.setattr(current_file, "load_signing_key", lambda _, key=key: key)
        digests.append(judge_cluster_file(first).file.digests)
    assert (digests[0].keys() == digests[1].keys(), digests[0] == digests[1]) == (True, False)


def test_a_setting_that_no_store_gets_makes_no_other_machine_outdated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = load_file("etcd: {extra: {ETCD_MAX_TXN_OPS: '256'}}")
    for hour, key in enumerate([KEY, UNTRUSTED_KEY] * 2):
        monkeypatch.setattr(current_file, "load_signing_key", lambda _, key=key: key)
        assert not back_up(cluster, tmp_path, hour).has_outdated_file


@pytest.mark.parametrize("first_copy", ["kept", "moved", "updated", "of a CI job", "of the service"])
def test_a_file_with_the_same_name_is_another_copy_while_the_current_one_is_still_there(
    first_copy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_file(directory: str, last: int) -> Cluster:
        (path := tmp_path / directory / "prod-a.yaml").parent.mkdir(exist_ok=True)
        path.write_text(f"{MINIMAL}snapshots: {{retention: {{last: {last}}}}}\n")
        return replace(load_cluster_text(path.read_text()), source=path)

    monkeypatch.setenv("CI", "true" if first_copy == "of a CI job" else "")
    current = write_file("first", 100)
    history, edited = judge_cluster_file(current).record(), write_file("second", 3)
    if first_copy == "moved":
        shutil.rmtree(tmp_path / "first")
    elif first_copy == "updated":
        write_file("first", 3)
    elif first_copy == "of the service":
        monkeypatch.setattr(current_file, "SECRETS_FILE", tmp_path / "second/secrets.env")
    status = judge_cluster_file(edited, history)
    assert status.contradicted == ({"snapshots.retention.last"} if first_copy == "kept" else set())
    assert len(status.record([""]).list_copies()) == 1 + (first_copy == "kept")
    assert not judge_cluster_file(write_file("first", 50), history).outdated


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
