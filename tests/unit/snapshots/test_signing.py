import json
import pickle
import re
import stat
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tasks.base.config.load import parse_cluster
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.base.run import Run
from tasks.data.cluster.authority import ensure_ca_for_plan
from tasks.data.snapshots import Keyring
from tasks.data.snapshots.format.signing import (
    SIGNING_KEY_FILE,
    SigningKey,
    ensure_signing_key,
    format_public_key,
    load_trusted_public_keys,
    sign_json,
    sign_object,
    verify_signed_object,
)
from tasks.errors import InputError, ManifestError, PkiError
from tasks.machines.pki.certificates import private_key_to_pem
from tasks.machines.plans.model import AuthorityChange, make_plan
from tests.support.snapshots.samples import sample_cluster, sample_manifest
from tests.support.snapshots.store_builder import KEY, TRUSTED

OTHER_KEY = SigningKey(Ed25519PrivateKey.from_private_bytes(bytes(32)))
NAME = "manifests/20261124T143000Z-6f3a9c1e.json"
SIGNED = sign_json(NAME, sample_manifest().to_json(), KEY)


def is_trusted(data: bytes, name: str = NAME, trusted: str | None = TRUSTED) -> bool:
    try:
        return bool(verify_signed_object(name, data, trusted))
    except ManifestError:
        return False


@given(st.binary(), st.text("abc/.-", min_size=1))
@settings(max_examples=50)
def test_verification_returns_the_signed_content(content: bytes, name: str) -> None:
    assert verify_signed_object(name, sign_object(name, content, KEY), TRUSTED) == content


def test_a_signed_manifest_is_readable_json() -> None:
    text = SIGNED.decode()
    assert '"requested_by": "Jürgen"' in text
    assert json.loads(text.splitlines()[-1])["signer"] == TRUSTED


@given(st.integers(0, len(SIGNED) - 1), st.integers(1, 255))
@example(len(SIGNED) - 20, SIGNED[-20] ^ ord("_"))
def test_any_changed_byte_is_refused(position: int, mask: int) -> None:
    data = bytearray(SIGNED)
    data[position] ^= mask
    assert is_trusted(SIGNED)
    assert not is_trusted(bytes(data))


@given(st.integers(0, len(SIGNED) - 1), st.integers(1, 40))
def test_cut_added_and_repeated_bytes_are_refused(position: int, count: int) -> None:
    forms = (
        SIGNED[:position],
        SIGNED[:position] + SIGNED[position + count :],
        SIGNED + SIGNED[:count],
        SIGNED + b"\n",
        b" " + SIGNED,
        SIGNED[:position] + b" " + SIGNED[position:],
    )
    assert not any(map(is_trusted, forms))


def test_another_name_is_refused() -> None:
    """So nothing can be renamed, or exchanged for an older object."""
    with pytest.raises(ManifestError, match="modified after the trusted key signed it"):
        verify_signed_object(NAME.replace("2026", "2027"), SIGNED, TRUSTED)


def test_a_forger_is_never_trusted_and_only_the_start_of_the_key_is_shown() -> None:
    forged = sign_json(NAME, sample_manifest(reason="forged").to_json(), OTHER_KEY)
    for trusted in (TRUSTED, None):
        start = format_public_key(OTHER_KEY)[:30]
        with pytest.raises(ManifestError, match=re.escape(f"signed by {start}, which is not trusted")) as excinfo:
            verify_signed_object(NAME, forged, trusted)
        assert format_public_key(OTHER_KEY) not in str(excinfo.value)
    assert not is_trusted(forged.replace(format_public_key(OTHER_KEY).encode(), TRUSTED.encode()))
    assert not is_trusted(SIGNED, trusted=None)


@pytest.mark.parametrize("data", [b"", b"null", b"{}", b"\xff\xfe", b"[" * 100_000, json.dumps({"a": 1}).encode()])
def test_unsigned_data_is_refused(data: bytes) -> None:
    with pytest.raises(ManifestError, match="not signed, or damaged"):
        verify_signed_object(NAME, data, TRUSTED)


def test_the_first_backup_makes_a_private_key_and_later_ones_use_it(tmp_path: Path) -> None:
    cluster = sample_cluster(tmp_path / "state")
    assert load_trusted_public_keys(cluster) is None
    key = ensure_signing_key(cluster)
    path = tmp_path / "state" / SIGNING_KEY_FILE
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert format_public_key(ensure_signing_key(cluster)) == format_public_key(key) == load_trusted_public_keys(cluster)


