"""Helpers for tests: signing keys."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from tasks.snapshots.format.signing import SigningKey, format_public_key

KEY = SigningKey(Ed25519PrivateKey.from_private_bytes(bytes(range(32))))


TRUSTED = format_public_key(KEY)
