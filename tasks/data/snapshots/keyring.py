"""What this machine can do with the keys of a cluster's backups. No existing private key leaves the data engine."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from tasks.base.config.cluster import Cluster
from tasks.base.config.secrets import SecretRef, resolve_secret
from tasks.data.snapshots.format.age_keys import (
    DecryptionKeys,
    EncryptionKeys,
    find_decryption_keys,
    load_decryption_keys,
    load_encryption_keys,
    load_recipients,
)
from tasks.errors import InputError, UploadWithheld
lazy from tasks.base.local.state_dir import check_state_dir_writable
lazy from tasks.data.snapshots.capture.withheld_uploads import (
    check_any_store_gets_data,
    list_withheld_stores,
    load_upload_keys,
)
lazy from tasks.data.snapshots.catalog import Catalog
lazy from tasks.data.snapshots.format import signing
lazy from tasks.machines.pki.certificates import private_key_to_pem


@dataclass(frozen=True)
class NewSigningKey:
    """A public key, and the path and content of the file with its private key."""

    public_key: str
    file: Path
    pem: bytes = field(repr=False)


class Keyring:
    """The signing key and the age keys of this machine. ``InputError`` or ``PkiError`` means that one can't be used."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._settings = cluster, cluster.snapshots

    @property
    def public_key(self) -> str:
        """The key by which others recognize what this machine signs; empty if it has none yet."""
        key = signing.load_signing_key(self._cluster)
        return signing.format_public_key(key) if key else ""

    def ensure_public_key(self, *, warns_if_unlisted: bool = False) -> str:
        """Return that key; create a signing key if there is none."""
        load = signing.ensure_signing_key if warns_if_unlisted else signing.load_or_create_signing_key
        return signing.format_public_key(load(self._cluster))

    @staticmethod
    def generate_signing_key(state_dir: Path) -> NewSigningKey:
        """Generate a key for the state directory of another account, which has to write it."""
        key = signing.SigningKey(Ed25519PrivateKey.generate())
        pem = private_key_to_pem(key.private, None)
        return NewSigningKey(signing.format_public_key(key), state_dir / signing.SIGNING_KEY_FILE, pem)

    @staticmethod
    def format_fingerprint(public_key: str) -> str:
        """Return enough of a signer's key to identify it, but not to paste it into a cluster file."""
        return signing.format_signer_fingerprint(public_key)

    @property
    def unlisted_key_warning(self) -> tuple[str, str] | None:
        """The problem and its remedy, if this machine has a signing key that the cluster file does not list."""
        if (key := self.public_key) and key not in self._settings.signing.trusted_keys:
            return signing.UNLISTED_KEY_PROBLEM, signing.format_line_to_add(self._cluster, key)
        return None

    @property
    def recipients(self) -> tuple[str, ...]:
        """The public keys that the cluster file has new data encrypted for; see :func:`load_recipients`."""
        return load_recipients(self._settings)

    def require_recipients(self) -> tuple[str, ...]:
        """Return them, after checking that they are valid, and fit this machine's age key if it has one."""
        keys = load_encryption_keys(self._settings)
        return keys.recipients if keys else ()

    @staticmethod
    def check_recipients(recipients: tuple[str, ...]) -> None:
        """Check that these are public age keys."""
        EncryptionKeys(recipients)

    @staticmethod
    def read_recipients(file: Path) -> tuple[str, ...]:
        """Return the public keys of the age keys in a file."""
        return DecryptionKeys(resolve_secret(SecretRef("file", str(file)))).public_keys

    @property
    def has_age_key(self) -> bool:
        """Whether this machine has the secret that the cluster file refers to."""
        return find_decryption_keys(self._settings) is not None

    def require_age_keys(self) -> tuple[str, ...]:
        """Return the recipients for which this machine can decrypt; raises ``InputError`` if there are none."""
        if keys := load_decryption_keys(self._settings):
            return keys.public_keys
        raise InputError(
            "snapshots.encryption.identity is not set",
            remedy="set it, or use a machine that has the age key for whatever opens backups",
        )

    def check_can_store(self) -> None:
        """Check that this machine can encrypt and sign a snapshot. No key is created."""
        with suppress(UploadWithheld):  # see check_can_upload
            load_upload_keys(self._cluster)
        if not self.public_key:
            check_state_dir_writable(self._cluster.pki.state_dir)

    def check_can_upload(self, *, is_regular: bool = False) -> None:
        """Raise ``UploadWithheld`` if it is known without a request that no store would get data.

        Args:
            is_regular: Whether it needs the signing key that the cluster file refers to: a container loses any other.
        """
        if is_regular and (reference := self._settings.signing.private_key):
            resolve_secret(reference)
        check_any_store_gets_data(self._settings)

    def list_withheld_stores(self, catalogs: Iterable[Catalog]) -> dict[str, UploadWithheld]:
        """Return why stores get no data that is encrypted like this, by name."""
        return list_withheld_stores(self._cluster, catalogs)
