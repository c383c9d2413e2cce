"""The cluster file's sections for etcd's settings and for certificates."""

import hashlib
import re
from collections.abc import Iterable
from datetime import timedelta
from typing import Annotated, Literal

from pydantic import AfterValidator, BeforeValidator, WithJsonSchema

from tasks.base.config.release import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS, ReleaseSource
from tasks.base.config.units import format_duration_setting, parse_duration
from tasks.base.config.values import (
    ByteSize,
    ConfigSection,
    HostPath,
    InvalidConfigValue,
    Seconds,
    SecretReference,
    SingleLineText,
    SubjectAltName,
    WorkerPath,
    coerce_single_line,
    config_field,
    config_section,
    pattern_validator,
    remove_duplicates,
    sort_by_key,
)
from tasks.base.config.yaml_reader import is_secret_key_name

UrlScheme = Literal["http", "https"]

_SET_BY_FLOWS_HINT = "the flows set it; leave it out"
_CERTIFICATES_HINT = "certificates come from `pki` and etcd.pki_dir"
_CORRUPTION_CHECKS_HINT = "use etcd.corruption_checks"

#: Settings that come from other keys or from the flows, and what to use instead; ``etcd.extra`` may not contain them.
MANAGED_SETTINGS: dict[str, str] = {
    "ETCD_NAME": "use hosts[].name",
    "ETCD_INITIAL_CLUSTER": "it follows from `hosts`",
    "ETCD_INITIAL_CLUSTER_STATE": _SET_BY_FLOWS_HINT,
    "ETCD_INITIAL_CLUSTER_TOKEN": _SET_BY_FLOWS_HINT,
    "ETCD_INITIAL_ADVERTISE_PEER_URLS": "use hosts[].peer_address and hosts[].peer_port",
    "ETCD_LISTEN_PEER_URLS": "use hosts[].peer_listen_address and hosts[].peer_port",
    "ETCD_ADVERTISE_CLIENT_URLS": "use hosts[].address and hosts[].client_port",
    "ETCD_LISTEN_CLIENT_URLS": "use hosts[].listen_address and hosts[].client_port",
    "ETCD_LISTEN_METRICS_URLS": "use hosts[].metrics_address and hosts[].metrics_port",
    "ETCD_METRICS": "use monitoring.metrics.detail",
    "ETCD_DATA_DIR": "use etcd.data_dir or hosts[].data_dir",
    "ETCD_WAL_DIR": "the write-ahead log stays inside the data directory, which restores rely on; use etcd.data_dir",
    "ETCD_CONFIG_FILE": "etcd ignores its environment when given a file; use the keys of `etcd`",
    "ETCD_QUOTA_BACKEND_BYTES": "use etcd.quota",
    "ETCD_AUTO_COMPACTION_MODE": "use etcd.auto_compaction.mode",
    "ETCD_AUTO_COMPACTION_RETENTION": "use etcd.auto_compaction.retention",
    "ETCD_HEARTBEAT_INTERVAL": "use etcd.heartbeat_ms",
    "ETCD_ELECTION_TIMEOUT": "use etcd.election_ms",
    "ETCD_SNAPSHOT_COUNT": "use etcd.snapshot_count",
    "ETCD_TLS_MIN_VERSION": "use etcd.tls_min_version",
    "ETCD_LOG_LEVEL": "use etcd.log_level",
    "ETCD_STRICT_RECONFIG_CHECK": _SET_BY_FLOWS_HINT,
    "ETCD_FORCE_NEW_CLUSTER": "it makes a member forget all others; use the flow disaster-restore",
    "ETCD_UNSAFE_NO_FSYNC": "it loses acknowledged writes when a host fails; leave it out",
    "ETCD_DISCOVERY": "members come from `hosts`",
    "ETCD_DISCOVERY_SRV": "members come from `hosts`",
    "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK": _CORRUPTION_CHECKS_HINT,
    "ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED": _CORRUPTION_CHECKS_HINT,
    "ETCD_FEATURE_GATES": "the flows set it for etcd.corruption_checks (3.6 and later)",
    "ETCD_CLIENT_CERT_AUTH": "client certificates are always required",
    "ETCD_PEER_CLIENT_CERT_AUTH": "client certificates are always required",
    **{
        f"ETCD_{peer}{name}": _CERTIFICATES_HINT
        for peer in ("", "PEER_")
        for name in ("AUTO_TLS", "TRUSTED_CA_FILE", "CLIENT_CERT_FILE", "CLIENT_KEY_FILE", "CERT_FILE", "KEY_FILE")
    },
}


