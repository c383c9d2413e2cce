import pickle
from collections.abc import Iterator
from functools import cache

import pyrage
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tasks.base.config.secrets import Secret
from tasks.data.snapshots.format.age import age_decrypt, age_encrypt
from tasks.data.snapshots.format.age_keys import (
    DecryptionKeys,
    EncryptionKeys,
    load_decryption_keys,
    load_encryption_keys,
)
from tasks.errors import DecryptionError, InputError, StoreUnavailable
from tests.support.snapshots.encryption import (
    CHUNK,
    IDENTITY,
    KEYS,
    OTHER_IDENTITY,
    RECIPIENT,
    RECIPIENTS,
    decrypt_bytes,
    encrypt_bytes,
    make_plaintext,
)
from tests.support.snapshots.samples import sample_settings


@cache
def sample() -> bytes:
    return encrypt_bytes(make_plaintext(3 * CHUNK + 1000))


@given(st.integers(0, 3 * CHUNK), st.integers(1, 3 * CHUNK), st.integers(1, 3 * CHUNK))
@settings(max_examples=40)
def test_data_survives_encryption_in_chunks_of_any_size(size: int, write_size: int, read_size: int) -> None:
    write_size, read_size = max(write_size, size // 50 + 1), max(read_size, size // 50 + 1)
    assert decrypt_bytes(
        encrypt_bytes(make_plaintext(size), piece_size=write_size), piece_size=read_size
    ) == make_plaintext(size)


def test_each_of_several_recipients_can_decrypt() -> None:
    data = encrypt_bytes(b"data", EncryptionKeys((RECIPIENT, str(OTHER_IDENTITY.to_public()))))
    assert decrypt_bytes(data) == decrypt_bytes(data, DecryptionKeys(Secret(str(OTHER_IDENTITY)))) == b"data"
    two_keys = DecryptionKeys(Secret(f"# created: today\n# public key: x\n{OTHER_IDENTITY}\n\n{IDENTITY}\n"))
    assert decrypt_bytes(encrypt_bytes(b"old"), two_keys) == b"old"
    assert two_keys.public_keys == (str(OTHER_IDENTITY.to_public()), RECIPIENT)


def decryption_error_message(data: bytes, keys: DecryptionKeys | None = KEYS) -> str:
    with pytest.raises(DecryptionError) as excinfo:
        decrypt_bytes(data, keys)
    assert excinfo.value.remedy
    return str(excinfo.value.message)


def test_a_wrong_or_missing_key_is_named_in_the_error() -> None:
    assert f"can't be decrypted with {OTHER_IDENTITY.to_public()}" in decryption_error_message(
        sample(), DecryptionKeys(Secret(str(OTHER_IDENTITY)))
    )
    assert "is encrypted, and no key was given" in decryption_error_message(sample(), None)
    assert f"can't be decrypted with {RECIPIENT}" in decryption_error_message(
        pyrage.passphrase.encrypt(b"data", "words")
    )


@given(st.data(), st.integers(1, 255))
@settings(max_examples=100)
def test_any_changed_removed_or_added_byte_is_refused(data: st.DataObject, mask: int) -> None:
    position = data.draw(st.integers(0, len(sample()) - 1))
    changed = bytearray(sample())
    changed[position] ^= mask
    for damaged in (bytes(changed), sample()[:position], sample() + bytes([mask])):
        decryption_error_message(damaged)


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
            age_encrypt(source(data), RECIPIENTS, lambda _: None)
    with pytest.raises(StoreUnavailable):
        age_decrypt([sample()], KEYS, full)
    with pytest.raises(StoreUnavailable):
        age_encrypt([make_plaintext(3 * CHUNK)], RECIPIENTS, full)


def test_secret_keys_are_hidden_in_repr_and_cannot_be_pickled() -> None:
    for container in (KEYS, vars(KEYS)):
        assert IDENTITY not in repr(container)
    with pytest.raises(TypeError, match="never stored"):
        pickle.dumps(KEYS)


@pytest.mark.parametrize("text", ["hunter2", IDENTITY[:-1], f"{IDENTITY}\nhunter2", "# only a comment", RECIPIENT])
def test_an_invalid_identity_is_refused_without_being_shown(text: str) -> None:
    with pytest.raises(InputError, match="the identity is not a secret age key") as excinfo:
        _ = DecryptionKeys(Secret(text)).public_keys
    error_text = f"{excinfo.value} {excinfo.value.__cause__} {excinfo.value.__context__}"
    assert "hunter2" not in error_text
    assert IDENTITY[:-1] not in error_text


def test_encryption_and_decryption_keys_are_loaded_from_the_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AGE_KEY", IDENTITY)
    assert load_encryption_keys(sample_settings()) is None
    assert load_decryption_keys(sample_settings()) is None
    public = sample_settings(encryption={"recipients": (RECIPIENT,)})
    assert load_encryption_keys(public) == RECIPIENTS
    assert load_decryption_keys(public) is None
    with pytest.raises(InputError, match="mistyped"):
        EncryptionKeys((RECIPIENT[:-1] + "q",))
    keys = load_decryption_keys(sample_settings(encryption={"recipients": (RECIPIENT,), "identity": "env:AGE_KEY"}))
    assert keys is not None
    assert keys.public_keys == (RECIPIENT,)
    monkeypatch.setenv("AGE_KEY", "hunter2")
    with pytest.raises(InputError, match="the identity is not a secret age key"):
        load_decryption_keys(sample_settings(encryption={"identity": "env:AGE_KEY"}))
