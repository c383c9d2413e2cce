"""What a new machine takes from a store that a release has written, with a cluster file that was kept long before."""

import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from deployments.service import replacement
from deployments.service.confirmation import Confirmation
from deployments.service.handover import Handover, read_cluster
from deployments.service.system import Account
from tasks.base.config.load import load_cluster
from tasks.base.config.secrets import SecretRef
from tasks.base.config.setting_history import SettingHistory
from tasks.base.output.plain import format_plain
from tasks.data.snapshots import judge_cluster_file
from tasks.errors import Refused
from tests.support.snapshots.frozen_stores import unpack_frozen_store

KEPT_FILE = """\
name: frozen
hosts: [{{name: before, address: 192.0.2.1}}]
snapshots:
  stores: [{{name: local, directory: ./backups}}, {{name: lost, directory: ./on-the-lost-machine}}]
  encryption: {{identity: "file:age.key"}}
  signing:
    trusted_keys:
      - {key}   # ops@worker
"""
OTHER_KEY = "ed25519:11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo="


@pytest.fixture
def signer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(Account, "acting", lambda _account: nullcontext())  # that needs root
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    expected = unpack_frozen_store("0.3.0-encrypted", tmp_path)
    (tmp_path / "age.key").chmod(0o600)
    return str(expected["trusted_key"])


def read_kept_file(directory: Path, trusted_key: str) -> Handover:
    (directory / "frozen.yaml").write_text(KEPT_FILE.format(key=trusted_key))
    return read_cluster(Account.from_uid(os.geteuid()), directory / "frozen.yaml", {})


def test_the_stored_file_is_proposed_with_its_signer_and_needs_a_confirmation(tmp_path: Path, signer: str) -> None:
    handover = read_kept_file(tmp_path, signer)
    assert replacement.is_new_machine(handover)
    replacement.propose_current_file(handover)
    shown = format_plain(handover.proposal.blocks)
    assert f"signed by {signer[:30]}, which your file lists as ops@worker" in " ".join(shown.split())
    assert "+    interval: 1s" in shown
    assert [host.name for host in handover.cluster.hosts] == ["m1"]
    assert handover.cluster.snapshots.encryption.identity == SecretRef("file", str(tmp_path / "age.key"))

    replacement.plan_trusted_key(handover, "etcd-flows@new")
    kept_key, own_key = handover.cluster.snapshots.signing.trusted_keys
    assert kept_key == signer != own_key
    with pytest.raises(Refused, match="need a confirmation"):
        Confirmation(("another",), plan_only=False).ask("frozen", handover.proposal)
    assert Confirmation(("frozen",), plan_only=False).ask("frozen", handover.proposal)


@pytest.mark.parametrize(("edit", "is_proposed"), [("", True), ("etcd: {quota: 4GiB}\n", False)])
def test_a_text_that_no_store_records_does_not_make_a_kept_file_the_later_one(
    edit: str, is_proposed: bool, tmp_path: Path, signer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = KEPT_FILE.format(key=signer).replace("before", "m1") + "maintenance: {before_restart: a, after_restart: b}\n"
    (file := tmp_path / "frozen.yaml").write_text(text)
    recorded = judge_cluster_file(load_cluster(file).cluster).record().list_lines_for_stores()
    history = SettingHistory(frozenset(recorded))  # the release that has written the store has recorded none
    monkeypatch.setattr(replacement, "judge_cluster_file", lambda kept, **_: judge_cluster_file(kept, history))
    file.write_text(text + edit)
    handover = read_cluster(Account.from_uid(os.geteuid()), file, {})
    replacement.propose_current_file(handover)
    assert handover.is_from_store == is_proposed


def test_a_file_that_no_listed_key_has_signed_is_not_proposed(tmp_path: Path, signer: str) -> None:
    assert signer != OTHER_KEY
    handover = read_kept_file(tmp_path, OTHER_KEY)
    with pytest.raises(Refused, match="can't be read from the backups"):
        replacement.propose_current_file(handover)
    assert not handover.proposal.blocks
