"""What all sections of a cluster file share: their base class, and the types of values with their checks.

Each ``validate_*`` and ``parse_*`` function returns the value in canonical form, or raises :class:`InvalidConfigValue`.

Messages repeat a value only if it consists of characters of addresses and numbers: a password in the wrong key must not
end up in a log.
"""

import ipaddress
import math
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, Self, Union, get_args, get_origin
from urllib.parse import urlsplit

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

from tasks.base.config.paths import check_local_path
from tasks.base.config.problems import InvalidConfigValue as InvalidConfigValue
from tasks.base.config.schedule import validate_cron
from tasks.base.config.secrets import SecretRef
from tasks.base.config.ssh_public_key import parse_ssh_public_key
from tasks.base.config.units import format_duration_setting, parse_duration, parse_size
from tasks.base.config.yaml_reader import (
    SECRET_REFERENCE_PATTERN,
    explain_missing_reference,
    parse_boolean,
    parse_number,
)

_DNS_LABEL = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)")
_ADDRESS_HINT = "write only the address, without http://, port, brackets or /24: `10.0.0.21` or `fd00::21`"
_SAFE_TO_PRINT = re.compile(r"[0-9A-Fa-f.:/\[\]]{1,45}")
_WORDS_FOR_NEVER = ("never", "none", "off", "no", "false", "disabled", "forever", "unlimited")
_KEY_TYPES = re.compile(r"ssh-ed25519|ssh-rsa|ecdsa-sha2-nistp(256|384|521)|sk-[a-z0-9-]+@openssh\.com")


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
            if field_info is None:
                result[name] = value
            elif value is not None:
                result[name] = _convert_scalar(value, tuple(_list_alternatives(field_info.annotation)))
        return result

    def replace(self, **changes: Any) -> Self:
        """Return a copy with other values, which are validated; like ``dataclasses.replace``."""
        return type(self)(**{**dict(self), **changes})


def _list_alternatives(annotation: Any) -> Iterator[Any]:
    """The types and the words that a key accepts."""
    origin = get_origin(annotation)
    if origin in (Union, UnionType, Literal):
        for part in get_args(annotation):
            yield from _list_alternatives(part)
    elif origin is Annotated:
        yield from _list_alternatives(get_args(annotation)[0])
    else:
        yield annotation


def _convert_scalar(value: Any, alternatives: tuple[Any, ...]) -> Any:
    """Read a scalar as the number, boolean or word that its key expects; anything else is left to the key's checks."""
    if not isinstance(value, (str, bool)):
        return value
    words = {word.lower(): word for word in alternatives if isinstance(word, str)}
    switch = parse_boolean(value) if isinstance(value, str) else value
    if isinstance(switch, bool) and bool in alternatives:
        return switch
    if isinstance(switch, bool):
        return words.get("auto" if switch else "none", value)
    if int in alternatives or float in alternatives:
        return parse_number(switch)
    return words.get(switch.lower(), value)


def config_field(default: Any, description: str, example: Any, **limits: Any) -> Any:
    """Declare a key of the file; the default ``...`` makes it required. ``limits`` are passed to pydantic."""
    return Field(default, description=description, examples=[example], **limits)


