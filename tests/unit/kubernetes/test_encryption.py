"""Which values an API server can read. That these are its real formats is tested in ``test_kubeadm_api.py``."""

import base64
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tasks.data.kubernetes.encryption import StoredValue, find_unreadable_values, parse_encryption_config

SECRET, OTHER_SECRET = b"1" * 32, b"2" * 32
KEY = b"/registry/secrets/default/a"
NONCE = b"n" * 12
ENCRYPTED = StoredValue(
    "secrets", "aesgcm one", KEY, b"k8s:enc:aesgcm:v1:one:" + NONCE + AESGCM(SECRET).encrypt(NONCE, b"k8s\0", KEY)
)
PLAIN = StoredValue("secrets", "identity", KEY, b"k8s\0")
IN_KMS = StoredValue("secrets", "kms vault", KEY, b"k8s:enc:kms:v2:vault:data")
IDENTITY = "{identity: {}}"


def provider(name: str = "one", secret: bytes = SECRET, kind: str = "aesgcm") -> str:
    return f"{{{kind}: {{keys: [{{name: {name}, secret: {base64.b64encode(secret).decode()}}}]}}}}"


@pytest.mark.parametrize(
    ("resource", "providers", "readable"),
    [
        ("secrets", [provider(), IDENTITY], [ENCRYPTED, PLAIN]),
        ("'*.*'", [provider("two", OTHER_SECRET), provider()], [ENCRYPTED]),
        ("secrets", [provider(secret=OTHER_SECRET), provider()], [ENCRYPTED]),
        ("secrets", [provider(secret=OTHER_SECRET)], []),
        ("secrets", [provider("two")], []),
        ("secrets", [provider(kind="aescbc")], []),
        ("secrets", [provider(secret=b"short")], []),
        ("secrets", ["{kms: {name: vault}}"], [IN_KMS]),
        ("configmaps", [provider()], [PLAIN]),
    ],
)
def test_a_value_is_readable_only_with_its_own_key(
    resource: str, providers: list[str], readable: list[StoredValue]
) -> None:
    content = f"resources: [{{resources: [{resource}], providers: [{', '.join(providers)}]}}]"
    values = [ENCRYPTED, PLAIN, IN_KMS]
    unreadable = find_unreadable_values(parse_encryption_config(content.encode(), "/a"), values)
    assert [value for value in values if value not in unreadable] == readable


@pytest.mark.parametrize(
    ("name", "label"), [("key-2026-01-01T10:00:00Z", "aesgcm key-2026-01-01T10"), ("a/b", "aesgcm")]
)
def test_a_key_can_have_any_name(name: str, label: str) -> None:
    value = replace(ENCRYPTED, label=label, value=ENCRYPTED.value.replace(b"one", name.encode(), 1))
    content = f"resources: [{{resources: [secrets], providers: [{provider(repr(name))}]}}]"
    assert find_unreadable_values(parse_encryption_config(content.encode(), "/a"), [value, ENCRYPTED]) == [ENCRYPTED]


def test_without_a_configuration_only_plain_values_are_readable() -> None:
    assert find_unreadable_values(None, [ENCRYPTED, PLAIN]) == [ENCRYPTED]


@pytest.mark.parametrize(
    "content", ["", "secret: [canary", "resources: [canary]", "a: &a canary\nb: [" + "*a," * 99 + "]"], ids=len
)
def test_an_invalid_configuration_is_not_quoted(content: str) -> None:
    with pytest.raises(ValueError, match=r"^/a is not a valid EncryptionConfiguration$") as excinfo:
        parse_encryption_config(content.encode(), "/a")
    assert excinfo.value.__suppress_context__
