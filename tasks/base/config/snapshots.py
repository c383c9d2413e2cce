"""The cluster file's section for snapshots: when, where to, how protected, how long kept."""

import re
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, get_args

from pydantic import AfterValidator, BeforeValidator, ValidationError, model_validator

from tasks.base.config.encryption import AGE_RECIPIENT_PLACEHOLDER, ENCRYPTION_CHOICE_REMEDY, EncryptionOrNone
from tasks.base.config.paths import is_url
from tasks.base.config.values import (
    ConfigSection,
    CronOrNever,
    Duration,
    InvalidConfigValue,
    RetentionPeriod,
    SecretReference,
    TextByName,
    WorkerPath,
    config_field,
    config_section,
    is_never,
    pattern_validator,
    remove_duplicates,
    short_name_validator,
    validate_server_url,
)
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.errors import InputError, UploadWithheld

#: Changes are stored at least this often.
MAX_SEGMENT_INTERVAL = timedelta(minutes=1)
#: How long to keep a safety snapshot: by then, daily work has shown whether the restore was the right one.
SAFETY_SNAPSHOT_KEEP_DAYS = 30


def validate_key_prefix(value: str) -> str:
    """Validate a prefix of object keys, and return it with one trailing slash unless it is empty."""
    if not re.fullmatch(r"[A-Za-z0-9/._=-]{0,200}", value) or any(part in ("..", ".") for part in value.split("/")):
        raise InvalidConfigValue("a prefix has only letters, digits and / . _ = - and no .. in it", "clusters/etcd/")
    normalized = "/".join(part for part in value.split("/") if part)
    return f"{normalized}/" if normalized else ""


S3EndpointUrl = Annotated[
    str,
    AfterValidator(lambda value: value.rstrip("/")),
    pattern_validator(
        r"https?://[^\s/?#@]+", "an endpoint is http(s)://HOST or http(s)://HOST:PORT", "https://s3.example.com"
    ),
    AfterValidator(validate_server_url),
]
#: As botocore accepts it.
S3Region = Annotated[
    str, pattern_validator(r"(?![0-9]+$)(?!-)[A-Za-z0-9-]{0,60}(?<!-)", "a region has only letters, digits and '-'")
]
#: Examples show this, which is refused. A valid key would be copied, and its owner could forge backups.
SIGNING_KEY_PLACEHOLDER = "ed25519:..."
#: The public key that verifies manifests: 32 bytes in base64.
SigningPublicKey = Annotated[
    str,
    pattern_validator(
        r"ed25519:[A-Za-z0-9+/]{43}=",
        "this is not a public signing key",
        "ed25519:..., as the command `snapshots key` prints it",
    ),
]
#: What any server allows: Google has underscores and up to 222 characters, Backblaze capital letters.
BucketName = Annotated[
    str,
    pattern_validator(
        r"(?!.*\.\.)[A-Za-z0-9][A-Za-z0-9._-]{1,220}[A-Za-z0-9]",
        "a bucket's name has 3 to 222 letters, digits, '.', '_' and '-'",
        "etcd-backups",
    ),
]
AzureEndpointUrl = Annotated[
    str,
    AfterValidator(lambda value: value.rstrip("/")),
    pattern_validator(
        r"https://[^\s/?#@]+(/[a-z0-9]+)?",
        "an endpoint is https://HOST, perhaps with a port and the account's name as its path",
        "https://acmebackups.blob.core.windows.net",
    ),
    AfterValidator(validate_server_url),
]
AzureAccountName = Annotated[
    str,
    pattern_validator(r"[a-z0-9]{3,24}", "an account's name has 3 to 24 lower-case letters and digits", "acmebackups"),
]
AzureContainerName = Annotated[
    str,
    pattern_validator(
        r"(?!.*--)[a-z0-9][a-z0-9-]{1,61}[a-z0-9]",
        "a container's name has 3 to 63 lower-case letters, digits and single '-'",
        "etcd-backups",
    ),
]


#: S3 storage classes whose objects can be read only hours after a request.
S3_ARCHIVE_CLASSES = ("GLACIER", "DEEP_ARCHIVE")


