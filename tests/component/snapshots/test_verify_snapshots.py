"""Stored snapshots of a real member, in a directory and in a bucket, opened by `verify-snapshots`."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyrage
import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tasks.base.local.state_dir import hold_local_command_lock
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.format.age_keys import EncryptionKeys
from tasks.data.snapshots.format.signing import format_public_key
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.cli.outputs import assert_matches_schema
from tests.support.etcd.members import Member
from tests.support.s3.server import S3Server
from tests.support.snapshots.backup_runner import run_backup
from tests.support.snapshots.store_builder import KEY

pytestmark = pytest.mark.component

ROOT = Path(__file__).parents[3]
TRUSTED = format_public_key(KEY)
PEM = Ed25519PrivateKey.from_private_bytes(bytes(range(32))).private_bytes(
    Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
)

#: All runs in one process; events are printed instead of sent.
RUNS = """
import sys
from deployments.cli.main import main
from tasks.base.run import Run
Run.send = lambda run, event, *more: print("event", event, file=sys.stderr)
for words in sys.argv[2:]:
    try:
        main(["verify-snapshots", sys.argv[1], "--json", *words.split()])
    except SystemExit as end:
        print("=====", end.code)
"""


def verification_levels(*stores: SnapshotStore) -> list[list[str]]:
    """Return the verification levels by store, newest first; ``BAD`` for a copy that has failed verification."""
    return [
        ["BAD" if entry.invalid_reason else entry.level for entry in read_catalog(store, "prod-a", TRUSTED).entries]
        for store in stores
    ]


class VerificationSite:
    """A cluster file, and the command line."""

    def __init__(self, folder: Path, release: Path, stores: list[dict[str, Any]], **environment: str) -> None:
        self.file = folder / "prod-a.yaml"
        self.environment = {**os.environ, **environment}
        document = {
            "name": "prod-a",
            "hosts": [{"name": "etcd-01", "address": "192.0.2.11"}],
            "etcd": {"release": {"source": str(release), "cache": str(folder / "cache")}},
            "pki": {"state_dir": str(folder / "state")},
            "snapshots": {
                "stores": stores,
                "encryption": {"identity": "env:AGE_KEY"},
                "signing": {"private_key": f"file:{folder / 'signing.key'}"},
            },
        }
        self.file.write_text(yaml.safe_dump(document))
        (folder / "signing.key").write_bytes(PEM)
        (folder / "signing.key").chmod(0o600)

    def verify(self, *runs: str) -> list[tuple[int, dict[str, Any]]]:
        """Return the exit code and the JSON output of each run."""
        argv = [sys.executable, "-c", RUNS, str(self.file), *runs]
        process = subprocess.run(
            argv, cwd=ROOT, env=self.environment, capture_output=True, text=True, check=False, timeout=300
        )
        self.stderr = process.stderr
        assert process.returncode == 0, process.stderr[-3000:]
        run_outputs = process.stdout.split("===== ")
        codes = [int(text.split("\n", 1)[0]) for text in run_outputs[1:]]
        answers = [text if not number else text.split("\n", 1)[1] for number, text in enumerate(run_outputs[:-1])]
        reports: list[Any] = [assert_matches_schema("verify-snapshots", answer) if answer else {} for answer in answers]
        return [*zip(codes, reports, strict=True)]


def test_all_stored_copies_are_opened_and_the_damaged_one_is_reported(
    make_members: Callable[..., list[Member]],
    etcd_release_dir: Path,
    s3_server: S3Server,
    tmp_path: Path,
) -> None:
    local = DirectoryStore("local", tmp_path / "backups", "prod-a")
    bucket = s3_server.make_bucket()
    offsite = s3_server.store(bucket)
    identity = pyrage.x25519.Identity.generate()
    (member,) = make_members()
    member.start()
    with member.client() as client:
        for number in range(3):
            client.put(b"/keys/%d" % number, os.urandom(5_000))
            run_backup([member], local, offsite, recipients=EncryptionKeys(recipients=(str(identity.to_public()),)))
    member.stop()
    assert verification_levels(local, offsite) == [["stored"] * 3] * 2

    keys = {"access_key": "env:KEY_ID", "secret_key": "env:KEY_SECRET"}
    s3 = {"bucket": bucket, "endpoint": s3_server.tls_endpoint, "ca": str(s3_server.ca), **keys}
    site = VerificationSite(
        tmp_path,
        etcd_release_dir,
        [{"name": "local", "directory": str(tmp_path / "backups")}, {"name": offsite.name, "s3": s3}],
        AGE_KEY=str(identity),
        KEY_ID=s3_server.owner.access_key,
        KEY_SECRET=s3_server.owner.secret_key,
    )
    ids = [entry.id for entry in read_catalog(local, "prod-a", TRUSTED).entries]
    data = next((tmp_path / "backups").rglob(f"{ids[2]}/snapshot.db*"))
    content = bytearray(data.read_bytes())
    content[-20] ^= 1
    data.write_bytes(content)

    (plan_run, first_run, second_run, named_run) = site.verify("--plan", "", "", f"--snapshot {ids[1]}")
    assert plan_run[0] == 0
    assert plan_run[1]["chosen"] == [
        {"snapshot": copy, "store": name} for copy in ids for name in ("local", offsite.name)
    ]
    assert plan_run[1]["verified"] == []
    assert first_run[0] == 1, site.stderr
    assert [copy["contents"]["keys"] for copy in first_run[1]["verified"] if copy["ok"]] == [3, 3, 2, 2, 1]
    (damaged_copy,) = [copy for copy in first_run[1]["verified"] if not copy["ok"]]
    assert (damaged_copy["snapshot"], damaged_copy["store"]) == (ids[2], "local")
    assert "modified" in damaged_copy["why_failed"]
    assert damaged_copy["remedy"]
    assert [(copy["snapshot"], copy["store"], copy["ok"]) for copy in second_run[1]["verified"]] == [
        (ids[2], offsite.name, True),
        (ids[1], "local", True),
    ]
    assert second_run[0] == 1
    assert ids[2] in second_run[1]["damage"][0]["text"]
    assert [(copy["snapshot"], copy["ok"]) for copy in named_run[1]["verified"]] == [(ids[1], True)] * 2
    assert verification_levels(local, offsite) == [["opened", "opened", "BAD"], ["opened"] * 3]
    event_names = [line.rpartition(".")[2] for line in site.stderr.splitlines() if line.startswith("event ")]
    assert event_names == ["failed", "failed", "completed"]


def test_the_run_fails_if_copies_could_not_be_verified(
    make_members: Callable[..., list[Member]], etcd_release_dir: Path, tmp_path: Path
) -> None:
    local = DirectoryStore("local", tmp_path / "backups", "prod-a")
    other_identity, identity = pyrage.x25519.Identity.generate(), pyrage.x25519.Identity.generate()
    (member,) = make_members()
    member.start()
    run_backup([member], local, recipients=EncryptionKeys(recipients=(str(other_identity.to_public()),)))
    keys = {"access_key": "env:AGE_KEY", "secret_key": "env:AGE_KEY"}
    missing_store = {"name": "gone", "s3": {"bucket": "nowhere", "endpoint": "https://127.0.0.1:9", **keys}}
    stores: list[dict[str, Any]] = [{"name": "local", "directory": str(tmp_path / "backups")}, missing_store]
    site = VerificationSite(tmp_path, etcd_release_dir, stores, AGE_KEY=str(identity))
    with hold_local_command_lock(tmp_path / "state/clusters/prod-a", "verify-snapshots"):
        ((held, answer),) = site.verify("--store local")
    assert (held, answer["error"]) == (3, "LockHeld")
    assert "event" not in site.stderr
    ((locked, answer),) = site.verify("--store local")
    assert (locked, answer["locked"]) == (1, 1)
    assert [(copy["ok"], copy["contents"]) for copy in answer["verified"]] == [(True, None)]
    assert "event etcd-flows.verification.failed" in site.stderr
    run_backup([member], local)
    ((partly, answer),) = site.verify("")
    assert partly == 1
    assert [copy["ok"] for copy in answer["verified"]] == [True, True]
    assert list(answer["failed"]) == ["gone"]
    assert answer["locked"] == 1
