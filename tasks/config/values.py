"""What all sections of a cluster file share: their base class, and the types of values with their checks.

Each ``validate_*`` and ``parse_*`` function returns the value in canonical form, or raises :class:`InvalidConfigValue`.

Messages repeat a value only if it consists of characters of addresses and numbers: a password in the wrong key must not
end up in a log.
"""

from __future__ import annotations

import base64
import binascii
import ipaddress
import math
import os
import re
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationInfo,
    WithJsonSchema,
    model_validator,
)
from pydantic_core import PydanticKnownError

from tasks.config.secrets import SecretRef
from tasks.config.yaml_reader import (
    PLAIN_SECRET_HINT,
    PLAIN_SECRET_MESSAGE,
    SECRET_REFERENCE_PATTERN,
    AmbiguousScalar,
    EnvText,
    parse_unquoted_scalar,
)

_DNS_LABEL = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)")
_ADDRESS_HINT = (
    "write only the address (10.0.0.11, fd00::11) or the name (RFC 1123), without http://, port, brackets or /24"
)
_SAFE_TO_PRINT = re.compile(r"[0-9A-Fa-f.:/\[\]]{1,45}")
_SIZE = re.compile(r"(\d{1,18})\s*([KMGT]i?B?|B)?")
_BYTES_BY_DECIMAL_UNIT = {"KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}
_DAYS_BY_UNIT = {"s": 1 / 86400, "m": 1 / 1440, "h": 1 / 24, "d": 1.0, "w": 7.0, "y": 365.0}
_CRON_FIELD = r"(\*|[0-9A-Za-z,\-]+)(/[0-9]+)?"
_CRON = re.compile(rf"{_CRON_FIELD}( {_CRON_FIELD}){{4}}")
_KEY_TYPES = re.compile(r"ssh-ed25519|ssh-rsa|ecdsa-sha2-nistp(256|384|521)|sk-[a-z0-9-]+@openssh\.com")
_TYPES_PARSED_FROM_ENV = (int, float, bool, int | None, int | str)


@dataclass(frozen=True)
class PathContext:
    """What relative paths and ``~`` in a cluster file refer to."""

    directory: Path = field(default_factory=Path.cwd)  # the directory of the cluster file; relative paths start there
    environ: Mapping[str, str] = field(default_factory=lambda: os.environ)  # for HOME and XDG_STATE_HOME

    @property
    def home(self) -> Path:
        """The home directory: $HOME as shells have it, else the one in the user database."""
        return Path(self.environ.get("HOME") or os.path.expanduser("~"))  # noqa: PTH111 - Path.home() may raise

    @property
    def state_home(self) -> Path:
        """$XDG_STATE_HOME or its default; a relative path is ignored (XDG base directory specification 0.8)."""
        configured = self.environ.get("XDG_STATE_HOME", "")
        return Path(configured) if configured.startswith("/") else self.home / ".local" / "state"

    def resolve_path(self, text: str) -> Path:
        """Make a path on the worker absolute: ``~`` and ``..`` are resolved, symbolic links are not."""
        if text == "~" or text.startswith("~/"):
            return self.home / text[2:]
        expanded = os.path.expanduser(text)  # noqa: PTH111 - unknown users must not raise
        return Path(os.path.abspath(self.directory / expanded))  # noqa: PTH100 - Path.absolute keeps ..


class ConfigSection(BaseModel):
    """A group of keys; unknown keys are refused.

    Data from a file is validated with a :class:`PathContext` as context. It resolves relative paths, and an empty value
    then means the default.
    """

    model_config = ConfigDict(
        extra="forbid", frozen=True, strict=True, allow_inf_nan=False, validate_default=True, defer_build=True
    )

    @model_validator(mode="before")
    @classmethod
    def _normalize_file_values(cls, data: Any, info: ValidationInfo) -> Any:
        if not isinstance(data, dict) or info.context is None:
            return data
        result = {}
        for name, value in data.items():
            field_info = cls.model_fields.get(name)
            if field_info is not None and value is None:
                continue
            if (
                field_info is not None
                and isinstance(value, EnvText)
                and field_info.annotation in _TYPES_PARSED_FROM_ENV
            ):
                value = parse_unquoted_scalar(value)
            result[name] = value
        return result

    def replace(self, **changes: Any) -> Self:
        """Return a copy with other values, which are validated; like ``dataclasses.replace``."""
        return type(self)(**{**dict(self), **changes})


def config_field(default: Any, description: str, example: Any, **limits: Any) -> Any:
    """Declare a key of the file; the default ``...`` makes it required. ``limits`` are passed to pydantic."""
    return Field(default, description=description, examples=[example], **limits)


def config_section(description: str, example: Any) -> Any:
    """Declare a group of keys that may be omitted; each key then has its default."""
    return Field({}, description=description, examples=[example])


class InvalidConfigValue(ValueError):
    """A value is not what its key expects. Pydantic requires a ValueError; it is reported as a ConfigProblem."""

    def __init__(self, message: str, hint: str | None = None) -> None:
        super().__init__(message)
        self.hint = hint


def pattern_validator(pattern: str, message: str, hint: str | None = None) -> AfterValidator:
    """Create a validator that requires a regular expression to match the whole text."""
    compiled = re.compile(pattern)

    def check(value: str) -> str:
        if not compiled.fullmatch(value):
            raise InvalidConfigValue(message, hint)
        return value

    return AfterValidator(check)


def short_name_validator(kind: str, example: str) -> AfterValidator:
    """Create a validator for a name that the operator chooses; ``kind`` is what is named, such as ``store``."""
    message = f"a {kind}'s name has 1 to 40 lower-case letters, digits and '-'"
    return pattern_validator(r"[a-z0-9][a-z0-9-]{0,39}", message, example)


def mask_possible_secret(value: str) -> str:
    """Return a value for use in a message, or the word ``this`` if it could be a secret."""
    return value if _SAFE_TO_PRINT.fullmatch(value) else "this"


def _require_text(value: Any) -> str:
    """The value, or pydantic's own error if it is not text."""
    if not isinstance(value, str):
        raise PydanticKnownError("string_type")
    return value


def _path_context(info: ValidationInfo) -> PathContext:
    return info.context if isinstance(info.context, PathContext) else PathContext()


def validate_ip_address(value: str) -> str:
    """Validate an IP address."""
    try:
        return str(ipaddress.ip_address(value))
    except ValueError:
        raise InvalidConfigValue(f"{mask_possible_secret(value)} is not an IP address", _ADDRESS_HINT) from None


def validate_address(value: str) -> str:
    """Validate an IP address or host name (RFC 1123, 2.1) that other hosts can connect to."""
    try:
        parsed = ipaddress.ip_address(value)
    except ValueError:
        return _validate_host_name(value)
    if getattr(parsed, "scope_id", None) or parsed.is_link_local:
        raise InvalidConfigValue(
            "a link-local address is not the same on every host", "use a routable address or a name"
        )
    if parsed.is_unspecified or parsed.is_multicast or value == "255.255.255.255":
        raise InvalidConfigValue(
            f"{mask_possible_secret(value)} is not an address that others can connect to",
            "for binding use listen_address",
        )
    return str(parsed)


def _validate_host_name(value: str) -> str:
    name = value.removesuffix(".").lower()
    labels = name.split(".")
    if not name or len(name) > 253 or not all(_DNS_LABEL.fullmatch(label) for label in labels) or labels[-1].isdigit():
        raise InvalidConfigValue(
            f"{mask_possible_secret(value)} is neither an IP address nor a host name", _ADDRESS_HINT
        )
    return name


def validate_endpoint_url(value: str) -> str:
    """Validate the URL of a member's client port, as in ``--endpoints`` of etcdctl."""
    match = re.fullmatch(r"(https?)://(\[[^\]]+\]|[^/:@\s]+):(\d{1,5})/?", value)
    if not match or not 1 <= int(match[3]) <= 65535:
        raise InvalidConfigValue("an endpoint has the form https://ADDRESS:PORT", "https://10.0.0.11:2379")
    name = validate_address(match[2].strip("[]"))
    host = f"[{name}]" if ":" in name else name
    return f"{match[1]}://{host}:{match[3]}"


def validate_subject_alt_name(value: str) -> str:
    """Validate an additional name for certificates: IP address, host name, or a wildcard of one level."""
    return f"*.{_validate_host_name(value[2:])}" if value.startswith("*.") else validate_address(value)


def validate_host_path(value: str) -> str:
    """Validate an absolute path on a host. It must be safe in a unit file, an env file and a shell script."""
    parts = [part for part in value.split("/") if part]
    if not re.fullmatch(r"/[A-Za-z0-9/._@+-]{1,199}", value) or not parts or not {".", ".."}.isdisjoint(parts):
        raise InvalidConfigValue(
            "a path on the hosts must be absolute, contain only letters, digits and / . _ @ + - (safe in systemd units "
            "and shells), and have no directory named . or .."
        )
    return "/" + "/".join(parts)


def resolve_worker_path(value: Any, info: ValidationInfo) -> Path:
    """Resolve a path on the worker; a relative one starts at the cluster file's directory."""
    if isinstance(value, Path):
        return value
    text = _require_text(value)
    if not text.strip() or any(ord(character) < 32 for character in text) or len(text) > 1000:
        raise InvalidConfigValue("this is not a path")
    return _path_context(info).resolve_path(text)


def parse_secret_reference(value: Any, info: ValidationInfo) -> SecretRef:
    """Parse ``env:NAME``, ``file:PATH`` or ``block:TYPE/NAME``; a secret in plain text is refused."""
    if isinstance(value, SecretRef):
        return value
    text = _require_text(value)
    if not SECRET_REFERENCE_PATTERN.fullmatch(text):
        raise InvalidConfigValue(PLAIN_SECRET_MESSAGE, PLAIN_SECRET_HINT)
    kind, _, name = text.partition(":")
    if kind == "file":
        return SecretRef("file", str(_path_context(info).resolve_path(name)))
    return SecretRef("env" if kind == "env" else "block", name)


def validate_release_source(value: str, info: ValidationInfo) -> str:
    """Validate ``official``, an http(s) URL, or a path on the worker, which is made absolute."""
    if value == "official":
        return value
    if "://" not in value:
        return str(resolve_worker_path(value, info))
    if not re.fullmatch(r"https?://[^\s/?#@]+([/?#]\S*)?", value):
        raise InvalidConfigValue(
            "a mirror has an http:// or https:// address without a password",
            "or give a directory or tarball by its path",
        )
    return value.rstrip("/")


def parse_size_setting(value: Any) -> Any:
    """Parse ``8GiB``, ``512 MiB``, ``10GB`` or a plain number into bytes; other types are left to pydantic."""
    if isinstance(value, bool) or not isinstance(value, (int, str)):
        return value
    match = _SIZE.fullmatch(str(value).strip())
    if not match:
        raise InvalidConfigValue("this is not a size", "8GiB, 512MiB, or a number of bytes")
    number, unit = int(match[1]), match[2] or "B"
    if unit in ("K", "M", "G", "T"):
        raise InvalidConfigValue(
            "this size can be read in two ways", f"{number}{unit}iB (of 1024) or {number}{unit}B (of 1000)"
        )
    if unit == "B":
        size = number
    elif unit in _BYTES_BY_DECIMAL_UNIT:
        size = number * _BYTES_BY_DECIMAL_UNIT[unit]
    else:
        size = number * 1024 ** " KMGT".index(unit[0])
    if not 2**20 <= size <= 2**40:
        raise InvalidConfigValue("out of range: 1MiB to 1TiB", "8GiB is etcd's suggested maximum")
    return size


def format_size_setting(size: float) -> str:
    """Format bytes as a size for the cluster file, rounded up to whole MiB or GiB: 1.5 GiB becomes ``2GiB``."""
    unit, shift = ("GiB", 30) if size >= 2**30 else ("MiB", 20)
    return f"{math.ceil(size / 2**shift)}{unit}"


def parse_duration_setting(value: Any) -> Any:
    """Parse ``36h`` or ``14d`` (units: s, m, h, d, w, y) into a timedelta; other types are left to pydantic."""
    if isinstance(value, bool) or not isinstance(value, (int, float, str)):
        return value
    match = re.fullmatch(r"(\d{1,6}(?:\.\d{1,3})?)\s*([smhdwy])", str(value).strip())
    if not match:
        raise InvalidConfigValue("this is not a duration", "10s, 30m, 36h, 14d, 6w or 2y")
    return timedelta(days=float(match[1]) * _DAYS_BY_UNIT[match[2]])


def validate_cron_or_never(value: str | None) -> str | None:
    """Validate the five fields of cron; return None for ``never``, since an empty value means the default."""
    if value is None or value == "never":
        return None
    fields = " ".join(value.split())
    if not _CRON.fullmatch(fields):
        raise InvalidConfigValue("a schedule has the five fields of cron", "H H/6 * * * (every six hours)")
    return fields


def validate_public_host_key(value: str) -> str:
    """Validate ``TYPE BASE64``, as in known_hosts; the type inside the data must match (RFC 4253, 6.6)."""
    hint = (
        "the line in /etc/ssh/ssh_host_ed25519_key.pub on the host, or a line that `ssh-keyscan HOST` prints, without "
        "the host's name"
    )
    key_type, _, rest = value.strip().partition(" ")
    if not _KEY_TYPES.fullmatch(key_type):
        raise InvalidConfigValue("this is not a public host key", hint)
    encoded = (rest.split() or [""])[0]
    try:
        blob = base64.b64decode(encoded, validate=True)
    except (binascii.Error, ValueError):
        blob = b""
    if not blob.startswith(struct.pack(">I", len(key_type)) + key_type.encode()) or len(blob) < len(key_type) + 20:
        raise InvalidConfigValue("this public host key is truncated or damaged", hint)
    return f"{key_type} {encoded}"


def coerce_single_line(value: Any) -> Any:
    """Validate a single line of text; numbers and booleans are converted to text."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, (int, float)):
        return str(value)
    if isinstance(value, AmbiguousScalar):
        raise InvalidConfigValue("this needs quotes")
    if isinstance(value, str) and (len(value) > 4096 or any(ord(character) < 32 for character in value)):
        raise InvalidConfigValue("a value here is a single line of at most 4096 characters")
    return value


def sort_by_key(value: dict[str, str]) -> dict[str, str]:
    """Sort by key, so that the order in the file makes no difference."""
    return dict(sorted(value.items()))


def remove_duplicates(value: tuple[str, ...]) -> tuple[str, ...]:
    """Remove duplicates, and keep the order."""
    return tuple(dict.fromkeys(value))


Port = Annotated[int, Field(ge=1, le=65535)]
#: A member's name is used in ETCD_INITIAL_CLUSTER, certificates (as DNS SAN) and file names.
MemberName = Annotated[
    str,
    pattern_validator(
        r"(?=.{1,63}\Z)[A-Za-z0-9_][A-Za-z0-9_-]*(\.[A-Za-z0-9_][A-Za-z0-9_-]*)*",
        "a name has 1 to 63 letters, digits, '.', '_' and '-'; each dotted part starts with a letter, digit or '_'",
        "etcd-01",
    ),
]
#: A DNS label (RFC 1123, 2.1), because it is used in tokens, directories and metric labels.
ClusterName = Annotated[
    str,
    pattern_validator(
        r"(?!-)[a-z0-9-]{1,63}(?<!-)",
        "a cluster's name has 1 to 63 lower-case letters, digits and '-', no '-' first or last",
        "prod-a",
    ),
]
Address = Annotated[str, AfterValidator(validate_address)]
IpAddress = Annotated[str, AfterValidator(validate_ip_address)]
EndpointUrl = Annotated[str, AfterValidator(validate_endpoint_url)]
SubjectAltName = Annotated[str, AfterValidator(validate_subject_alt_name)]
HostPath = Annotated[str, AfterValidator(validate_host_path)]
WorkerPath = Annotated[Path, BeforeValidator(resolve_worker_path), WithJsonSchema({"type": "string"})]
#: User names for logins; directory accounts (DOMAIN\user, user@domain) are allowed.
LoginUser = Annotated[str, pattern_validator(r"[A-Za-z0-9_][A-Za-z0-9_.@\\+-]{0,63}", "this is not a user name")]
SecretReference = Annotated[
    SecretRef,
    BeforeValidator(parse_secret_reference),
    WithJsonSchema({"type": "string", "pattern": "^(env|file|block):.+|\\$\\{"}),
]
ReleaseLocation = Annotated[str, AfterValidator(validate_release_source)]
ByteSize = Annotated[int, BeforeValidator(parse_size_setting), WithJsonSchema({"type": ["string", "integer"]})]
Duration = Annotated[timedelta, BeforeValidator(parse_duration_setting), WithJsonSchema({"type": "string"})]
CronOrNever = Annotated[str | None, AfterValidator(validate_cron_or_never)]
HostKey = Annotated[str, AfterValidator(validate_public_host_key)]
SingleLineText = Annotated[
    str, BeforeValidator(coerce_single_line), WithJsonSchema({"type": ["string", "number", "boolean"]})
]
#: Names and values chosen by the operator, in alphabetical order.
TextByName = Annotated[dict[str, SingleLineText], AfterValidator(sort_by_key)]
