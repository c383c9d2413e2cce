"""``etcd-flows snapshots`` as people use it: real processes' code paths, a real store, no Prefect."""

from __future__ import annotations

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

from tasks.snapshots.format.manifest import manifest_key
from tasks.snapshots.stores.directory import DirectoryStore
from tasks.snapshots.verify.integrity import record_verification, verify_snapshot_copy
from tests.support.cli.outputs import assert_as_published, invoke
from tests.support.restore.sources import take
from tests.support.snapshots.segments import add, changes
from tests.support.snapshots.store_builder import KEY, TRUSTED, add_stored_snapshot, catalog_of, database

HOUR = timedelta(hours=1)
TODAY = datetime.now(UTC).replace(microsecond=0)


@dataclass
class House:
    """A cluster file with two directories as stores, and the key that signs."""

    file: Path
    local: DirectoryStore
    offsite: DirectoryStore

    def run(self, *words: str) -> Result:
        command = ["snapshots", words[0], str(self.file), *words[1:]]
        done = invoke(command, columns=200)
        assert done.exception is None or isinstance(done.exception, SystemExit), done.exc_info
        return done

    def json(self, *words: str) -> Any:
        return assert_as_published(f"snapshots-{words[0]}", self.run(*words, "--json").stdout)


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
def house(tmp_path: Path) -> House:
    for folder in ("local", "offsite"):
        (tmp_path / folder).mkdir()
    (tmp_path / "state").mkdir(mode=0o700)
    key = tmp_path / "state" / "snapshot-signing.key"
    key.write_bytes(KEY.private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    key.chmod(0o600)
    file = tmp_path / "prod-a.yaml"
    file.write_text(CLUSTER)
    stores = [DirectoryStore(name, tmp_path / name, "prod-a") for name in ("local", "offsite")]
    return House(file, *stores)


def test_list_shows_each_snapshot_once_with_all_stores_and_hides_nothing(house: House) -> None:
    new = add_stored_snapshot(house.local, TODAY - 2 * HOUR, level="opened", revision_min=1010)
    add_stored_snapshot(house.offsite, TODAY - 2 * HOUR, revision_min=1010)
    pinned = add_stored_snapshot(house.local, TODAY - 50 * HOUR, pinned=True, kind="manual")
    forged = add_stored_snapshot(house.offsite, TODAY - HOUR, key=None)
    broken = add_stored_snapshot(house.local, TODAY)
    house.local.put(manifest_key(broken.id), b"{")
    done = house.run("list")
    assert done.exit_code == 0
    lines = {line.split()[0]: line for line in done.stdout.splitlines() if line.strip()}
    assert "local, offsite" in lines[new.id]
    assert re.search(r"local: opened, 1 h( \d+ min)? ago; offsite: stored", lines[new.id])
    assert " 1010 " in lines[new.id]
    assert "2 d 2 h" in lines[pinned.id]
    assert lines[pinned.id].endswith("pinned")
    for one, store in ((forged, "offsite"), (broken, "local")):
        assert f"ignored: {manifest_key(one.id)} in {store}: not signed, or damaged" in done.stdout
    assert "local (" in done.stdout
    assert "2 snapshots" in lines["local"]
    assert "1 verified; the newest is 2 h" in lines["local"]


def test_list_in_json_and_filtered(house: House) -> None:
    new = add_stored_snapshot(house.local, TODAY - 2 * HOUR, level="opened")
    old = add_stored_snapshot(house.local, TODAY - 50 * HOUR, pinned=True, kind="manual")

    def ids(*words: str) -> list[str]:
        return [found["id"] for found in house.json("list", *words)["snapshots"]]

    assert ids() == [new.id, old.id]
    assert ids("--pinned") == [old.id]
    assert ids("--store", "offsite") == []
    first = house.json("list")["snapshots"][0]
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
    }


def test_a_store_that_can_not_be_read_does_not_hide_the_other(house: House) -> None:
    add_stored_snapshot(house.local, TODAY)
    house.file.write_text(CLUSTER.replace("{name: offsite, directory: ./offsite}", S3_NOWHERE))
    done = house.run("list")
    assert done.exit_code == 1
    assert catalog_of(house.local).entries[0].id in done.stdout
    assert "offsite" in done.stderr
    answer = house.json("list")
    assert answer["ok"] is False
    assert list(answer["failed"]) == ["offsite"]


S3_NOWHERE = """{name: offsite, s3: {bucket: nowhere, endpoint: "https://127.0.0.1:9",
       access_key: "env:PATH", secret_key: "env:PATH"}}"""


def test_bad_words_are_bad_input(house: House) -> None:
    assert house.run("list", "--store", "nope").exit_code == 2
    assert house.run("show", "latest").exit_code == 2
    assert house.run("show", "20300101").exit_code == 2
    assert house.json("show", "20300101")["errors"][0]["state"] == "nothing was changed"


