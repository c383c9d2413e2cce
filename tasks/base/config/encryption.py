"""The cluster file's ``snapshots.encryption``: the keys, ``none``, or no choice yet."""

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator

from tasks.base.config.values import (
    ConfigSection,
    InvalidConfigValue,
    SecretReference,
    config_field,
    pattern_validator,
    remove_duplicates,
)

#: Examples show this, which is refused. A valid key would be copied, and its owner could read the backups.
AGE_RECIPIENT_PLACEHOLDER = "age1..."
#: A public key of age (X25519): 58 characters of bech32.
AgeRecipient = Annotated[
    str,
    pattern_validator(
        r"age1[02-9ac-hj-np-z]{58}", "this is not an age public key", "`age-keygen -y FILE` prints it: age1..."
    ),
]
AgeRecipients = Annotated[tuple[AgeRecipient, ...], AfterValidator(remove_duplicates)]

ENCRYPTION_CHOICE_REMEDY = (
    "if the backups are encrypted already, get the current cluster file. Otherwise, create a key next to this one with "
    "`age-keygen -o age.key` (package age), keep a copy of it outside your data centre, and add "
    "`encryption: {identity: file:age.key}` below `snapshots:`; or, to store all secrets as plain data, add "
    "`encryption: none` there"
)


class EncryptionSettings(ConfigSection):
    """Encryption before anything leaves the worker (age v1 format; stock `age` can decrypt it)."""

    recipients: AgeRecipients = config_field(
        (),
        "age public keys to encrypt snapshots for; without the matching secret key (`identity`), the worker can't read "
        "the snapshots. Default: the public key of `identity`, which must then have only one key.",
        [AGE_RECIPIENT_PLACEHOLDER],
    )
    identity: SecretReference | None = config_field(
        None,
        "age secret key (AGE-SECRET-KEY-1...) of one of the recipients, by reference. Needed to verify, drill and "
        "restore, not to back up. Default: none; it can be kept off the worker until it is needed.",
        "file:/run/secrets/age-key",
    )
    copied_keys: AgeRecipients = config_field(
        (),
        "The recipients of whose secret key you have a copy outside your data centre. Default: none; backups then "
        "count as restorable only after a second machine has decrypted one.",
        [AGE_RECIPIENT_PLACEHOLDER],
    )

    @property
    def enabled(self) -> bool:
        """Whether snapshots are encrypted before they leave the worker."""
        return bool(self.recipients) or self.identity is not None

    @property
    def is_turned_off(self) -> bool:
        """Whether the cluster file asks for plain data. If it says nothing, encryption is neither this nor enabled."""
        return isinstance(self, NoEncryption)


class NoEncryption(EncryptionSettings):
    """``encryption: none``."""


def _parse_none(value: Any) -> Any:
    if value == "none":
        return NoEncryption()
    if not isinstance(value, dict | EncryptionSettings):
        raise InvalidConfigValue("expected the keys for encryption, or the word none", "{identity: file:age.key}")
    return value


EncryptionOrNone = Annotated[
    EncryptionSettings, BeforeValidator(_parse_none, json_schema_input_type=EncryptionSettings | Literal["none"])
]
