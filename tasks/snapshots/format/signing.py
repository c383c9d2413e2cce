"""Sign objects in stores and verify who signed them: Ed25519 (RFC 8032).

A signed object is its content, followed by a line with the signature::

    {"signer": "ed25519:BASE64", "signature": "BASE64"}

The signature covers ``etcd-flows NAME``, a newline and the content. NAME is the object's key in the store, so no object
can be renamed, or exchanged for another one. It is verified before anything in the content is parsed or decompressed.

Only objects that a trusted key signed are used. Public-key encryption does not show who encrypted: anyone who can write
to a store could add a snapshot. So the trusted key is in the cluster file or the state directory, never in the store.
"""

from __future__ import annotations

import base64
import json
import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from tasks.config.cluster import Cluster
from tasks.config.secrets import resolve_secret
from tasks.errors import InputError, ManifestError
from tasks.local import state_dir
from tasks.messages import Command, Message, Options
from tasks.output.progress import emit
from tasks.pki.certificates import private_key_to_pem

SIGNING_KEY_FILE = "snapshot-signing.key"

_SIGNATURE_LINE_PATTERN = re.compile(
    rb'\{"signer": "(ed25519:[A-Za-z0-9+/]{43}=)", "signature": "([A-Za-z0-9+/]{86}==)"\}\n'
)
_SIGNATURE_LINE_BYTES = 172


@dataclass(frozen=True)
class SigningKey:
    """A private key that signs; never printed."""

    private: Ed25519PrivateKey = field(repr=False)


def format_public_key(key: SigningKey | Ed25519PublicKey) -> str:
    """Format a public key as in the cluster file: ``ed25519:11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=``."""
    public = key.private.public_key() if isinstance(key, SigningKey) else key
    return f"ed25519:{base64.b64encode(public.public_bytes_raw()).decode()}"


def sign_object(name: str, content: bytes, key: SigningKey) -> bytes:
    """Return the content followed by its signature line, to be stored under the object key ``name``."""
    signature = base64.b64encode(compute_signature(name, content, key)).decode()
    return content + f'{{"signer": "{format_public_key(key)}", "signature": "{signature}"}}\n'.encode()


def compute_signature(name: str, content: bytes, key: SigningKey) -> bytes:
    """Return the raw signature (64 bytes) of an object's name and content."""
    return key.private.sign(_signed_message(name, content))


def find_trusted_signer(name: str, content: bytes, signature: bytes, trusted: str | None) -> str:
    """Return the trusted public key that made a raw signature; empty if none did.

    Args:
        signature: The result of :func:`compute_signature`.
        trusted: Public keys separated by spaces, see :func:`load_trusted_public_keys`.
    """
    for key in (trusted or "").split():
        with suppress(InvalidSignature, ValueError):
            raw = base64.b64decode(key.partition(":")[2], validate=True)
            Ed25519PublicKey.from_public_bytes(raw).verify(signature, _signed_message(name, content))
            return key
    return ""


def verify_signed_object(name: str, data: bytes, trusted: str | None) -> bytes:
    """Verify the result of :func:`sign_object`, and return the content.

    Args:
        trusted: Trusted public keys, see :func:`load_trusted_public_keys`; None if none is known, then everything is
            refused.

    Raises:
        ManifestError: No trusted key signed this content under this name.
    """
    content, signature_line = (
        data[:-_SIGNATURE_LINE_BYTES],
        _SIGNATURE_LINE_PATTERN.fullmatch(data[-_SIGNATURE_LINE_BYTES:]),
    )
    if signature_line is None:
        raise ManifestError("not signed, or damaged", remedy=_TAMPERING_REMEDY)
    signer = signature_line[1].decode()
    if signer not in (trusted or "").split():
        raise ManifestError(
            f"signed by {signer}, which is not trusted here",
            remedy="only if that is the key of a machine of yours (`snapshots key` prints it there): add it to "
            "snapshots.signing.previous_keys in the cluster file",
        )
    if not find_trusted_signer(name, content, base64.b64decode(signature_line[2]), signer):
        raise ManifestError("modified after the trusted key signed it", remedy=_TAMPERING_REMEDY)
    return content


def sign_json(name: str, payload: dict[str, Any], key: SigningKey) -> bytes:
    """Serialize a payload as indented JSON and sign it with :func:`sign_object`."""
    return sign_object(name, f"{json.dumps(payload, indent=2, ensure_ascii=False)}\n".encode(), key)


def verify_signed_json(name: str, data: bytes, trusted: str | None) -> Any:
    """Verify the result of :func:`sign_json`, and return the payload.

    Raises:
        ManifestError: See :func:`verify_signed_object`.
    """
    return json.loads(verify_signed_object(name, data, trusted))


def _signed_message(name: str, content: bytes) -> bytes:
    return f"etcd-flows {name}\n".encode() + content