def validate_setting_name(name: str) -> str:
    """Check a name in ``etcd.extra``.

    Raises:
        InvalidConfigValue: Not an ETCD_ name, managed by another key, or likely a secret.
    """
    if name in MANAGED_SETTINGS:
        raise InvalidConfigValue("this setting is managed by etcd-flows", MANAGED_SETTINGS[name])
    if not re.fullmatch(r"ETCD_[A-Z][A-Z0-9_]{0,80}", name):
        raise InvalidConfigValue(
            "a setting's name starts with ETCD_ and has only capitals, digits and _", "ETCD_MAX_REQUEST_BYTES"
        )
    if is_secret_key_name(name):
        raise InvalidConfigValue(
            "this looks like a secret, and settings are written to the hosts in plain text", "leave it out"
        )
    return name


def validate_etcd_version(value: str) -> str:
    """Validate an etcd version, and return it without a leading ``v``.

    Raises:
        InvalidConfigValue: It does not have three numbers, or its minor version is not supported.
    """
    match = re.fullmatch(r"v?(\d{1,4})\.(\d{1,4})(?:\.(\d{1,4}(?:-(?:alpha|beta|rc)\.\d{1,3})?))?", value)
    if not match:
        raise InvalidConfigValue("this is not an etcd version", f"three numbers: `{DEFAULT_ETCD_VERSION}`")
    minor_version = f"{match[1]}.{match[2]}"
    if minor_version not in NEWEST_ETCD_VERSIONS:
        raise InvalidConfigValue(
            f"etcd {minor_version} is not supported",
            " or ".join(f"`{newest}`" for newest in NEWEST_ETCD_VERSIONS.values()),
        )
    if match[3] is None:
        raise InvalidConfigValue(
            "the patch level is missing", f"three numbers: `{NEWEST_ETCD_VERSIONS[minor_version]}`"
        )
    return value.removeprefix("v")


def validate_compaction_retention(value: str) -> str:
    """Validate a number of revisions or a duration, and spell it as etcd does, which knows no days."""
    if re.fullmatch(r"[0-9]{1,12}", value):
        return value
    duration = parse_duration(value)
    if duration > timedelta(days=100 * 366):  # Go's durations end at 292 years
        raise InvalidConfigValue("longer than 100 years")
    return value if re.fullmatch(r"([0-9.]+(ms|s|m|h))+", value) else format_duration_setting(duration, "hms")


_TEXT_OR_NUMBER = WithJsonSchema({"type": ["string", "integer"]})
#: A duration or a number of revisions; which one fits is checked with the mode.
CompactionRetention = Annotated[
    str, BeforeValidator(coerce_single_line), AfterValidator(validate_compaction_retention), _TEXT_OR_NUMBER
]
#: A size in the format of systemd.resource-control(5).
SystemdSize = Annotated[
    str,
    BeforeValidator(coerce_single_line),
    AfterValidator(lambda value: re.sub(r"(?<=\d) ?([KMGT])iB?$", r"\1", value)),  # systemd's units are of 1024
    pattern_validator(
        r"\d{1,15}[KMGT]?|(100|\d{1,2})%|infinity", "this is not a size for systemd", "`200M`, `1G`, `10%` or `0`"
    ),
    _TEXT_OR_NUMBER,
]
#: A Linux account's name (useradd(8)).
SystemUser = Annotated[
    str,
    pattern_validator(
        r"[a-z_][a-z0-9_-]{0,30}", "a system user has 1 to 31 lower-case letters, digits, '_' and '-'", "etcd"
    ),
]


class CompactionSettings(ConfigSection):
    """Which old revisions etcd removes automatically."""

    mode: Literal["periodic", "revision"] = config_field(
        "periodic", "By age (`periodic`) or by number of revisions (`revision`).", "revision"
    )
    retention: CompactionRetention = config_field(
        "8h",
        "How much history to keep: a duration (8h) or a number of revisions. Default: 8h. Kubernetes itself compacts "
        "every 5 minutes.",
        "1h",
    )


