"""Public keys that encrypt snapshots, and secret keys that decrypt them; secrets are never printed."""

from collections.abc import Sequence
from dataclasses import dataclass, field

lazy import pyrage

from tasks.base.config.secrets import Secret, resolve_secret
from tasks.base.config.snapshots import SnapshotSettings
from tasks.errors import InputError, UploadWithheld

_SECRET_PREFIX = "AGE-SECRET-KEY-1"  # noqa: S105 - the start of every secret key


@dataclass(frozen=True)
class EncryptionKeys:
    """The public age keys that snapshots are encrypted for.

    Raises:
        InputError: A recipient is not a public age key.
    """

    recipients: tuple[str, ...]  # public keys, `age1...`; they can't decrypt

    def __post_init__(self) -> None:
        for recipient in self.recipients:
            try:
                pyrage.x25519.Recipient.from_str(recipient)
            except pyrage.RecipientError:
                raise InputError(
                    f"{recipient} is not a public age key (X25519): it is mistyped or truncated",
                    remedy="`age-keygen -y` prints the right one of a key file",
                ) from None


@dataclass(frozen=True)
class DecryptionKeys:
    """The secret age keys that decrypt snapshots."""

    # Text with one or several lines `AGE-SECRET-KEY-1...`, as `age-keygen` writes it
    identity: Secret = field(repr=False)

    @property
    def public_keys(self) -> tuple[str, ...]:
        """The public keys of the secret keys: snapshots that are encrypted for one of them can be decrypted."""
        return tuple(str(identity.to_public()) for identity in self.identities)

    @property
    def identities(self) -> tuple[pyrage.x25519.Identity, ...]:
        """The parsed secret keys.

        Raises:
            InputError: The text is not a list of secret age keys.
        """
        lines = [line.strip() for line in self.identity.reveal().splitlines()]
        key_lines = [line for line in lines if line and not line.startswith("#")]
        try:
            if not key_lines or not all(line.startswith(_SECRET_PREFIX) for line in key_lines):
                raise pyrage.IdentityError
            return tuple(pyrage.x25519.Identity.from_str(line) for line in key_lines)
        except pyrage.IdentityError:
            # The error is not chained: the error's message may contain the key.
            pass
        raise InputError(
            "the identity is not a secret age key (X25519)",
            remedy=f"use a file created by age-keygen, with a line {_SECRET_PREFIX}...",
        )


def load_recipients(snapshots: SnapshotSettings) -> tuple[str, ...]:
    """Return the public keys that new snapshots are encrypted for: those listed, or that of the identity's only key.

    Raises:
        UploadWithheld: None is listed, and the identity is not available here; or it has several keys, of which some
            may be retired.
        InputError: None is listed, and the identity is invalid.
    """
    settings = snapshots.encryption
    if settings.recipients or settings.identity is None:
        return settings.recipients
    keys = find_decryption_keys(snapshots)
    if keys and len(set(keys.public_keys)) == 1:
        return keys.public_keys[:1]
    problem, choice = "can't be read on this machine", "`age-keygen -y FILE` prints it"
    if keys:
        problem, choice = "has several keys", f"one of {', '.join(keys.public_keys)}"
    raise UploadWithheld(
        f"no backup can be encrypted: snapshots.encryption has no recipients, and {settings.identity} {problem}",
        remedy=f"add the public key for new backups there, as `recipients: [age1...]`: {choice}",
    )


def load_encryption_keys(snapshots: SnapshotSettings) -> EncryptionKeys | None:
    """Return the keys that encrypt new snapshots; None if encryption is off.

    Everything that is written to a store gets its keys here, so nothing is stored that our own identity can't open.

    Raises:
        InputError: A recipient is invalid; or this machine has the identity, and it is not that of any recipient.
        UploadWithheld: See :func:`load_recipients`.
    """
    recipients = load_recipients(snapshots)
    if not recipients:
        return None
    encryption_keys = EncryptionKeys(recipients)
    own_keys = find_decryption_keys(snapshots)
    if own_keys and set(own_keys.public_keys).isdisjoint(recipients):
        raise InputError(
            f"backups could not be decrypted with {snapshots.encryption.identity}: its public key "
            f"{own_keys.public_keys[0]} is not in snapshots.encryption.recipients",
            remedy=f"if that key is yours, add it there, and remove any recipient that you don't know; otherwise "
            f"{missing_age_key_remedy(recipients)}",
        )
    return encryption_keys


def find_decryption_keys(snapshots: SnapshotSettings) -> DecryptionKeys | None:
    """Like :func:`load_decryption_keys`, but None also if this machine lacks the secret, as a worker well may.

    Raises:
        InputError: The identity is invalid.
    """
    if snapshots.encryption.identity is None:
        return None
    try:
        resolve_secret(snapshots.encryption.identity)
    except InputError:
        return None
    return load_decryption_keys(snapshots)


def load_decryption_keys(snapshots: SnapshotSettings) -> DecryptionKeys | None:
    """Load the secret keys that the cluster file refers to; None if it refers to none.

    Raises:
        InputError: The identity is not available, or invalid.
    """
    if snapshots.encryption.identity is None:
        return None
    keys = DecryptionKeys(resolve_secret(snapshots.encryption.identity))
    _ = keys.public_keys  # an invalid identity is refused here, not in the middle of a restore
    return keys


def missing_age_key_remedy(recipients: Sequence[str]) -> str:
    """Return the remedy for a snapshot that is encrypted for these public keys, whose secret keys are missing."""
    return (
        f"add the secret key of {' or '.join(recipients)} to the file or secret that snapshots.encryption.identity "
        "refers to, one key per line"
    )
