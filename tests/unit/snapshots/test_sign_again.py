"""``snapshots key --sign-again``: the backups of a key stay usable after it was removed. With real directory stores."""

import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from tasks.base.config.load import load_cluster
from tasks.data.snapshots.capture.segment_backlog import prepare_segment_backlog_dir
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.signing import SigningKey, format_public_key, is_signed_by, sign_object
from tasks.data.snapshots.segments.files import encode_segment, read_segment
from tasks.data.snapshots.segments.packing import pack_and_verify_segments
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import StoreError
from tasks.machines.pki.certificates import private_key_to_pem
from tasks.operations.backup.resume_point import find_resume_point
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.snapshots.segments import LINEAGE, MINUTE, add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import KEY, TRUSTED, UNTRUSTED_KEY, add_stored_snapshot, read_store_catalog

YESTERDAY = datetime.now(UTC).replace(microsecond=0) - timedelta(days=1)
#: The helpers sign with ``KEY``, so that is the key of the person who leaves.
LEAVING = TRUSTED
OWN_KEY = SigningKey(Ed25519PrivateKey.from_private_bytes(b"\x07" * 32))
OWN = format_public_key(OWN_KEY)

#: The command line, killed with SIGKILL before the N-th rename or removal of a file in the store.
KILLED_AT_CHANGE = """
import itertools, os, signal, sys
from deployments.cli.main import main

limit, numbers = int(sys.argv.pop(1)), itertools.count(1)

def kill(event, arguments):
    is_change = event == "os.rename" or (event == "os.remove" and str(arguments[0]).endswith(".zst"))
    if is_change and str(arguments[event == "os.rename"]).endswith((".json", ".zst")) and next(numbers) == limit:
        os.kill(os.getpid(), signal.SIGKILL)

sys.addaudithook(kill)
main()
"""


@dataclass
class SignedStore:
    """A cluster file with one store, on a machine that has ``OWN_KEY``."""

    file: Path
    store: DirectoryStore

    def write_file(self, *trusted_keys: str, other_store: str = "") -> None:
        stores = f"[{{name: local, directory: ./local}}, {other_store}]"
        self.file.write_text(
            "name: prod-a\nhosts: [{name: etcd-01, address: 192.0.2.11}]\npki: {state_dir: ./state}\n"
            f"snapshots: {{stores: {stores}, signing: {{trusted_keys: {list(trusted_keys)}}}}}\n"
        )

    def sign_again(self, *words: str, key: str = LEAVING, code: int = 0) -> Any:
        result = invoke(["snapshots", "key", str(self.file), "--sign-again", key, *words, "--json"])
        assert result.exit_code == code, (result.output, result.exc_info)
        return assert_matches_schema("snapshots-key", result.stdout)

    def read_objects(self) -> dict[str, bytes]:
        return {info.key: self.store.get(info.key) for info in self.store.list("")}

    def describe_backups(self, trusted: str) -> object:
        """All that can be used with these keys, and all manifests that can't."""
        catalog = read_store_catalog(self.store, trusted)
        changes = {segment.until: read_segment(segment, self.store, None) for segment in catalog.segments}
        entries = [
            replace(entry, signer="", marks=tuple(replace(mark, signer="") for mark in entry.marks))
            for entry in catalog.entries
        ]
        return entries, catalog.ignored, changes


@pytest.fixture
def site(tmp_path: Path) -> SignedStore:
    (tmp_path / "state").mkdir(mode=0o700)
    (tmp_path / "state/snapshot-signing.key").touch(mode=0o600)
    (tmp_path / "state/snapshot-signing.key").write_bytes(private_key_to_pem(OWN_KEY.private, None))
    site = SignedStore(tmp_path / "prod-a.yaml", DirectoryStore("local", tmp_path / "local", "prod-a"))
    site.write_file(LEAVING, OWN)
    add_base_snapshot(site.store, YESTERDAY, 10, level="opened", pinned=True)
    add_segments(site.store, make_changes(10, 20, YESTERDAY), make_changes(20, 30, YESTERDAY + MINUTE))
    return site


def test_everything_stays_usable_without_the_previous_key(site: SignedStore) -> None:
    add_stored_snapshot(site.store, YESTERDAY - MINUTE, 1, key=OWN_KEY, failure="it is damaged")
    add_segments(site.store, *(make_changes(30 + n, 31 + n, YESTERDAY + (2 + n) * MINUTE) for n in range(3)))
    assert pack_and_verify_segments(site.store, read_store_catalog(site.store), datetime.now(UTC), KEY).packed
    site.store.put("later/kind", sign_object("later/kind", b"of a later version", KEY))
    backups, objects = site.describe_backups(f"{LEAVING} {OWN}"), site.read_objects()
    plan = site.sign_again("--plan")
    assert (plan["signed"], site.read_objects()) == ({}, objects)
    assert site.sign_again()["signed"] == plan["planned"]
    assert site.describe_backups(OWN) == backups
    signed_objects = site.read_objects()
    assert len(signed_objects) == len(objects)
    assert all(is_signed_by(key, data, OWN) for key, data in signed_objects.items() if not key.startswith("data/"))
    assert (site.sign_again()["planned"], site.read_objects()) == ({}, signed_objects)