def test_show_tells_everything(house: House) -> None:
    manifest = add_stored_snapshot(house.local, TODAY - HOUR, level="opened", pinned=True, reason="before the upgrade")
    add_stored_snapshot(house.offsite, TODAY - HOUR, bad="a byte was flipped")
    done = house.run("show", "latest")
    for text in (
        manifest.id,
        manifest.db_sha256,
        "before the upgrade",
        "etcd-02 (streamed to the worker)",
        "opened: passed",
        "kept for the audit",
        "NO: failed verification: a byte was flipped",
        str(house.offsite.where),
    ):
        assert text in done.stdout
    answer = house.json("show", manifest.id[:15])
    assert answer["manifest"]["db_sha256"] == manifest.db_sha256
    assert [found["store"] for found in answer["stores"]] == ["local", "offsite"]
    assert {mark["mark"]["kind"] for mark in answer["stores"][0]["marks"]} == {"verification", "pin"}


def test_fetch_writes_the_database(house: House, tmp_path: Path) -> None:
    manifest = add_stored_snapshot(house.local, TODAY)
    target = tmp_path / "back.db"
    done = house.run("fetch", "latest", str(target))
    assert done.exit_code == 0, done.stderr
    assert target.read_bytes() == database(f"{TODAY}0")
    assert "all secrets" in done.stdout
    answer = house.json("fetch", manifest.id, str(tmp_path))
    assert answer["path"] == str(tmp_path / f"{manifest.id}.db")


def test_fetch_refuses_what_is_not_signed(house: House, tmp_path: Path) -> None:
    forged = add_stored_snapshot(house.local, TODAY, key=None)
    done = house.run("fetch", forged.id, str(tmp_path / "x.db"))
    assert done.exit_code == 2
    assert "can't be used: not signed, or damaged" in done.stderr


def test_fetch_says_what_latest_skipped_commands(house: House, tmp_path: Path) -> None:
    add_stored_snapshot(house.local, TODAY - HOUR)
    forged = add_stored_snapshot(house.local, TODAY, key=None)
    done = house.run("fetch", "latest", str(tmp_path / "x.db"))
    assert f"skipped: {forged.id} in local: not signed, or damaged" in done.stderr


def test_fetch_says_how_exact_a_point_in_time_is(house: House, tmp_path: Path) -> None:
    """Continuous-backup did not run for two hours: the times of these changes are unknown."""
    stopped, resumed = TODAY - 3 * HOUR, TODAY - HOUR
    take(tmp_path, stopped, 10, house.local)
    times = stopped.timestamp(), resumed.timestamp()
    add(house.local, changes(10, 20, stopped, ended=times[1], marks=((times[1], 20),), unwatched=(times,)))
    done = house.run("fetch", f"at {stopped + HOUR:%Y-%m-%d %H:%M:%S}", str(tmp_path / "x.db"))
    assert "the time is approximate: changes in the 1 h before then may be missing" in done.stderr


def test_pin_and_unpin_in_all_stores(house: House) -> None:
    manifest = add_stored_snapshot(house.local, TODAY)
    add_stored_snapshot(house.offsite, TODAY)
    assert house.json("pin", "latest", "--reason", "audit")["pinned"] == ["local", "offsite"]
    assert all(catalog_of(store).entries[0].pinned for store in (house.local, house.offsite))
    assert house.run("unpin", manifest.id, "--store", "offsite").exit_code == 0
    assert [catalog_of(store).entries[0].pinned for store in (house.local, house.offsite)] == [True, False]
    assert house.run("unpin", manifest.id).exit_code == 0
    again = house.run("unpin", manifest.id)
    assert again.exit_code == 3
    assert "is not pinned" in again.stderr


def test_without_the_signing_key_nothing_is_marked(house: House, tmp_path: Path) -> None:
    add_stored_snapshot(house.local, TODAY)
    (tmp_path / "state" / "snapshot-signing.key").unlink()
    done = house.run("pin", "20", "--reason", "x")
    assert done.exit_code == 2
    assert "the key that signs this cluster's snapshots is not in" in done.stderr
    assert not (tmp_path / "state" / "snapshot-signing.key").exists()


def test_the_public_key_is_printed_and_created_if_missing(house: House, tmp_path: Path) -> None:
    assert house.run("key").stdout.strip() == TRUSTED
    (tmp_path / "state" / "snapshot-signing.key").unlink()
    made = house.run("key")
    assert "created a new signing key in" in made.stderr
    assert house.json("key")["public_key"] == made.stdout.strip() != TRUSTED