class EtcdSettings(ConfigSection):
    """How every member is configured."""

    existing: (
        Annotated[
            str,
            pattern_validator(
                r"/[^\s'\"]+\.ya?ml|[A-Za-z0-9][A-Za-z0-9:_.@-]*\.service",
                "this is neither the manifest of a static pod nor a systemd unit",
                "`/etc/kubernetes/manifests/etcd.yaml` or `etcd.service`",
            ),
        ]
        | None
    ) = config_field(
        None,
        "For an etcd that another tool has set up: the manifest or the systemd unit that runs it. etcd-flows then "
        "manages only data and members; of the other settings here, it uses only `client_scheme`, `peer_scheme`, "
        "`data_dir`, `version`, `release` and `start_timeout`. "
        "Default: none, etcd-flows sets up etcd.",
        "/etc/kubernetes/manifests/etcd.yaml",
    )
    client_scheme: UrlScheme = config_field(
        "https", "Only with `existing`: http if its members serve clients without TLS. `init` sets it.", "http"
    )
    peer_scheme: UrlScheme = config_field(
        "https", "Only with `existing`: http if its members talk to each other without TLS. `init` sets it.", "http"
    )

    version: Annotated[str, AfterValidator(validate_etcd_version)] | None = config_field(
        None,
        "etcd version: 3.5.x, 3.6.x or 3.7.x. Default: the version that the cluster runs; for a new cluster the newest "
        "3.7.",
        DEFAULT_ETCD_VERSION,
    )
    release: ReleaseSource = config_section("Where the release comes from.", {"source": "/srv/etcd-releases"})
    user: SystemUser = config_field(
        "etcd", "System user that etcd runs as. Not root: etcd needs no privileges.", "etcd"
    )
    install_dir: HostPath = config_field(
        "/opt/bin", "Where the binaries go. Default: the same as etcdadm.", "/opt/etcd/bin"
    )
    pki_dir: HostPath = config_field(
        "/etc/etcd/pki", "Where certificates and keys go. Default: the same as etcdadm.", "/etc/ssl/etcd"
    )
    config_dir: HostPath = config_field(
        "/etc/etcd", "Where etcd.env and etcdctl.env go. Default: the same as etcdadm.", "/usr/local/etc/etcd"
    )
    data_dir: HostPath = config_field(
        "/var/lib/etcd",
        "Data directory; often the mount point of a fast disk. Fixed once the cluster has data.",
        "/mnt/etcd",
    )
    quota: ByteSize = config_field(
        "8GiB",
        "Database size at which etcd refuses writes (NOSPACE). Default: 8GiB, the maximum that etcd's documentation "
        "suggests. Busy Kubernetes clusters reach etcd's own default of 2GiB.",
        "4GiB",
    )
    auto_compaction: CompactionSettings = config_section(
        "Automatic removal of old revisions; without it the database only grows.",
        {"mode": "periodic", "retention": "8h"},
    )
    heartbeat_ms: int = config_field(
        100,
        "Milliseconds between the leader's heartbeats. Default: 100, for round trips up to 100 ms (etcd recommends 0.5 "
        "to 1.5 times the round-trip time).",
        250,
        ge=1,
        le=10_000,
    )
    election_ms: int = config_field(
        1000,
        "Milliseconds without a heartbeat before an election. Default: 1000, ten heartbeat intervals, as etcd "
        "recommends.",
        2500,
        ge=5,
        le=50_000,
    )
    snapshot_count: int | None = config_field(
        None,
        "Raft entries between internal snapshots. Default: etcd's own for that version (10000 since 3.6).",
        10000,
        ge=100,
        le=10_000_000,
    )
    tls_min_version: Literal["TLS1.2", "TLS1.3"] = config_field(
        "TLS1.2", "Oldest TLS version accepted. Default: TLS1.2, since older clients need it.", "TLS1.3"
    )
    corruption_checks: bool = config_field(
        True,
        "Compare data between members at start and after compactions. Default: true, as etcd recommends.",
        False,
    )
    log_level: Literal["debug", "info", "warn", "error"] = config_field(
        "info", "Log level of etcd. Default: info, which shows why an election happened.", "warn"
    )
    memory_low: SystemdSize = config_field(
        "200M", "Memory that systemd protects from reclaim (MemoryLow). Default: the same as etcdadm.", "1G"
    )
    extra: Annotated[
        dict[Annotated[str, AfterValidator(validate_setting_name)], SingleLineText], AfterValidator(sort_by_key)
    ] = config_field(
        {},
        "Further ETCD_* settings, passed on unchanged. Default: none. Settings that other keys manage are refused.",
        {"ETCD_MAX_REQUEST_BYTES": "10485760"},
    )
    start_timeout: Seconds = config_field(
        120.0,
        "Seconds a member may take to start, not counting the time to load its data, and again to become healthy. "
        "Default: 120.",
        300,
        gt=0,
        le=3600,
    )

    @property
    def allowed_peer_names(self) -> tuple[str, ...]:
        """The name that a peer certificate needs, or members refuse it; empty if ``extra`` has another condition.

        Clients have certificates of the same CA. Without a condition, members would accept them as peers.
        """
        peer_conditions = ("ETCD_PEER_CERT_ALLOWED_HOSTNAME", "ETCD_PEER_CERT_ALLOWED_CN")
        return () if any(name in self.extra for name in peer_conditions) else ("etcd-peer",)


