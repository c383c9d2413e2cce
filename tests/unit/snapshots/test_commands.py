"""The commands of ``etcd-flows snapshots``, with real stores and without Prefect."""

import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import Result
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tasks.base.config.load import load_cluster
from tasks.data.snapshots import open_repository
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.verify.integrity import record_verification, verify_snapshot_copy
from tasks.operations.backup.snapshot_choices import build_snapshot_list
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.members.verdicts import list_broken_store_promises
from tests.support.restore.sources import add_openable_snapshot
from tests.support.snapshots.repositories import make_repository
from tests.support.snapshots.segments import add_segments, make_changes
from tests.support.snapshots.store_builder import KEY, TRUSTED, add_stored_snapshot, fake_database, read_store_catalog

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)
TODAY = datetime.now(UTC).replace(microsecond=0)


@dataclass
class SnapshotsCli:
    """A cluster file with two directories as stores, and the key that signs."""

    file: Path
    local: DirectoryStore
    offsite: DirectoryStore

    def run(self, *words: str) -> Result:
        command = ["snapshots", words[0], str(self.file), *words[1:]]
        result = invoke(command)
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exc_info
        return result

    def json(self, *words: str) -> Any:
        return assert_matches_schema(f"snapshots-{words[0]}", self.run(*words, "--json").stdout)


CLUSTER = """\
name: prod-a
hosts:
  - {name: etcd-01, address: 192.0.2.11}
pki: {state_dir: ./state}
snapshots:
  stores:
    - {name: local, directory: ./local}
    - {name: offsite, directory: ./offsite}
"""


