from __future__ import annotations

import pickle
from collections.abc import Iterator
from functools import cache

import pyrage
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tasks.config.secrets import Secret
from tasks.errors import DecryptionError, InputError, StoreUnavailable
from tasks.snapshots.format.age import age_decrypt, age_encrypt
from tasks.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys, load_decryption_keys, load_encryption_keys
from tests.support.snapshots.encryption import (
    CHUNK,
    IDENTITY,
    KEYS,
    LOCKS,
    OTHER,
    RECIPIENT,
    decrypted,
    encrypted,
    plain,
)
from tests.support.snapshots.samples import sample_settings


@cache
def sample() -> bytes:
    return encrypted(plain(3 * CHUNK + 1000))


@given(st.integers(0, 3 * CHUNK), st.integers(1, 3 * CHUNK), st.integers(1, 3 * CHUNK))
@settings(max_examples=40)
def test_pieces_of_any_size_will_do(size: int, cut: int, other: int) -> None:
    cut, other = max(cut, size // 50 + 1), max(other, size // 50 + 1)
    assert decrypted(encrypted(plain(size), piece=cut), piece=other) == plain(size)


def test_each_of_several_recipients_opens_it() -> None:
    data = encrypted(b"data", EncryptionKeys((RECIPIENT, str(OTHER.to_public()))))
    assert decrypted(data) == decrypted(data, DecryptionKeys(Secret(str(OTHER)))) == b"data"
    both = DecryptionKeys(Secret(f"# created: today\n# public key: x\n{OTHER}\n\n{IDENTITY}\n"))
    assert decrypted(encrypted(b"old"), both) == b"old"
    assert both.public_keys == (str(OTHER.to_public()), RECIPIENT)


def refused(data: bytes, keys: DecryptionKeys | None = KEYS) -> str:
    with pytest.raises(DecryptionError) as caught:
        decrypted(data, keys)
    assert caught.value.remedy
    return caught.value.message


def test_a_wrong_key_is_told_as_such() -> None:
    assert f"can't be decrypted with {OTHER.to_public()}" in refused(sample(), DecryptionKeys(Secret(str(OTHER))))
    assert "is encrypted, and no key was given" in refused(sample(), None)
    assert f"can't be decrypted with {RECIPIENT}" in refused(pyrage.passphrase.encrypt(b"data", "words"))


@given(st.data(), st.integers(1, 255))
@settings(max_examples=100)
def test_any_changed_removed_or_added_byte_is_refused(data: st.DataObject, mask: int) -> None:
    position = data.draw(st.integers(0, len(sample()) - 1))
    changed = bytearray(sample())
    changed[position] ^= mask
    for bad in (bytes(changed), sample()[:position], sample() + bytes([mask])):
        refused(bad)


def test_errors_of_the_source_and_of_the_target_keep_their_types() -> None:
    """A store that does not respond is not a damaged snapshot."""

    def source(data: bytes) -> Iterator[bytes]:
        yield data
        raise StoreUnavailable("no answer")

    def full(_piece: bytes) -> None:
        raise StoreUnavailable("no answer")

    for data in (b"", sample()[:20], sample()[: 2 * CHUNK]):
        with pytest.raises(StoreUnavailable):
            age_decrypt(source(data), KEYS, lambda _: None)
        with pytest.raises(StoreUnavailable):
            age_encrypt(source(data), LOCKS, lambda _: None)
    with pytest.raises(StoreUnavailable):
        age_decrypt([sample()], KEYS, full)
    with pytest.raises(StoreUnavailable):
        age_encrypt([plain(3 * CHUNK)], LOCKS, full)


def test_keys_do_not_show_themselves() -> None:
    for thing in (KEYS, vars(KEYS)):
        assert IDENTITY not in repr(thing)
    with pytest.raises(TypeError, match="never stored"):
        pickle.dumps(KEYS)


@pytest.mark.parametrize("text", ["hunter2", IDENTITY[:-1], f"{IDENTITY}\nhunter2", "# only a comment", RECIPIENT])
def test_an_identity_that_is_none_is_refused_without_being_shown(text: str) -> None:
    with pytest.raises(InputError, match="the identity is not a secret age key") as caught:
        _ = DecryptionKeys(Secret(text)).public_keys
    shown = f"{caught.value} {caught.value.__cause__} {caught.value.__context__}"
    assert "hunter2" not in shown
    assert IDENTITY[:-1] not in shown


def test_settings_become_locks_and_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AGE_KEY", IDENTITY)
    assert load_encryption_keys(sample_settings()) is None
    assert load_decryption_keys(sample_settings()) is None
    public = sample_settings(encryption={"recipients": (RECIPIENT,)})
    assert load_encryption_keys(public) == LOCKS
    assert load_decryption_keys(public) is None
    with pytest.raises(InputError, match="mistyped"):
        EncryptionKeys((RECIPIENT[:-1] + "q",))
    both = load_decryption_keys(sample_settings(encryption={"recipients": (RECIPIENT,), "identity": "env:AGE_KEY"}))
    assert both is not None
    assert both.public_keys == (RECIPIENT,)
    monkeypatch.setenv("AGE_KEY", "hunter2")
    with pytest.raises(InputError, match="the identity is not a secret age key"):
        load_decryption_keys(sample_settings(encryption={"identity": "env:AGE_KEY"}))