def test_a_new_ca_comes_with_a_signing_key(tmp_path: Path) -> None:
    """So each copy of the state directory has it, even if that is made before the first backup."""
    cluster = sample_cluster(tmp_path / "state")
    assert ensure_ca_for_plan(
        cluster, make_plan("bootstrap-cluster", cluster.name, (), authority=AuthorityChange(create=True))
    )
    assert load_trusted_public_keys(cluster)


def test_a_key_that_others_can_read_is_refused(tmp_path: Path) -> None:
    cluster = sample_cluster(tmp_path / "state")
    ensure_signing_key(cluster)
    (tmp_path / "state" / SIGNING_KEY_FILE).chmod(0o640)
    with pytest.raises(PkiError, match="too open"):
        ensure_signing_key(cluster)


def test_a_key_by_reference_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SIGNING", private_key_to_pem(KEY.private, None).decode())
    cluster = sample_cluster(tmp_path, signing={"private_key": "env:SIGNING"})
    assert format_public_key(ensure_signing_key(cluster)) == TRUSTED == load_trusted_public_keys(cluster)
    assert not (tmp_path / SIGNING_KEY_FILE).exists()
    monkeypatch.delenv("SIGNING")
    assert load_trusted_public_keys(cluster) is None
    with pytest.raises(InputError, match="is not set"):
        Keyring(cluster).check_can_upload(is_regular=True)
    assert format_public_key(ensure_signing_key(cluster)) != TRUSTED, "a colleague without the secret can restore"


def test_a_machine_trusts_its_own_key_and_the_listed_ones(tmp_path: Path) -> None:
    cluster = sample_cluster(tmp_path / "state", signing={"trusted_keys": (format_public_key(OTHER_KEY),)})
    own_key = ensure_signing_key(cluster)
    trusted = load_trusted_public_keys(cluster)
    verdicts = [is_trusted(sign_object(NAME, b"data", key), trusted=trusted) for key in (OTHER_KEY, own_key, KEY)]
    assert verdicts == [True, True, False]


@pytest.mark.parametrize(
    ("section", "indent"),
    [
        ("snapshots:\n", 2),
        ("snapshots:\n  signing:\n    private_key: env:NOT_SET\n", 4),
        (f"snapshots:\n  signing:\n    trusted_keys:\n      - {TRUSTED}\n", 6),
    ],
)
def test_an_unlisted_machine_prints_once_the_line_that_lists_it(tmp_path: Path, section: str, indent: int) -> None:
    def sign_twice(text: str) -> list[str]:
        cluster = parse_cluster(text.encode(), tmp_path / "prod-a.yaml", {"HOME": str(tmp_path)}).cluster
        events = list[ProgressEvent]()
        with Run(), subscribe_to_progress(events.append):
            ensure_signing_key(cluster)
            ensure_signing_key(cluster)
        return [str(event.text) for event in events]

    text = f"name: prod-a\nendpoints: ['http://10.0.0.1:2379']\n{section}"
    (warning,) = sign_twice(text)
    line = warning.partition("add this line")[2].partition(": ")[2]
    assert sign_twice(f"{text}{' ' * indent}{line}\n") == []


def test_keys_that_cannot_sign_are_refused_without_being_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wrong_type = private_key_to_pem(ec.generate_private_key(ec.SECP256R1()), None).decode()
    encrypted = private_key_to_pem(KEY.private, b"secret").decode()
    cluster = sample_cluster(tmp_path, signing={"private_key": "env:SIGNING"})
    for text in (wrong_type, encrypted, wrong_type[:60], "hunter2"):
        monkeypatch.setenv("SIGNING", text)
        with pytest.raises(InputError, match="env:SIGNING contains no unencrypted Ed25519 private key") as excinfo:
            ensure_signing_key(cluster)
        assert excinfo.value.__cause__ is None
        assert not any(line and line in str(excinfo.value) for line in text.splitlines())


def test_a_signing_key_is_hidden_in_repr_and_cannot_be_pickled() -> None:
    assert repr(KEY) == str(KEY) == "SigningKey()"
    with pytest.raises(TypeError):
        pickle.dumps(KEY)
