"""Encryption at rest: the keys of an API server, and whether they can read the values in a database.

An API server that can't decrypt one object can't list any object of that resource, and never becomes ready if that is
a Secret. A key's name says little, since most are called ``key1``, so values are really decrypted. Formats:
k8s.io/apiserver, pkg/storage/value/encrypt and pkg/server/options/encryptionconfig.

Keys and decrypted values are secrets: neither is ever a task's parameter or result.
"""

import shlex
from base64 import b64decode
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml
lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM
lazy from cryptography.hazmat.primitives.padding import PKCS7
lazy from nacl.exceptions import CryptoError
lazy from nacl.secret import SecretBox

from tasks.base.config.yaml_loaders import TextLoader
from tasks.base.untrusted_input import to_printable_text
from tasks.data.snapshots.database import DatabaseReader
from tasks.errors import Refused
from tasks.machines.hosts.gather import read_static_pods
from tasks.machines.hosts.static_pods import API_SERVER_POD, find_static_pod
from tasks.machines.ssh.shell import Shell

#: The provider that stores values without encryption.
IDENTITY = "identity"
_MAX_CONFIG_BYTES = 256 << 10
_MAX_ALIASES = 16  # each alias in YAML can repeat all that is before it
_MAX_SAMPLED_KINDS = 1000
_SECRETS_PREFIX = b"/registry/secrets/"
_OBJECT_PREFIXES = (b"k8s\0", b'{"', b"\xd9\xd9\xf7")  # protobuf, JSON, CBOR
_AES_BLOCK_BYTES, _GCM_NONCE_BYTES = 16, 12


@dataclass(frozen=True)
class EncryptionKey:
    """A key of a provider: ``aescbc``, ``aesgcm``, ``secretbox``; ``kms`` and ``identity`` have no secret."""

    provider: str
    name: str = ""
    secret: bytes = field(default=b"", repr=False)

    @property
    def label(self) -> str:
        """Provider and name, as at the start of a value: ``aescbc key1``."""
        return f"{self.provider} {self.name}".strip()


@dataclass(frozen=True)
class EncryptionRule:
    """An entry of an EncryptionConfiguration; ``resources`` are such as ``secrets``, ``*.apps`` or ``*.*``."""

    resources: tuple[str, ...]
    keys: tuple[EncryptionKey, ...]


@dataclass(frozen=True)
class EncryptionConfig:
    """An EncryptionConfiguration; ``path`` is that of its file on the host."""

    path: str
    content: bytes = field(repr=False)
    rules: tuple[EncryptionRule, ...]

    def keys_for(self, resource: str) -> tuple[EncryptionKey, ...]:
        """Return the keys that an API server may try for a resource.

        Only for Secrets are these exactly its keys: etcd's keys don't show the groups of other built-in resources.
        """
        if resource != "secrets":
            return (*(key for rule in self.rules for key in rule.keys), EncryptionKey(IDENTITY))
        rules = [rule for rule in self.rules if not {"secrets", "*.", "*.*"}.isdisjoint(rule.resources)]
        return tuple(key for rule in rules for key in rule.keys) or (EncryptionKey(IDENTITY),)


@dataclass(frozen=True)
class StoredValue:
    """An object as it is in etcd.

    Args:
        resource: The directory of its key: ``secrets``.
        label: The label of the key with which it was encrypted; :data:`IDENTITY` if it was not.
    """

    resource: str
    label: str
    key: bytes
    value: bytes = field(repr=False)


def read_encryption_config(shell: Shell) -> EncryptionConfig | None:
    """Read the configuration that the host's API server gets at its next start; None if it gets none, or there is none.

    Raises:
        Refused: The file that its manifest names is invalid, or is not on the host.
        CommandFailed: It can't be read.
    """
    pod = find_static_pod(read_static_pods(shell), API_SERVER_POD)
    if pod is None or not (path_in_pod := pod.flags.get("encryption-provider-config")):
        return None
    if not (path := pod.host_path(path_in_pod)):
        message = f"{pod.path} names {path_in_pod}, which is on none of its hostPath volumes"
        raise Refused(message, host=shell.host.name, remedy="correct the manifest")
    output = shell.run(f"read_file {shlex.quote(path)} count={_MAX_CONFIG_BYTES}\n", what=f"reading {path}")
    try:
        return parse_encryption_config(output.stdout, path)
    except ValueError as error:
        raise Refused(str(error), host=shell.host.name, remedy="correct it: no API server starts with it") from None