class PkiSettings(ConfigSection):
    """Certificates: where the CA is kept, how long certificates are valid."""

    state_dir: WorkerPath = config_field(
        None,
        "Directory on the worker (mode 0700) with the CA and the client certificate of etcd-flows. Default: "
        "$XDG_STATE_HOME/etcd-flows/NAME, else ~/.local/state/etcd-flows/NAME, outside any repository.",
        "/srv/etcd-state/prod-a",
        validate_default=False,  # depends on the cluster's name, filled in by tasks.base.config.cluster_file
    )
    shared: bool = config_field(
        False,
        "Whether all workers share the CA, the signing key, and the client certificate of etcd-flows, through the "
        "Prefect Secret block `NAME-keys`. The first run creates it. Default: false, each has only its `state_dir`.",
        True,
    )
    ca_key: Literal["operator", "hosts"] = config_field(
        "operator",
        "Where the CA's key is kept: only on the worker (`operator`), or also on all members (`hosts`), like etcdadm. "
        "Default: operator, so that a stolen member can't issue certificates.",
        "hosts",
    )
    passphrase: SecretReference | None = config_field(
        None,
        "Passphrase, by reference, that encrypts the CA's key on the worker's disk. Default: none, file modes "
        "protect it.",
        "env:ETCD_CA_PASSPHRASE",
    )
    key_type: Literal["ec-p256", "rsa-2048", "rsa-3072", "rsa-4096"] = config_field(
        "ec-p256", "Type of all keys. Default: EC P-256, whose TLS handshakes cost far less than RSA's.", "rsa-3072"
    )
    ca_days: int = config_field(3650, "Days that the CA is valid. Default: 3650 (ten years).", 1825, ge=1, le=36_500)
    leaf_days: int = config_field(
        365, "Days that other certificates are valid. Default: 365; renewing needs no restart.", 90, ge=1, le=36_500
    )
    extra_sans: Annotated[tuple[SubjectAltName, ...], AfterValidator(remove_duplicates)] = config_field(
        (),
        "Additional names and addresses in the server certificates, for load balancers. Default: none.",
        ["etcd.example.com", "10.0.0.10"],
    )


#: Common names of clients' certificates: a host's etcdctl (after the host's name), and the worker.
ETCDCTL_CN_SUFFIX, OPERATOR_COMMON_NAME = "-etcdctl", "etcd-flows-operator"
#: What follows a host's name in the common names of its certificates for an API server, and for Prometheus.
API_SERVER_CN_SUFFIX, METRICS_CN_SUFFIX = "-kube-apiserver-etcd-client", "-metrics"
MAX_COMMON_NAME_LENGTH = 64  # RFC 5280, appendix A: ub-common-name


def build_common_name(name: str, suffix: str = "") -> str:
    """Join name and suffix into a CN of at most 64 characters; a long name is cut, and part of its hash added."""
    if len(name) + len(suffix) <= MAX_COMMON_NAME_LENGTH:
        return name + suffix
    digest = hashlib.sha256(name.encode()).hexdigest()[:8]
    return f"{name[: MAX_COMMON_NAME_LENGTH - len(suffix) - 9]}-{digest}{suffix}"


def admin_common_names(host_names: Iterable[str]) -> tuple[str, ...]:
    """Return the common names of the certificates that need the role root. etcd uses them as user names."""
    return (OPERATOR_COMMON_NAME, *(build_common_name(host_name, ETCDCTL_CN_SUFFIX) for host_name in host_names))