class ServerSettings(ConfigSection):
    """The settings of a kind of store that has a server. Each also has the keys ``endpoint`` and ``ca``."""

    #: The keys in the path of its URL, in order; the last takes the rest, and is optional.
    url_keys: ClassVar[tuple[str, ...]]
    #: The keys with which a machine gets access.
    access_keys: ClassVar[tuple[str, ...]]
    if TYPE_CHECKING:
        endpoint: str | None = None
        ca: Path | None = None

    @property
    def location(self) -> tuple[str, ...]:
        """What two stores in the same place have in common."""
        return self.endpoint or "", *(getattr(self, key) for key in self.url_keys)


class S3Settings(ServerSettings):
    """A bucket on an S3-compatible server."""

    url_keys = ("bucket", "prefix")
    access_keys = ("access_key", "secret_key", "session_token", "profile", "ca")

    bucket: BucketName = config_field(..., "Name of the bucket, which must exist.", "etcd-backups")
    prefix: Annotated[str, AfterValidator(validate_key_prefix)] = config_field(
        "", "Prefix of every key, before the cluster's name. Default: none.", "clusters/"
    )
    endpoint: S3EndpointUrl | None = config_field(
        None, "Address of the S3 server. Default: AWS's own for the region.", "https://s3.example.com"
    )
    region: S3Region = config_field(
        "us-east-1",
        "Region. Default: us-east-1, which most servers other than AWS accept.",
        "eu-central-1",
    )
    ca: WorkerPath | None = config_field(
        None,
        "File with the CA of the server's certificate. Default: the CAs that this machine trusts.",
        "/etc/ssl/s3-ca.crt",
    )
    style: Literal["auto", "path", "virtual"] = config_field(
        "auto",
        "Whether the bucket is in the URL's `path` or in its host name (`virtual`). Default: auto, which is path with "
        "an `endpoint`, else virtual, as AWS requires.",
        "path",
    )
    access_key: SecretReference | None = config_field(
        None,
        "Access key id, by reference. Default: as boto3 finds it (environment, profile, instance role).",
        "env:BACKUP_ACCESS_KEY",
    )
    secret_key: SecretReference | None = config_field(
        None,
        "Secret key, by reference; set together with access_key. Default: as boto3 finds it.",
        "env:BACKUP_SECRET_KEY",
    )
    session_token: SecretReference | None = config_field(
        None,
        "Session token of temporary credentials, by reference. Use `file:` if credentials are renewed during a run, "
        "since a `block:` is read only once. Default: none.",
        "env:BACKUP_SESSION_TOKEN",
    )
    profile: str | None = config_field(
        None, "Profile in ~/.aws to take credentials from. Default: none.", "backup", max_length=100
    )
    server_side_encryption: Literal["none", "AES256", "aws:kms", "aws:kms:dsse"] = config_field(
        "none",
        "SSE-S3 or SSE-KMS, as the bucket's policy may require. The server encrypts what it stores, but can read it; "
        "only `snapshots.encryption` prevents that. Default: none, which leaves it to the bucket's own setting.",
        "aws:kms",
    )
    kms_key: str | None = config_field(
        None,
        "Id, alias or ARN of the key for SSE-KMS. Default: the key that AWS manages for S3.",
        "arn:aws:kms:eu-central-1:111122223333:key/1234abcd-12ab-34cd-56ef-1234567890ab",
        max_length=2048,
    )
    storage_class: str | None = config_field(
        None, "Storage class of the data. Default: the bucket's own.", "STANDARD_IA", max_length=60
    )
    tags: TextByName = config_field({}, "Tags for the data objects. Default: none.", {"team": "platform"})
    lock: Literal["none", "governance", "compliance"] = config_field(
        "none",
        "Object lock: nobody can delete a snapshot before `lock_for` has passed (`governance`: except with a special "
        "permission). Default: none, since object lock must first be enabled for the bucket.",
        "governance",
    )
    lock_for: RetentionPeriod = config_field(
        "14d",
        "With `lock`: how long objects stay locked, from the end of the backup. Default: 14d, to leave time to notice "
        "an intruder.",
        "30d",
    )

    @property
    def path_style(self) -> bool:
        """Whether the bucket is in the URL's path."""
        return self.endpoint is not None if self.style == "auto" else self.style == "path"