def config_section(description: str, example: Any) -> Any:
    """Declare a group of keys that may be omitted; each key then has its default."""
    return Field({}, description=description, examples=[example])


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
            "a link-local address is not the same on every host", "a routable address or a name: `10.0.0.11`"
        )
    if parsed.is_unspecified or parsed.is_multicast or value == "255.255.255.255":
        raise InvalidConfigValue(
            f"{mask_possible_secret(value)} is not an address that others can connect to",
            "the host's own address, such as `10.0.0.11`; listen_address is for binding",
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
    hint = "`https://10.0.0.11:2379`"
    match = re.fullmatch(r"(https?)://(\[[^\]]+\]|[^/:@\s]+):([0-9]{1,5})/?", value.lower())
    if not match or not 1 <= int(match[3]) <= 65535:
        raise InvalidConfigValue("an endpoint has the form https://ADDRESS:PORT", hint)
    try:
        name = validate_address(match[2].strip("[]"))
    except InvalidConfigValue as error:
        raise InvalidConfigValue(str(error), hint) from None
    host = f"[{name}]" if ":" in name else name
    return f"{match[1]}://{host}:{match[3]}"


def validate_server_url(value: str) -> str:
    """Validate the host and the port of a URL, which libraries would refuse only when they connect."""
    try:
        parts = urlsplit(value)
        host = parts.hostname or ""
        # Any IP address will do, also a link-local one: unlike a member's, it need not work on other machines.
        validate_host = validate_ip_address if re.fullmatch(r"[0-9.]+|.*:.*", host) else _validate_host_name
        if parts.port != 0 and validate_host(host):
            return value
    except ValueError:
        pass
    raise InvalidConfigValue("this URL has no valid host name or port")


def list_endpoint_urls(text: str, *, uses_tls: bool) -> list[str]:
    """Split endpoints as etcdctl does: at commas. One without a scheme gets https if there are files for TLS."""
    scheme = "https://" if uses_tls else "http://"
    return [url if "://" in url else scheme + url for url in map(str.strip, text.split(",")) if url]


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
    check_local_path(text)
    return _path_context(info).resolve_path(text)


def parse_secret_reference(value: Any, info: ValidationInfo) -> SecretRef:
    """Parse ``env:NAME``, ``file:PATH`` or ``block:TYPE/NAME``; a secret in plain text is refused."""
    if isinstance(value, SecretRef):
        return value
    text = _require_text(value)
    if not SECRET_REFERENCE_PATTERN.fullmatch(text):
        raise explain_missing_reference(text)
    kind, _, name = text.partition(":")
    if kind == "file":
        check_local_path(name)
        return SecretRef("file", str(_path_context(info).resolve_path(name)))
    return SecretRef("env" if kind == "env" else "block", name)


def validate_release_source(value: str, info: ValidationInfo) -> str:
    """Validate ``official``, an http(s) URL, or a path on the worker, which is made absolute."""
    if value == "official":
        return value
    if not value.startswith(("http://", "https://")):
        return str(resolve_worker_path(value, info))
    if not re.fullmatch(r"https?://[^\s/?#@]+([/?#]\S*)?", value):
        raise InvalidConfigValue(
            "a mirror has an http:// or https:// address without a password",
            "`https://mirror.example.com/etcd`, or the path of a directory or tarball: `/srv/releases`",
        )
    return value.rstrip("/")


def parse_size_setting(value: Any) -> Any:
    """Parse a size into bytes; other types than text and numbers are left to pydantic."""
    return parse_size(str(value)) if type(value) in (str, int, float) else value


def format_size_setting(size: float) -> str:
    """Format bytes as a size for the cluster file, rounded up to whole MiB or GiB: 1.5 GiB becomes ``2GiB``."""
    unit, shift = ("GiB", 30) if size >= 2**30 else ("MiB", 20)
    return f"{math.ceil(size / 2**shift)}{unit}"


def parse_duration_setting(value: Any, *, is_retention: bool = False) -> Any:
    """Parse a duration above zero; other types than text and numbers are left to pydantic."""
    if type(value) not in (str, int, float):
        return value
    duration = parse_duration(str(value), is_retention=is_retention)
    if not duration:
        raise InvalidConfigValue("a duration of zero is not possible here, and does not mean unlimited")
    return duration


def parse_retention_setting(value: Any) -> Any:
    """As :func:`parse_duration_setting`, for the time that something is kept."""
    return parse_duration_setting(value, is_retention=True)


def parse_seconds_setting(value: Any) -> Any:
    """Parse a number of seconds, or a duration with its unit."""
    number = parse_number(value) if isinstance(value, str) else value
    try:
        return parse_duration(number).total_seconds() if isinstance(number, str) else number
    except InvalidConfigValue as error:  # without its examples, which exceed the limits of timeouts
        raise InvalidConfigValue(str(error)) from None


def convert_to_prometheus_duration(value: str, *, is_retention: bool = False) -> str:
    """Validate a duration, and spell it as Prometheus and Alertmanager do, unless it is already."""
    duration = parse_duration_setting(value, is_retention=is_retention)
    if duration > timedelta(days=100 * 366):  # Go's durations end at 292 years
        raise InvalidConfigValue("longer than 100 years")
    return value if re.fullmatch(r"[1-9][0-9]*(ms|[smhdwy])", value) else format_duration_setting(duration)


def is_never(value: object) -> bool:
    """Whether a value turns something off: ``never``, ``off`` and the like."""
    return value is False or (isinstance(value, str) and value.strip().lower() in _WORDS_FOR_NEVER)


def parse_schedule_setting(value: Any) -> str | None:
    """Validate a schedule; return None for ``never``, since an empty value means the default."""
    return None if value is None or is_never(value) else validate_cron(_require_text(value))


def validate_public_host_key(value: str) -> str:
    """Validate ``TYPE BASE64``, as in known_hosts; the type inside the data must match (RFC 4253, 6.6)."""
    hint = (
        "the line in /etc/ssh/ssh_host_ed25519_key.pub on the host, or a line that `ssh-keyscan HOST` prints, without "
        "the host's name"
    )
    key_type = value.strip().partition(" ")[0]
    if not _KEY_TYPES.fullmatch(key_type):
        raise InvalidConfigValue("this is not a public host key", hint)
    with suppress(ValueError):
        if len((key := parse_ssh_public_key(value)).blob) >= len(key_type) + 20:
            return key.line
    raise InvalidConfigValue("this public host key is truncated or damaged", hint)


def coerce_single_line(value: Any) -> Any:
    """Validate a single line of text; numbers and booleans are converted to text."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, (int, float)):
        return str(value)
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
#: How long something is kept or locked.
RetentionPeriod = Annotated[timedelta, BeforeValidator(parse_retention_setting), WithJsonSchema({"type": "string"})]
Seconds = Annotated[float, BeforeValidator(parse_seconds_setting), WithJsonSchema({"type": ["number", "string"]})]
CronOrNever = Annotated[str | None, BeforeValidator(parse_schedule_setting, json_schema_input_type=str | bool | None)]
HostKey = Annotated[str, AfterValidator(validate_public_host_key)]
SingleLineText = Annotated[
    str, BeforeValidator(coerce_single_line), WithJsonSchema({"type": ["string", "number", "boolean"]})
]
#: Names and values chosen by the operator, in alphabetical order.
TextByName = Annotated[dict[str, SingleLineText], AfterValidator(sort_by_key)]