def parse_encryption_config(content: bytes, path: str) -> EncryptionConfig:
    """Parse an EncryptionConfiguration in YAML or JSON.

    Raises:
        ValueError: It is invalid; the message has no part of it.
    """
    try:
        if len(content) > _MAX_CONFIG_BYTES or _count_aliases(content) > _MAX_ALIASES:
            raise ValueError("too large")
        entries = yaml.load(content, TextLoader)["resources"]  # noqa: S506 - builds no objects
        return EncryptionConfig(path, content, tuple(map(_parse_rule, entries)))
    except yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError:
        raise ValueError(f"{path} is not a valid EncryptionConfiguration") from None


def _count_aliases(content: bytes) -> int:
    return sum(isinstance(token, yaml.AliasToken) for token in yaml.scan(content, TextLoader))


def _parse_rule(entry: Mapping[str, Any]) -> EncryptionRule:
    keys = list[EncryptionKey]()
    for provider, settings in (item for providers in entry["providers"] for item in providers.items()):
        if provider == IDENTITY:
            keys.append(EncryptionKey(provider))
        elif provider == "kms":
            keys.append(EncryptionKey(provider, settings["name"].strip()))
        else:
            keys += (EncryptionKey(provider, key["name"].strip(), b64decode(key["secret"])) for key in settings["keys"])
    return EncryptionRule(tuple(resource.strip() for resource in entry["resources"]), tuple(keys))


def sample_stored_values(database: Path, ignored_keys: Collection[bytes] = ()) -> list[StoredValue]:
    """Read samples of the live values that are encrypted, and of the Secrets that are not.

    For each resource and name of a key, these are the oldest and the newest value: a key may have been replaced
    under the same name.

    Raises:
        SnapshotDamaged: The file is not an etcd database, or is damaged.
    """
    with DatabaseReader.open(database) as reader:
        live = reader.list_live_keys(_SECRETS_PREFIX, with_encrypted=True)
        keys_by_kind = defaultdict[tuple[str, str], list[bytes]](list)
        for key, (_, label) in live.items():
            if key not in ignored_keys:
                keys_by_kind[_resource_of(key), label or IDENTITY].append(key)
        return [
            StoredValue(resource, label, key, reader.read_value(key, live[key][0]))
            for (resource, label), keys in sorted(keys_by_kind.items())[:_MAX_SAMPLED_KINDS]
            for key in dict.fromkeys((keys[0], keys[-1]))
        ]


def _resource_of(key: bytes) -> str:
    """The directory below the API server's prefix; for a custom resource, that is its group."""
    return to_printable_text(key.removeprefix(b"/").partition(b"/")[2].partition(b"/")[0].decode(errors="replace"))


def find_unreadable_values(config: EncryptionConfig | None, values: Iterable[StoredValue]) -> list[StoredValue]:
    """Return the values that an API server with this configuration, or without any, could not read.

    The keys of a KMS are not in the configuration, so for these only the name of the provider is compared.
    """
    config = config or EncryptionConfig("", b"", ())
    return [value for value in values if not any(_can_read(key, value) for key in config.keys_for(value.resource))]


def _can_read(key: EncryptionKey, stored: StoredValue) -> bool:
    if key.provider == IDENTITY:
        return stored.label == IDENTITY
    # The label is not compared: it has only the start of a name with a colon, such as one that ends with a time.
    prefixes = tuple(f"k8s:enc:{key.provider}:{version}:{key.name}:".encode() for version in ("v1", "v2"))
    if not stored.value.startswith(prefixes):
        return False
    return key.provider == "kms" or decrypt_value(key, stored.key, stored.value) is not None


def decrypt_value(key: EncryptionKey, etcd_key: bytes, value: bytes) -> bytes | None:
    """Return the object in an encrypted value; None if it was not encrypted with this key."""
    data = value.removeprefix(f"k8s:enc:{key.provider}:v1:{key.name}:".encode())
    try:
        if key.provider == "aesgcm":
            return AESGCM(key.secret).decrypt(data[:_GCM_NONCE_BYTES], data[_GCM_NONCE_BYTES:], etcd_key)
        if key.provider == "secretbox":
            return SecretBox(key.secret).decrypt(data)
        decryptor = Cipher(algorithms.AES(key.secret), modes.CBC(data[:_AES_BLOCK_BYTES])).decryptor()
        unpadder = PKCS7(8 * _AES_BLOCK_BYTES).unpadder()
        padded = decryptor.update(data[_AES_BLOCK_BYTES:]) + decryptor.finalize()
        plain = unpadder.update(padded) + unpadder.finalize()
    except ValueError, InvalidTag, CryptoError:
        return None
    # CBC has no checksum: one wrong key in 256 leaves a valid padding.
    return plain if plain.startswith(_OBJECT_PREFIXES) else None