class AzureSettings(ServerSettings):
    """A container in Azure Blob Storage. Needs the extra `azure` of etcd-flows."""

    url_keys = ("account", "container", "prefix")
    access_keys = ("account_key", "sas_token", "ca")

    account: AzureAccountName = config_field(..., "Name of the storage account.", "acmebackups")
    container: AzureContainerName = config_field(..., "Name of the container, which must exist.", "etcd-backups")
    prefix: Annotated[str, AfterValidator(validate_key_prefix)] = config_field(
        "", "Prefix of every blob's name, before the cluster's name. Default: none.", "clusters/"
    )
    endpoint: AzureEndpointUrl | None = config_field(
        None,
        "Address of the account's blob service. Default: https://ACCOUNT.blob.core.windows.net.",
        "https://acmebackups.blob.core.usgovcloudapi.net",
    )
    ca: WorkerPath | None = config_field(
        None,
        "File with the CA of the server's certificate. Default: the CAs that this machine trusts.",
        "/etc/ssl/proxy-ca.crt",
    )
    account_key: SecretReference | None = config_field(
        None,
        "Key of the account, by reference. Default: as Azure's libraries find credentials: environment, workload "
        "identity, managed identity (AZURE_CLIENT_ID selects one), `az login`.",
        "env:BACKUP_ACCOUNT_KEY",
    )
    sas_token: SecretReference | None = config_field(
        None,
        "Shared access signature with the permissions `rcwdl`, by reference, in place of `account_key`. Default: none.",
        "env:BACKUP_SAS_TOKEN",
    )

    @property
    def account_url(self) -> str:
        """Address of the account's blob service."""
        return self.endpoint or f"https://{self.account}.blob.core.windows.net"

    @property
    def location(self) -> tuple[str, ...]:
        """The same, whether or not the default endpoint is written."""
        return self.account_url, self.container, self.prefix


RetentionPeriodOrNever = Annotated[
    RetentionPeriod | None, BeforeValidator(lambda value: None if is_never(value) else value)
]


class RetentionSettings(ConfigSection):
    """Which snapshots are kept. One is removed if no rule keeps it, or if it is older than `max_age`."""

    last: int = config_field(
        12,
        "Number of newest snapshots to keep. Default: 12, which covers three days with one backup every six hours.",
        24,
        ge=1,
        le=100_000,
    )
    hourly: int | None = config_field(
        None,
        "Keep one snapshot per hour for this many hours. Default: one per hour for the last three days.",
        24,
        ge=0,
        le=10_000,
    )
    daily: int = config_field(14, "Keep one snapshot per day for this many days. Default: 14.", 30, ge=0, le=10_000)
    weekly: int = config_field(8, "Keep one snapshot per week for this many weeks. Default: 8.", 4, ge=0, le=10_000)
    monthly: int = config_field(
        12, "Keep one snapshot per month for this many months. Default: 12.", 6, ge=0, le=10_000
    )
    max_age: RetentionPeriodOrNever = config_field(
        None,
        "Remove snapshots older than this, except the newest, pinned, damaged, untrusted and `min_verified` ones, and "
        "those needed to find the newest data after a reset of the cluster. It keeps nothing. Default: `never`.",
        "1y",
    )
    min_verified: int = config_field(
        2,
        "Number of verified snapshots (opened or restored) that are never removed, including the newest snapshot if it "
        "is verified. Default: 2, in case one turns out to be damaged.",
        3,
        ge=1,
        le=1000,
    )

    @model_validator(mode="before")
    @classmethod
    def _read_empty_max_age_as_never(cls, data: Any) -> Any:
        """A store with ``max_age: null`` must not inherit the limit of the others."""
        return {**data, "max_age": "never"} if isinstance(data, dict) and data.get("max_age", "") is None else data


def _refuse_url_of_store(value: Any) -> Any:
    if not isinstance(value, str) or not is_url(value):
        return value
    server: dict[str, Any] = {"s3": {"bucket": "etcd-backups", "endpoint": "https://s3.example.com"}}
    with suppress(InputError, ValidationError):  # only valid names are repeated: a URL may have a password
        if location := parse_store_location(value):
            kind, settings = location
            SERVER_SETTINGS[kind].model_validate(settings)
            server = {kind: settings}
    raise InvalidConfigValue(
        "a directory on this machine was expected, not a URL or a share",
        f"replace it by `{format_yaml_value(server)[1:-1]}`; or mount the share, and give its path",
    )