@pytest.fixture(autouse=True)
def today(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ages are compared, and a whole test run takes longer than an hour."""
    monkeypatch.setattr(sys.modules[__name__], "TODAY", datetime.now(UTC).replace(microsecond=0))


@pytest.fixture
def cli(tmp_path: Path) -> SnapshotsCli:
    for folder in ("local", "offsite"):
        (tmp_path / folder).mkdir()
    (tmp_path / "state").mkdir(mode=0o700)
    key = tmp_path / "state" / "snapshot-signing.key"
    key.write_bytes(KEY.private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    key.chmod(0o600)
    file = tmp_path / "prod-a.yaml"
    file.write_text(CLUSTER)
    stores = [DirectoryStore(name, tmp_path / name, "prod-a") for name in ("local", "offsite")]
    return SnapshotsCli(file, *stores)


def test_a_cluster_is_not_backed_up_while_a_store_lacks_the_newest_backup(cli: SnapshotsCli) -> None:
    add_stored_snapshot(cli.offsite, TODAY - 2 * HOUR)
    add_stored_snapshot(cli.local, TODAY - HOUR)
    (promise,) = list_broken_store_promises(cli.file)
    assert (promise.name, promise.evidence) == ("is backed up", "the newest backup is not in offsite")
    add_stored_snapshot(cli.offsite, TODAY - HOUR)
    assert list_broken_store_promises(cli.file) == []


def test_list_shows_each_snapshot_once_with_all_stores_and_hides_nothing(cli: SnapshotsCli) -> None:
    new = add_stored_snapshot(cli.local, TODAY - 2 * HOUR, level="opened", revision_min=1010)
    add_stored_snapshot(cli.offsite, TODAY - 2 * HOUR, revision_min=1010)
    add_stored_snapshot(cli.local, TODAY - 50 * HOUR, 0x4F2A9C1E, pinned=True, kind="manual")
    forged = add_stored_snapshot(cli.offsite, TODAY - HOUR, key=None)
    broken = add_stored_snapshot(cli.local, TODAY)
    cli.local.put(manifest_key(broken.id), b"{")
    result = cli.run("list")
    assert result.exit_code == 0
    lines = {line.split()[0]: line for line in result.stdout.splitlines() if line.strip()}
    assert "local, offsite" in lines[new.id[-8:]]
    assert re.search(r"local: opened, 1 h( \d+ min)? ago; offsite: stored", lines[new.id[-8:]])
    assert lines[new.id[-8:]].endswith(" 1010")
    assert "2 d 2 h" in lines["4f2a9c1e"]
    assert lines["4f2a9c1e"].endswith("pinned")
    for manifest, store in ((forged, "offsite"), (broken, "local")):
        assert f"ignored: {manifest_key(manifest.id)} in {store}: not signed, or damaged" in result.stdout
    assert "local (" in result.stdout
    assert "2 snapshots" in lines["local"]
    assert f"1 verified on or after {new.started_at + HOUR:%Y-%m-%d}; " in lines["local"]
    assert f"the newest backup is from {new.started_at:%Y-%m-%d %H:%M:%S} UTC" in lines["local"]


def test_the_ui_offers_what_can_be_restored_and_says_which_store_is_unknown(cli: SnapshotsCli) -> None:
    taken = datetime(2026, 11, 24, 14, 30, tzinfo=UTC)
    safety = add_stored_snapshot(cli.local, taken, kind="safety", reason="before\na restore", keys=7, pinned=True)
    damaged = add_stored_snapshot(cli.local, taken + HOUR, failure="wrong hash")
    cli.file.with_name("offsite").rmdir()
    with open_repository(load_cluster(cli.file).cluster) as repository:
        snapshots = build_snapshot_list(repository, TODAY)
    label = f"2026-11-24 14:30:00 UTC · safety · 7 keys · before\ufffda restore; pinned · {safety.id}"
    assert snapshots.labels == {safety.id: label}
    assert re.search(rf"{damaged.id} .* failed verification: wrong hash", snapshots.page)
    assert "the snapshots in offsite are unknown" in snapshots.page


def test_list_prints_json_and_filters_by_pin_and_store(cli: SnapshotsCli) -> None:
    new = add_stored_snapshot(cli.local, TODAY - 2 * HOUR, level="opened")
    old = add_stored_snapshot(cli.local, TODAY - 50 * HOUR, pinned=True, kind="manual")

    def ids(*words: str) -> list[str]:
        return [snapshot["id"] for snapshot in cli.json("list", *words)["snapshots"]]

    assert ids() == [new.id, old.id]
    assert ids("--pinned") == [old.id]
    assert ids("--store", "offsite") == []
    first = cli.json("list")["snapshots"][0]
    assert {key: first[key] for key in ("id", "kind", "revision_min", "revision_max", "db_bytes", "etcd_version")} == {
        "id": new.id,
        "kind": "scheduled",
        "revision_min": 1000,
        "revision_max": 1010,
        "db_bytes": new.db_bytes,
        "etcd_version": "3.6.14",
    }
    assert first["stores"][0] | {"where": ""} == {
        "store": "local",
        "where": "",
        "object": new.object,
        "object_bytes": new.object_bytes,
        "level": "opened",
        "verified": True,
        "verified_at": (TODAY - HOUR).isoformat(),
        "pinned": False,
        "why_invalid": "",
        "bundle": False,
        "damaged_parts": [],
        "key_missing": False,
    }


def test_a_store_that_can_not_be_read_does_not_hide_the_other(cli: SnapshotsCli) -> None:
    add_stored_snapshot(cli.local, TODAY)
    cli.file.write_text(CLUSTER.replace("{name: offsite, directory: ./offsite}", S3_NOWHERE))
    result = cli.run("list")
    assert result.exit_code == 1
    assert read_store_catalog(cli.local).entries[0].id[-8:] in result.stdout
    assert "offsite" in result.stderr
    document = cli.json("list")
    assert document["ok"] is False
    assert list(document["failed"]) == ["offsite"]


S3_NOWHERE = """{name: offsite, s3: {bucket: nowhere, endpoint: "https://127.0.0.1:9",
       access_key: "env:PATH", secret_key: "env:PATH"}}"""


def test_an_unknown_store_or_snapshot_exits_with_2(cli: SnapshotsCli) -> None:
    assert cli.run("list", "--store", "nope").exit_code == 2
    assert cli.run("show", "latest").exit_code == 2
    assert cli.run("show", "20300101").exit_code == 2
    assert cli.json("show", "20300101")["errors"][0]["state"] == "nothing was changed"


def test_show_prints_the_manifest_and_the_state_of_each_copy(cli: SnapshotsCli) -> None:
    manifest = add_stored_snapshot(cli.local, TODAY - HOUR, level="opened", pinned=True, reason="before the upgrade")
    add_stored_snapshot(cli.offsite, TODAY - HOUR, failure="a byte was flipped")
    result = cli.run("show", "latest")
    for text in (
        manifest.id,
        manifest.db_sha256,
        "before the upgrade",
        "etcd-02 (streamed to the worker)",
        "opened: passed",
        "kept for the audit",
        "NO: failed verification: a byte was flipped",
        str(cli.offsite.where),
    ):
        assert text in result.stdout
    document = cli.json("show", manifest.id[:15])
    assert document["manifest"]["db_sha256"] == manifest.db_sha256
    assert [copy["store"] for copy in document["stores"]] == ["local", "offsite"]
    assert {mark["mark"]["kind"] for mark in document["stores"][0]["marks"]} == {"verification", "pin"}


def test_fetch_writes_the_database(cli: SnapshotsCli, tmp_path: Path) -> None:
    manifest = add_stored_snapshot(cli.local, TODAY)
    add_stored_snapshot(cli.offsite, TODAY)
    target = tmp_path / "back.db"
    result = cli.run("fetch", "latest", str(target))
    assert result.exit_code == 0, result.stderr
    assert target.read_bytes() == fake_database(f"{TODAY}0")
    assert "all secrets" in result.stdout
    document = cli.json("fetch", manifest.id, str(tmp_path))
    assert document["path"] == str(tmp_path / f"{manifest.id}.db")


def test_fetch_refuses_an_unsigned_snapshot(cli: SnapshotsCli, tmp_path: Path) -> None:
    forged = add_stored_snapshot(cli.local, TODAY, key=None)
    result = cli.run("fetch", forged.id, str(tmp_path / "x.db"))
    assert result.exit_code == 2
    assert "can't be used: not signed, or damaged" in result.stderr


def test_latest_is_refused_if_it_would_be_older_than_the_stores_data(cli: SnapshotsCli, tmp_path: Path) -> None:
    older = add_stored_snapshot(cli.local, TODAY - HOUR)
    result = cli.run("fetch", "latest", str(tmp_path / "x.db"))
    assert (result.exit_code, "add --store local" in result.stderr) == (3, True)
    forged = add_stored_snapshot(cli.local, TODAY, key=None)
    result = cli.run("fetch", "latest", str(tmp_path / "x.db"), "--store", "local")
    assert (result.exit_code, f"{forged.id} in local is newer than" in result.stderr) == (3, True)
    assert f"give {older.id}" in result.stderr
    assert cli.run("fetch", older.id, str(tmp_path / "x.db")).exit_code == 0


def test_latest_has_the_stored_changes_in_all_commands(cli: SnapshotsCli, tmp_path: Path) -> None:
    add_openable_snapshot(tmp_path, TODAY - 2 * HOUR, 10, cli.local)
    newest_id = add_openable_snapshot(tmp_path, TODAY - HOUR, 15, cli.local)
    add_segments(cli.local, make_changes(10, 15, TODAY - 2 * HOUR), make_changes(15, 20, TODAY - HOUR))
    assert cli.json("copy", "latest", "--from", "local", "--to", "offsite")["copied"][0]["snapshot"] == newest_id
    for store in ("local", "offsite"):  # the second time, the file is there already
        assert cli.json("fetch", "latest", str(tmp_path / "x.db"), "--store", store)["snapshot"] == f"{newest_id}@20"
    for words in (("show", "latest"), ("pin", "latest", "--reason", "audit")):
        result = cli.run(*words)
        assert (newest_id in result.stdout, "stored changes" in result.stderr) == (True, True)

    fetched = (tmp_path / "x.db").read_bytes()
    assert cli.run("fetch", "at revision 18", str(tmp_path / "x.db")).exit_code == 2
    assert (tmp_path / "x.db").read_bytes() == fetched


def test_fetch_reports_how_exact_a_point_in_time_is(cli: SnapshotsCli, tmp_path: Path) -> None:
    """Continuous-backup did not run for three hours: only the snapshot in between has a known time."""
    stopped, resumed = TODAY - 4 * HOUR, TODAY - HOUR
    add_openable_snapshot(tmp_path, stopped, 10, cli.local)
    add_openable_snapshot(tmp_path, stopped + HOUR, 15, cli.local)
    times = stopped.timestamp(), resumed.timestamp()
    add_segments(cli.local, make_changes(10, 20, stopped, ended=times[1], marks=((times[1], 20),), unwatched=(times,)))
    result = cli.run("fetch", f"at {stopped + 2 * HOUR:%Y-%m-%d %H:%M:%S}", str(tmp_path / "x.db"))
    assert f"revision 15, the state at {stopped + HOUR:%Y-%m-%d %H:%M:%S} UTC or later" in result.stderr
    assert "have no recorded time, and may be missing" in result.stderr


def test_pin_and_unpin_apply_to_all_stores_unless_one_is_named(cli: SnapshotsCli) -> None:
    manifest = add_stored_snapshot(cli.local, TODAY)
    add_stored_snapshot(cli.offsite, TODAY)
    assert cli.json("pin", "latest", "--reason", "audit")["pinned"] == ["local", "offsite"]
    assert all(read_store_catalog(store).entries[0].pinned for store in (cli.local, cli.offsite))
    assert cli.run("unpin", manifest.id, "--store", "offsite").exit_code == 0
    assert [read_store_catalog(store).entries[0].pinned for store in (cli.local, cli.offsite)] == [True, False]
    assert cli.run("unpin", manifest.id).exit_code == 0
    second_unpin = cli.run("unpin", manifest.id)
    assert second_unpin.exit_code == 3
    assert "is not pinned" in second_unpin.stderr


def test_the_public_key_is_printed_and_created_if_missing(cli: SnapshotsCli, tmp_path: Path) -> None:
    assert cli.run("key").stdout.strip() == TRUSTED
    (tmp_path / "state" / "snapshot-signing.key").unlink()
    result = cli.run("key")
    assert "add this line" in result.stderr
    assert cli.json("key")["public_key"] == result.stdout.strip() != TRUSTED


@pytest.mark.parametrize("words", [("list",), ("fetch", "latest")], ids=" ".join)
def test_no_prefect_is_imported(cli: SnapshotsCli, tmp_path: Path, words: tuple[str, ...]) -> None:
    add_stored_snapshot(cli.local, TODAY)
    add_stored_snapshot(cli.offsite, TODAY)
    command = [sys.executable, "-X", "importtime", "-m", "deployments.cli.main", "snapshots", words[0], str(cli.file)]
    arguments = [*words[1:], str(tmp_path / "x.db")] if len(words) > 1 else []
    run: Callable[..., subprocess.CompletedProcess[str]] = subprocess.run
    result = run(
        [*command, *arguments], cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False, timeout=60
    )
    assert result.returncode == 0, result.stderr[-800:]
    imported = {line.rpartition("|")[2].strip().partition(".")[0] for line in result.stderr.splitlines() if "|" in line}
    assert not imported & {"prefect", "fabric", "paramiko", "etcd3", "grpc"}


def flip_byte(store: DirectoryStore, key: str) -> None:
    data = bytearray(store.get(key))
    data[100] ^= 1
    store.put(key, bytes(data))


def test_copy_repairs_a_damaged_snapshot(cli: SnapshotsCli) -> None:
    manifest = add_stored_snapshot(cli.local, TODAY)
    add_stored_snapshot(cli.offsite, TODAY)
    flip_byte(cli.local, manifest.object)
    (damaged,) = read_store_catalog(cli.local).entries
    verification = verify_snapshot_copy(make_repository(cli.local), damaged, inspector=Mock())
    assert "the data in local is modified, by a failing disk or on purpose" in verification.damage
    record_verification(make_repository(cli.local), damaged, verification, datetime.now(UTC))
    assert cli.json("copy", "--from", "local", "--to", "offsite")["copied"] == []
    repaired = cli.json("copy", "--from", "offsite", "--to", "local")
    assert [(copy["snapshot"], copy["new"]) for copy in repaired["copied"]] == [(manifest.id, True)]
    assert cli.local.get(manifest.object) == cli.offsite.get(manifest.object)


def test_copy_transfers_all_missing_snapshots_and_changes_and_can_pin_them(cli: SnapshotsCli) -> None:
    manifests = [add_stored_snapshot(cli.local, TODAY - age * HOUR) for age in (2, 1)]
    add_stored_snapshot(cli.local, TODAY, key=None)
    add_segments(cli.local, make_changes(1000, 1010, TODAY - 2 * HOUR))
    result = cli.run("copy", "--from", "local", "--to", "offsite", "--pin", "for the auditors")
    assert result.exit_code == 0, result.stderr
    assert "2 snapshots and 1 file with changes copied from local to offsite" in result.stdout
    assert "not copied: 1 manifest (not signed, or damaged)" in result.stderr
    assert [segment.until for segment in read_store_catalog(cli.offsite).segments] == [1010], (
        "other points in time need them"
    )
    assert [(entry.id, entry.pinned) for entry in read_store_catalog(cli.offsite).entries] == [
        (manifests[1].id, True),
        (manifests[0].id, True),
    ]
    assert "offsite has it already" in cli.run("copy", "latest", "--from", "local", "--to", "offsite").stdout
    assert cli.run("copy", "--from", "local", "--to", "local").exit_code == 2
    assert cli.run("copy", "--from", "local", "--to", "nope").exit_code == 2


def test_copy_needs_no_signing_key(cli: SnapshotsCli, tmp_path: Path) -> None:
    manifest = add_stored_snapshot(cli.local, TODAY)
    (tmp_path / "state" / "snapshot-signing.key").unlink()
    cli.file.write_text(CLUSTER.replace("snapshots:\n", f'snapshots:\n  signing: {{trusted_keys: ["{TRUSTED}"]}}\n'))
    result = cli.run("copy", "--from", "local", "--to", "offsite")
    assert result.exit_code == 0, result.stderr
    assert [entry.id for entry in read_store_catalog(cli.offsite).entries] == [manifest.id]


def test_without_a_trusted_key_the_remedy_says_where_to_get_it(cli: SnapshotsCli, tmp_path: Path) -> None:
    manifest = add_stored_snapshot(cli.local, TODAY)
    (tmp_path / "state" / "snapshot-signing.key").unlink()
    add_stored_snapshot(cli.offsite, TODAY)
    advice = f"--trust-signer {TRUSTED[:30]}"
    assert advice in cli.run("list").stdout
    for selector, text in (("latest", advice), (manifest.id, f"signed by {TRUSTED[:30]}, which is not trusted")):
        result = cli.run("fetch", selector, str(tmp_path / "x.db"))
        assert (result.exit_code, text in result.stderr) == (2, True)
    cli.file.write_text(CLUSTER.replace("snapshots:\n", f'snapshots:\n  signing: {{trusted_keys: ["{TRUSTED}"]}}\n'))
    assert cli.run("fetch", "latest", str(tmp_path / "x.db")).exit_code == 0


def test_a_forged_manifest_can_not_write_on_the_terminal(cli: SnapshotsCli) -> None:
    terminal_attack = "\x1b[2J\x1b[32mall is well\n"
    forged = add_stored_snapshot(
        cli.local,
        TODAY,
        key=None,
        reason=terminal_attack,
        cluster=terminal_attack,
        notes=(terminal_attack,),
        source=terminal_attack,
    )
    (Path(cli.local.where) / "manifests" / "\x1b[2J.json").write_text(terminal_attack)
    for words in (("list",), ("show", forged.id)):
        result = cli.run(*words)
        assert "all is well" not in result.output
        assert "\x1b" not in result.output