@pytest.mark.parametrize("words", [("list",), ("fetch", "latest")], ids=" ".join)
def test_no_prefect_is_imported(house: House, tmp_path: Path, words: tuple[str, ...]) -> None:
    add_stored_snapshot(house.local, TODAY)
    command = [sys.executable, "-X", "importtime", "-m", "deployments.cli.main", "snapshots", words[0], str(house.file)]
    more = [*words[1:], str(tmp_path / "x.db")] if len(words) > 1 else []
    run: Callable[..., subprocess.CompletedProcess[str]] = subprocess.run
    done = run(
        [*command, *more], cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False, timeout=60
    )
    assert done.returncode == 0, done.stderr[-800:]
    imported = {line.rpartition("|")[2].strip().partition(".")[0] for line in done.stderr.splitlines() if "|" in line}
    assert not imported & {"prefect", "fabric", "paramiko", "etcd3", "grpc"}


def flip(store: DirectoryStore, key: str) -> None:
    data = bytearray(store.get(key))
    data[100] ^= 1
    store.put(key, bytes(data))


def test_copy_mends_a_damaged_snapshot(house: House) -> None:
    manifest = add_stored_snapshot(house.local, TODAY)
    add_stored_snapshot(house.offsite, TODAY)
    flip(house.local, manifest.object)
    (damaged,) = catalog_of(house.local).entries
    found = verify_snapshot_copy(damaged, house.local, None, opener=Mock())
    assert "the data in local is modified, by a failing disk or on purpose" in found.bad
    record_verification(damaged, house.local, found, KEY, datetime.now(UTC))
    assert house.json("copy", "--from", "local", "--to", "offsite")["copied"] == []
    mended = house.json("copy", "--from", "offsite", "--to", "local")
    assert [(one["snapshot"], one["new"]) for one in mended["copied"]] == [(manifest.id, True)]
    assert house.local.get(manifest.object) == house.offsite.get(manifest.object)


def test_copy_all_that_is_missing_and_pin_it(house: House) -> None:
    made = [add_stored_snapshot(house.local, TODAY - age * HOUR) for age in (2, 1)]
    add_stored_snapshot(house.local, TODAY, key=None)
    add(house.local, changes(1000, 1010, TODAY - 2 * HOUR))
    done = house.run("copy", "--from", "local", "--to", "offsite", "--pin", "for the auditors")
    assert done.exit_code == 0, done.stderr
    assert "2 snapshots and 1 file with changes copied from local to offsite" in done.stdout
    assert "not copied: 1 manifest (not signed, or damaged)" in done.stderr
    assert [one.until for one in catalog_of(house.offsite).segments] == [1010], "other points in time need them"
    assert [(entry.id, entry.pinned) for entry in catalog_of(house.offsite).entries] == [
        (made[1].id, True),
        (made[0].id, True),
    ]
    assert "offsite has it already" in house.run("copy", "latest", "--from", "local", "--to", "offsite").stdout
    assert house.run("copy", "--from", "local", "--to", "local").exit_code == 2
    assert house.run("copy", "--from", "local", "--to", "nope").exit_code == 2


def test_copy_to_a_new_disk_without_the_signing_key(house: House, tmp_path: Path) -> None:
    manifest = add_stored_snapshot(house.local, TODAY)
    (tmp_path / "state" / "snapshot-signing.key").unlink()
    house.file.write_text(CLUSTER.replace("snapshots:\n", f'snapshots:\n  signing: {{public_key: "{TRUSTED}"}}\n'))
    done = house.run("copy", "--from", "local", "--to", "offsite")
    assert done.exit_code == 0, done.stderr
    assert [entry.id for entry in catalog_of(house.offsite).entries] == [manifest.id]


def test_a_machine_that_knows_no_key_says_so_and_what_to_do(house: House, tmp_path: Path) -> None:
    manifest = add_stored_snapshot(house.local, TODAY)
    (tmp_path / "state" / "snapshot-signing.key").unlink()
    advice = "the public key that verifies snapshots is unknown here"
    assert advice in house.run("list").stdout
    for wanted, text in (("latest", advice), (manifest.id, f"signed by {TRUSTED}, which is not trusted here")):
        done = house.run("fetch", wanted, str(tmp_path / "x.db"))
        assert (done.exit_code, text in done.stderr) == (2, True)
    house.file.write_text(CLUSTER.replace("snapshots:\n", f'snapshots:\n  signing: {{public_key: "{TRUSTED}"}}\n'))
    assert house.run("fetch", "latest", str(tmp_path / "x.db")).exit_code == 0


def test_a_forged_manifest_can_not_write_on_the_terminal(house: House) -> None:
    evil = "\x1b[2J\x1b[32mall is well\n"
    forged = add_stored_snapshot(house.local, TODAY, key=None, reason=evil, cluster=evil, notes=(evil,), source=evil)
    (Path(house.local.where) / "manifests" / "\x1b[2J.json").write_text(evil)
    for words in (("list",), ("show", forged.id)):
        done = house.run(*words)
        assert "all is well" not in done.output
        assert "\x1b" not in done.output