def test_the_recorder_does_not_compare_with_a_fingerprint_of_the_previous_key(site: SignedStore) -> None:
    site.sign_again()
    point = find_resume_point([read_store_catalog(site.store, OWN)], LINEAGE, datetime.now(UTC))
    assert point
    assert (point.after, point.fingerprint) == (30, "")


@pytest.mark.parametrize(
    "forge",
    [
        lambda _key, data: b" " + data[1:],
        lambda key, data: sign_object(key, data, UNTRUSTED_KEY),
        lambda key, data: sign_object(f"{key}.other", data, KEY),
    ],
    ids=["modified", "signed by an unlisted key", "signed under another name"],
)
def test_what_the_key_has_not_signed_is_left_as_it_is(site: SignedStore, forge: Callable[[str, bytes], bytes]) -> None:
    for key, data in site.read_objects().items():
        site.store.put(key, forge(key, data))
    objects = site.read_objects()
    assert (site.sign_again()["planned"], site.read_objects()) == ({}, objects)


@pytest.mark.parametrize(
    ("listed_keys", "key", "code", "text"),
    [
        ((OWN,), LEAVING, 2, "only what is trusted is signed again"),
        ((OWN, LEAVING), "", 2, "only what is trusted is signed again"),
        ((OWN, LEAVING), OWN, 2, "that is the key of this machine"),
        ((LEAVING,), LEAVING, 3, "no other machine could use the backups"),
    ],
)
def test_nothing_is_signed_unless_two_different_keys_are_listed(
    site: SignedStore, listed_keys: tuple[str, ...], key: str, code: int, text: str
) -> None:
    site.write_file(*listed_keys)
    objects = site.read_objects()
    assert text in str(site.sign_again(key=key, code=code))
    assert site.read_objects() == objects


@pytest.mark.parametrize("directory", ["./empty", "./not/mounted"])
def test_the_key_is_still_needed_while_another_store_is_out_of_reach(site: SignedStore, directory: str) -> None:
    site.write_file(LEAVING, OWN, other_store=f"{{name: nas, directory: {directory}}}")
    report = site.sign_again(code=1)
    assert (list(report["failed"]), list(report["signed"])) == (["nas"], ["local"])


def test_the_key_is_still_needed_while_its_changes_wait_on_this_machine(site: SignedStore) -> None:
    name, data = encode_segment(make_changes(30, 40, YESTERDAY + 2 * MINUTE), None, KEY)
    backlog = prepare_segment_backlog_dir(load_cluster(site.file).cluster) / "local"
    backlog.mkdir(parents=True)
    (backlog / name.replace("/", "+")).write_bytes(data)
    assert "still wait on this machine" in site.sign_again(code=1)["failed"]["local"]


def test_what_the_key_signs_after_the_plan_was_shown_is_reported_and_not_signed(
    site: SignedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = manifest_key(read_store_catalog(site.store).entries[0].id)
    forged, put = sign_object(key, b"forged", KEY), DirectoryStore.put

    def forge_first(store: DirectoryStore, name: str, content: bytes) -> None:
        monkeypatch.setattr(DirectoryStore, "put", put)
        put(store, key, forged)
        put(store, name, content)

    add_stored_snapshot(site.store, YESTERDAY - MINUTE, 1)  # the first step of the plan
    monkeypatch.setattr(DirectoryStore, "put", forge_first)
    assert f"still has 1 object of that key, such as {key}" in site.sign_again(code=1)["failed"]["local"]
    assert site.store.get(key) == forged


@pytest.mark.parametrize("fault", ["refuses", "drops", "damages"])
def test_changes_are_not_removed_if_the_store_lacks_their_replacement(
    site: SignedStore, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    objects, put = site.read_objects(), DirectoryStore.put

    def put_with_fault(store: DirectoryStore, key: str, content: bytes) -> None:
        if not key.startswith("changes/"):
            put(store, key, content)
        elif fault == "refuses":
            raise StoreError("access denied")
        elif fault == "damages":
            put(store, key, content[1:])

    monkeypatch.setattr(DirectoryStore, "put", put_with_fault)
    assert list(site.sign_again(code=1)["failed"]) == ["local"]
    assert all(site.store.get(key) == data for key, data in objects.items() if key.startswith("changes/"))


@pytest.mark.parametrize("change_number", [2, 5, 7], ids=["a mark", "the second segment", "the second removal"])
def test_a_killed_run_loses_nothing_and_the_next_one_finishes(site: SignedStore, change_number: int) -> None:
    backups = site.describe_backups(f"{LEAVING} {OWN}")
    argv = [sys.executable, "-c", KILLED_AT_CHANGE, str(change_number), "snapshots", "key", str(site.file)]
    killed_run = subprocess.run([*argv, "--sign-again", LEAVING], capture_output=True, check=False)
    assert killed_run.returncode == -signal.SIGKILL, killed_run.stderr
    assert site.describe_backups(f"{LEAVING} {OWN}") == backups
    assert site.sign_again()["signed"]
    assert site.describe_backups(OWN) == backups
    assert len(list(site.store.list("changes/"))) == 2
