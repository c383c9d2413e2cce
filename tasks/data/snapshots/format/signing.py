"""Sign objects in stores and verify who signed them: Ed25519 (RFC 8032).

A signed object is its content, followed by a line with the signature::

    {"signer": "ed25519:BASE64", "signature": "BASE64"}

The signature covers ``etcd-flows NAME``, a newline and the content. NAME is the object's key in the store, so no object
can be renamed, or exchanged for another one. It is verified before anything in the content is parsed or decompressed.

Only objects that a trusted key signed are used. Public-key encryption does not show who encrypted: anyone who can write
to a store could add a snapshot. So no key is trusted because a store has it: each machine signs with its own key, and
trusts that one and those that the cluster file lists (design.md#any-machine). For the data of one run, the operator can
name others (:mod:`tasks.data.snapshots.repository.run_signers`).
"""

import base64
import json
import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from tasks.base.config.cluster import Cluster
from tasks.base.config.secrets import resolve_secret
from tasks.base.local import state_dir
from tasks.base.messages import Command, Message, Options, offer
from tasks.base.run import warn_once
from tasks.errors import InputError, ManifestError
lazy from tasks.machines.pki.certificates import private_key_to_pem

SIGNING_KEY_FILE = "snapshot-signing.key"

_SIGNATURE_LINE_PATTERN = re.compile(
    rb'\{"signer": "(ed25519:[A-Za-z0-9+/]{43}=)", "signature": "([A-Za-z0-9+/]{86}==)"\}\n'
)
SIGNATURE_LINE_BYTES = 172
#: libsodium verifies a manifest in a third of the time that OpenSSL takes, but is slower for a large segment.
_MAX_LIBSODIUM_BYTES = 32 << 10
_FINGERPRINT_CHARS = len("ed25519:") + 22
_FINGERPRINT_OR_KEY_PATTERN = re.compile(r"ed25519:[A-Za-z0-9+/]{22}([A-Za-z0-9+/]{21}=)?")


@dataclass(frozen=True)
class SigningKey:
    """A private key that signs; never printed."""

    private: Ed25519PrivateKey = field(repr=False)


def format_public_key(key: SigningKey | Ed25519PublicKey) -> str:
    """Format a public key as in the cluster file: ``ed25519:11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=``."""
    public = key.private.public_key() if isinstance(key, SigningKey) else key
    return f"ed25519:{base64.b64encode(public.public_bytes_raw()).decode()}"


def format_signer_fingerprint(public_key: str) -> str:
    """Return the start of a public key: enough to identify it (132 bits), but not to paste it into a cluster file."""
    return public_key[:_FINGERPRINT_CHARS]


def parse_signer_fingerprint(text: str) -> str:
    """Return the fingerprint for a value of ``--trust-signer``, which is one, or a whole public key.

    Raises:
        InputError: It is neither.
    """
    if not _FINGERPRINT_OR_KEY_PATTERN.fullmatch(text.strip()):
        raise InputError(
            Message(Options("--trust-signer"), " takes a signer's fingerprint: ed25519: and 22 more characters"),
            remedy=Message(Command("snapshots list").in_backticks, " shows who signed the ignored backups"),
        )
    return format_signer_fingerprint(text.strip())


def build_untrusted_signer_error(public_key: str) -> ManifestError:
    """Return the error for an object that names a signer which is not trusted here."""
    fingerprint = format_signer_fingerprint(public_key)
    drill = Command("restore-drill", "--trust-signer", fingerprint)
    return ManifestError(
        f"signed by {fingerprint}, which is not trusted here",
        remedy=Message(
            "if a machine of yours wrote it, add the key that `snapshots key` prints there to "
            "snapshots.signing.trusted_keys. If that machine is lost, trust its data for one fetch, drill or "
            "restore: add ",
            Options(*drill.words),
            Message(", as in ", drill.in_backticks) if drill.cluster else "",
        ),
    )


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
        with suppress(BadSignatureError, InvalidSignature, ValueError):
            raw = base64.b64decode(key.partition(":")[2], validate=True)
            if len(content) <= _MAX_LIBSODIUM_BYTES:
                VerifyKey(raw).verify(_signed_message(name, content), signature)
            else:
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
        data[:-SIGNATURE_LINE_BYTES],
        _SIGNATURE_LINE_PATTERN.fullmatch(data[-SIGNATURE_LINE_BYTES:]),
    )
    if signature_line is None:
        raise ManifestError("not signed, or damaged", remedy=_advise_on_tampering())
    signer = signature_line[1].decode()
    if signer not in (trusted or "").split():
        raise build_untrusted_signer_error(signer)
    if not find_trusted_signer(name, content, base64.b64decode(signature_line[2]), signer):
        raise ManifestError("modified after the trusted key signed it", remedy=_advise_on_tampering())
    return content