class StoreSettings(ConfigSection):
    """A place where snapshots are kept: a directory, a bucket, or a container in Azure."""

    name: Annotated[str, short_name_validator("store", "offsite")] = config_field(
        ..., "Name of the store, shown in manifests and reports.", "offsite"
    )
    directory: Annotated[WorkerPath, BeforeValidator(_refuse_url_of_store)] | None = config_field(
        None,
        "A directory on the worker, for example a mounted file system. Default: none; set one of `directory`, "
        "`s3` and `azure`.",
        "/srv/backups",
    )
    s3: S3Settings | None = config_field(None, "A bucket on an S3 server. Default: none.", {"bucket": "etcd-backups"})
    azure: AzureSettings | None = config_field(
        None,
        "A container in Azure Blob Storage. Default: none.",
        {"account": "acmebackups", "container": "etcd-backups"},
    )
    retention: RetentionSettings | None = config_field(
        None,
        "Keys of `snapshots.retention` that have another value in this store. Default: none.",
        {"max_age": "7d"},
    )

    @property
    def servers(self) -> dict[str, ServerSettings]:
        """The settings of its server, by their key; a valid store has one, or a directory."""
        return {kind: server for kind in SERVER_SETTINGS if (server := getattr(self, kind))}


#: The kinds of stores that have a server, by their key in the cluster file, which is also the scheme of their URL.
SERVER_SETTINGS: dict[str, type[ServerSettings]] = {
    key: settings
    for key, field in StoreSettings.model_fields.items()
    for settings in get_args(field.annotation)
    if settings in ServerSettings.__subclasses__()
}


def describe_store_urls(*, with_prefix: bool = True) -> str:
    """Return the forms of the stores' URLs: ``s3://BUCKET/PREFIX or azure://ACCOUNT/CONTAINER/PREFIX``."""
    paths = {kind: settings.url_keys[: None if with_prefix else -1] for kind, settings in SERVER_SETTINGS.items()}
    return " or ".join(f"{kind}://{'/'.join(keys).upper()}" for kind, keys in paths.items())


def parse_store_location(location: str) -> tuple[str, dict[str, str]] | None:
    """Turn a URL such as ``s3://BUCKET/PREFIX`` into a store's key and its settings.

    Returns:
        None for a directory. The prefix is optional; the values are not validated.

    Raises:
        InputError: It is a URL of another kind.
    """
    scheme, _, path = location.partition("://")
    scheme = scheme.lower() if path else ""
    if scheme in SERVER_SETTINGS:
        keys = SERVER_SETTINGS[scheme].url_keys
        return scheme, {key: part for key, part in zip(keys, path.split("/", len(keys) - 1), strict=False) if part}
    if is_url(location):
        raise InputError(
            f"a store is a directory on this machine, {describe_store_urls()}; this is a URL of another kind",
            state="nothing was changed",
            remedy="write s3://BUCKET/PREFIX, and set AWS_ENDPOINT_URL to the server, such as "
            "https://storage.googleapis.com for gs://; or mount the share, and give its path",
        )
    return None


class SigningSettings(ConfigSection):
    """Who signs backups. Each machine signs with its own key, and trusts that one and those that are listed here."""

    trusted_keys: Annotated[tuple[SigningPublicKey, ...], AfterValidator(remove_duplicates)] = config_field(
        (),
        "Public keys of all machines that take, verify or restore backups, or have done so. `init` starts the list, "
        "and a machine that is not in it prints the line to add. Before you remove a key, sign its backups again "
        "(`snapshots key --sign-again`). Default: none, so no other machine can use the backups.",
        [SIGNING_KEY_PLACEHOLDER],
    )
    private_key: SecretReference | None = config_field(
        None,
        "Key that signs, by reference (PEM, Ed25519), for a container that keeps no files. Default: one that is "
        "created in pki.state_dir.",
        "file:/run/secrets/snapshot-signing.key",
    )


class ContinuousBackupSettings(ConfigSection):
    """Changes between snapshots, stored by `continuous-backup`: any moment can be restored."""

    interval: Duration | None = config_field(
        None,
        "How often changes are stored; intervals above 1m count as 1m. Default: never; a restore then loses everything "
        "written after the snapshot.",
        "10s",
    )
    keep: RetentionPeriod = config_field(
        "7d", "How long changes are kept. Default: 7d; older states can be restored from snapshots only.", "30d"
    )