_TAMPERING_REMEDY = Message(
    "use another store (", Options("--store"), ") or another snapshot, and find out who changed this one"
)


def ensure_signing_key(cluster: Cluster) -> SigningKey:
    """Return the key that signs this cluster's manifests; create one in the state directory if there is none.

    Raises:
        InputError: The key that the cluster file sets is unavailable or invalid, or does not match the pinned public
            key.
        PkiError: The state directory, or the key in it, can't be used.
    """
    settings = cluster.snapshots.signing
    if settings.private_key is not None:
        key_source = str(settings.private_key)
        key = _parse_private_key(resolve_secret(settings.private_key).reveal().encode(), key_source)
    else:
        path = cluster.pki.state_dir / SIGNING_KEY_FILE
        key_source, key = str(path), _read_or_create_key_file(path, settings.public_key, shared=cluster.pki.shared)
    if settings.public_key not in (None, format_public_key(key)):
        raise InputError(
            f"the key in {key_source} belongs to {format_public_key(key)}, but snapshots.signing.public_key pins a "
            "different key: its signatures would not be trusted",
            remedy=f"use the private key of the pinned public key; or pin {format_public_key(key)}, and add "
            "the previous one to snapshots.signing.previous_keys",
        )
    return key


def load_trusted_public_keys(cluster: Cluster) -> str | None:
    """Return the current and previous public signing keys, separated by spaces; None if none is known.

    Raises:
        InputError, PkiError: There is a private key, but it can't be used.
    """
    public_keys = (load_current_public_key(cluster), *cluster.snapshots.signing.previous_keys)
    return " ".join(key for key in public_keys if key) or None


def load_current_public_key(cluster: Cluster) -> str | None:
    """Return the current public signing key: the pinned one, else that of the private key.

    None if neither is known, as on a new machine without the state directory, or if the secret is not available:
    reading needs no secret.

    Raises:
        InputError, PkiError: There is a private key, but it can't be used.
    """
    settings = cluster.snapshots.signing
    if settings.public_key is not None:
        return settings.public_key
    if settings.private_key is None:
        existing_key = _read_key_file(cluster.pki.state_dir / SIGNING_KEY_FILE)
        return format_public_key(existing_key) if existing_key else None
    try:
        secret = resolve_secret(settings.private_key)
    except InputError:
        return None
    return format_public_key(_parse_private_key(secret.reveal().encode(), str(settings.private_key)))


def has_signing_key(cluster: Cluster) -> bool:
    """Whether the private key is on this machine; does not check that it is valid."""
    if cluster.snapshots.signing.private_key is None:
        return (cluster.pki.state_dir / SIGNING_KEY_FILE).is_file()
    try:
        resolve_secret(cluster.snapshots.signing.private_key)
    except InputError:
        return False
    return True


def _read_key_file(path: Path) -> SigningKey | None:
    if not path.parent.exists():
        return None
    pem = state_dir.read_local_file(path, private=True)
    return _parse_private_key(pem, str(path)) if pem is not None else None


_SHARING_HINT = (
    "; in a container, or for backups from several machines, set snapshots.signing.private_key, or `shared: true` "
    "below `pki`"
)


def _read_or_create_key_file(path: Path, pinned_public_key: str | None, *, shared: bool) -> SigningKey:
    state_dir.ensure_state_dir(path.parent)
    with state_dir.lock_directory(path.parent):
        existing_key = _read_key_file(path)
        if existing_key is not None:
            return existing_key
        if pinned_public_key is not None:
            raise InputError(
                f"snapshots.signing.public_key is pinned, but its private key is not at {path}",
                remedy="put the key there (mode 0600), or set snapshots.signing.private_key to it; if it is "
                "lost, move the pin to snapshots.signing.previous_keys to create a new key",
            )
        key = SigningKey(Ed25519PrivateKey.generate())
        state_dir.write_file_atomically(path, private_key_to_pem(key.private, None), 0o600)
    sharing_hint = "" if shared else _SHARING_HINT
    emit(
        "warning",
        Message(
            f"created a key in {path.parent} to sign snapshots{sharing_hint}. After a total loss, you need its public "
            "key: print it with ",
            Command("snapshots key").in_backticks,
        ),
    )
    return key


def _parse_private_key(pem: bytes, key_source: str) -> SigningKey:
    try:
        key = load_pem_private_key(pem, None)
    except (ValueError, TypeError):
        # Not chained: the parser's message may contain the key.
        key = None
    if not isinstance(key, Ed25519PrivateKey):
        raise InputError(
            f"{key_source} contains no unencrypted Ed25519 private key (PEM)",
            remedy="copy the key from the machine that takes the backups; only if there are no backups yet, create "
            "one: openssl genpkey -algorithm ed25519",
        )
    return SigningKey(key)