def read_claimed_signer(data: bytes) -> str | None:
    """Return the public key that an object names as its signer, which nothing has verified; None if it names none."""
    signature_line = _SIGNATURE_LINE_PATTERN.fullmatch(data[-SIGNATURE_LINE_BYTES:])
    return signature_line[1].decode() if signature_line else None


def is_signed_by(name: str, data: bytes, trusted: str | None) -> bool:
    """Whether :func:`verify_signed_object` accepts an object."""
    try:
        verify_signed_object(name, data, trusted)
    except ManifestError:
        return False
    return True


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


def _advise_on_tampering() -> Message:
    other_store = offer("another store (", Options("--store"), "), or ")
    return Message("use ", other_store, "another snapshot, and find out who changed this one")


def ensure_signing_key(cluster: Cluster) -> SigningKey:
    """Return the key with which this machine signs, and warn if the cluster file does not list it.

    Raises:
        InputError, PkiError: See :func:`load_or_create_signing_key`.
    """
    key = load_or_create_signing_key(cluster)
    if format_public_key(key) not in cluster.snapshots.signing.trusted_keys:
        warn_once(f"{UNLISTED_KEY_PROBLEM}: {format_line_to_add(cluster, key)}")
    return key


def load_or_create_signing_key(cluster: Cluster) -> SigningKey:
    """Return the key with which this machine signs; create one in the state directory if it has none.

    Raises:
        InputError: The key is invalid.
        PkiError: The state directory, or the key in it, can't be used.
    """
    if key := load_signing_key(cluster):
        return key
    path = cluster.pki.state_dir / SIGNING_KEY_FILE
    state_dir.ensure_state_dir(path.parent)
    with state_dir.lock_directory(path.parent):
        if key := _read_key_file(cluster):  # another process was faster
            return key
        key = SigningKey(Ed25519PrivateKey.generate())
        state_dir.write_file_atomically(path, private_key_to_pem(key.private, None), 0o600)
    return key


def load_signing_key(cluster: Cluster) -> SigningKey | None:
    """Return the key with which this machine signs; None if it has none yet.

    A colleague's machine may lack the secret that the cluster file refers to. It then signs with a key of its own.

    Raises:
        InputError, PkiError: There is a key, but it can't be used.
    """
    return _read_referenced_key(cluster) or _read_key_file(cluster)


def load_trusted_public_keys(cluster: Cluster) -> str | None:
    """Return this machine's public key and those in the cluster file, separated by spaces; None if there is none.

    Raises:
        InputError, PkiError: There is a private key, but it can't be used.
    """
    own_key = load_signing_key(cluster)
    own_public_keys = [format_public_key(own_key)] if own_key else []
    return " ".join(dict.fromkeys((*own_public_keys, *cluster.snapshots.signing.trusted_keys))) or None


def is_listed_machine(cluster: Cluster) -> bool:
    """Whether the cluster file lists the key of this machine.

    Raises:
        InputError, PkiError: There is a private key, but it can't be used.
    """
    key = load_signing_key(cluster)
    return key is not None and format_public_key(key) in cluster.snapshots.signing.trusted_keys


UNLISTED_KEY_PROBLEM = "other machines ignore the backups of this one, since the cluster file does not list its key"


def format_line_to_add(cluster: Cluster, key: SigningKey | str) -> str:
    """Say which line makes the cluster file trust a key or a public key, and where it belongs."""
    signing, public_key = cluster.snapshots.signing, key if isinstance(key, str) else format_public_key(key)
    if signing.trusted_keys:
        return f"add this line to snapshots.signing.trusted_keys: - {public_key}"
    if signing.private_key:
        return f"add this line to snapshots.signing: trusted_keys: [{public_key}]"
    return f"add this line to the section snapshots: signing: {{trusted_keys: [{public_key}]}}"


def _read_referenced_key(cluster: Cluster) -> SigningKey | None:
    reference = cluster.snapshots.signing.private_key
    if reference is None:
        return None
    try:
        secret = resolve_secret(reference)
    except InputError:
        return None
    return _parse_private_key(secret.reveal().encode(), str(reference))


def _read_key_file(cluster: Cluster) -> SigningKey | None:
    path = cluster.pki.state_dir / SIGNING_KEY_FILE
    if not path.parent.exists():
        return None
    pem = state_dir.read_local_file(path, private=True)
    return _parse_private_key(pem, str(path)) if pem is not None else None


def _parse_private_key(pem: bytes, key_source: str) -> SigningKey:
    try:
        key = load_pem_private_key(pem, None)
    except ValueError, TypeError:
        # The error is not chained: the parser's message may contain the key.
        key = None
    if not isinstance(key, Ed25519PrivateKey):
        raise InputError(
            f"{key_source} contains no unencrypted Ed25519 private key (PEM)",
            remedy="replace it by a new key, which `openssl genpkey -algorithm ed25519` prints; keep the previous "
            "public key in snapshots.signing.trusted_keys",
        )
    return SigningKey(key)