class SnapshotSettings(ConfigSection):
    """Backups."""

    schedule: CronOrNever = config_field(
        "H H/6 * * *",
        "When to make backups; cron, UTC, or `never`. In all schedules, `H` is a value derived from the cluster's "
        "name, so that not all clusters start at the same time. Default: every six hours. A restore loses everything "
        "written after the last backup, unless `continuous.interval` is set.",
        "H/30 * * * *",
    )
    stores: tuple[StoreSettings, ...] = config_field(
        (),
        "Where snapshots are kept; each store gets every snapshot. Default: none, which means no backups.",
        [{"name": "local", "directory": "/srv/backups"}],
        max_length=8,
    )
    compression: Literal["auto", "zstd", "none"] = config_field(
        "auto",
        "Compression of snapshots. Default: auto, which uses zstd if the first megabytes show that it saves "
        "enough space.",
        "zstd",
    )
    encryption: EncryptionOrNone = config_section(
        "Encryption on the worker, or `none` to store plain data. If it is not set, directories get plain data, and "
        "Azure gets no data; nor does S3, unless the store has `server_side_encryption`.",
        {"recipients": [AGE_RECIPIENT_PLACEHOLDER]},
    )
    signing: SigningSettings = config_section("Signatures of manifests.", {"trusted_keys": [SIGNING_KEY_PLACEHOLDER]})
    kubernetes_keys: bool | None = config_field(
        None,
        "With kubeadm, SSH and `encryption`: store the CAs, the service account key, the EncryptionConfiguration and "
        "the configuration of the control plane with each backup. Default: true if the members' hosts run an API "
        "server. With false, new nodes can't use the data unless you have a copy of /etc/kubernetes.",
        False,
    )
    verify: Literal["stored", "opened"] = config_field(
        "stored",
        "How thoroughly to verify each new backup. `stored`: compare the checksum of what the store has; `opened`: "
        "also open it as a database, which needs twice its size in temporary space and, if encrypted, the key that "
        "decrypts it.",
        "opened",
    )
    verify_schedule: CronOrNever = config_field(
        "H H * * *",
        "When to open new snapshots, and to read older backups again (`verify-snapshots`); cron, UTC, or `never`. "
        "Default: every day.",
        "H H/8 * * *",
    )
    continuous: ContinuousBackupSettings = config_section("Changes between snapshots.", {"interval": "10s"})
    retention: RetentionSettings = config_section(
        "Which snapshots are kept. Snapshots that no rule keeps are removed.", {"last": 12, "daily": 14}
    )

    @property
    def may_store_kubernetes_keys(self) -> bool:
        """Whether backups get the keys of a kubeadm control plane, if there is one."""
        return self.encryption.enabled if self.kubernetes_keys is None else self.kubernetes_keys

    def accepts_plain_data(self, store_name: str) -> bool:
        """Whether a store may get unencrypted data: one on a server only if the cluster file asks for that."""
        store = next((store for store in self.stores if store.name == store_name), None)
        if store is None or store.directory is not None or self.encryption.is_turned_off:
            return True
        return not self.encryption.enabled and store.s3 is not None and store.s3.server_side_encryption != "none"

    @property
    def stores_without_encryption_choice(self) -> tuple[str, ...]:
        """The names of the stores that get no data, since the cluster file does not say whether to encrypt it."""
        if self.encryption.enabled:
            return ()
        return tuple(store.name for store in self.stores if not self.accepts_plain_data(store.name))

    @property
    def encryption_choice_errors(self) -> dict[str, UploadWithheld]:
        """The error of each of those stores, by name."""
        problem = "gets no new backups, since the cluster file does not say whether to encrypt them"
        names = self.stores_without_encryption_choice
        return {name: UploadWithheld(f"store {name} {problem}", remedy=ENCRYPTION_CHOICE_REMEDY) for name in names}

    def get_store_retention(self, store_name: str) -> RetentionSettings:
        """Return the retention of a store: ``retention``, with the keys that the store sets itself."""
        for store in self.stores:
            if store.name == store_name and store.retention:
                own_values = {key: getattr(store.retention, key) for key in store.retention.model_fields_set}
                return self.retention.replace(**own_values)
        return self.retention
