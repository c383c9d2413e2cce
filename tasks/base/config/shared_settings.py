"""The settings that all copies of a cluster file have to agree on, each as a name and a digest of its value. Pure.

A setting that has its default is left out. An entry of a section is named like ``clients[app]``, and each item of a
list is a setting of its own, ``clients[app].prefixes#DIGEST``. A text with a variable has no digest.
"""

import hashlib
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from urllib.parse import quote

from pydantic import BaseModel

from tasks.base.config.secrets import SecretRef
from tasks.base.config.snapshots import RetentionSettings

#: Keys that say how one machine reaches something, in any section. So do all paths on the worker.
_MACHINE_KEYS = frozenset({"ssh", "connection", "release", "endpoint", "region", "style", "profile"})
#: Further settings that are not compared.
_OWN_SETTINGS = frozenset(
    {
        *("name", "endpoints", "client_certificate", "client_login", "retries", "etcd.start_timeout"),
        *("pki.shared", "pki.passphrase", "snapshots.signing.private_key", "drill.directory"),
        *("monitoring.rules", "monitoring.textfile_target"),
        "snapshots.encryption",  # its recipients may follow from the identity, so they are added when that is read
        # The members report these, and the flows that could change them compare the file with that.
        *("etcd.version", "etcd.existing", "etcd.client_scheme", "etcd.peer_scheme"),
    }
)
#: The directories in a command that runs on the worker.
_DIRECTORIES = re.compile(r"(?<![^\s='\"<>])[\w.~$-]*/([^\s/]+/)*")
#: The digest of an entry, an item or a section that exists, and of a client's password.
PRESENT = "+"
#: In place of the digest of a text that comes from this machine's environment.
UNKNOWN = "?"


def list_shared_settings(
    file: BaseModel, expanded_texts: Collection[str] = (), *, with_defaults: bool = False
) -> dict[str, str]:
    """Return the digest of each setting of a valid cluster file, by name; optionally also of the defaults.

    Args:
        expanded_texts: The values in which a ``${NAME}`` was replaced.
    """
    return {
        name: UNKNOWN if isinstance(value, str) and value in expanded_texts else compute_value_digest(name, value)
        for name, value in _walk_section(file, "", with_defaults)
    }


def compute_value_digest(name: str, value: object) -> str:
    """Return four hex digits that stand for a setting's value; :data:`PRESENT` for a section, a list or a secret."""
    if isinstance(value, BaseModel | dict | tuple | SecretRef):
        return PRESENT
    text = _DIRECTORIES.sub("", str(value)) if isinstance(value, _LocalCommand) else value
    return compute_digest(f"{name}={text}")[:4]


class _LocalCommand(str):
    """A command that runs on the worker, so its paths are those of one machine."""

    __slots__ = ()


def compute_digest(text: str) -> str:
    """Return 12 hex digits that stand for a text."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:12]


def name_entry(section: str, key: str) -> str:
    """Return the name of an entry in a section, such as ``clients[app]``."""
    return f"{section}[{quote(key, safe='@', errors='backslashreplace')}]"


def name_item(setting: str, item: str) -> str:
    """Return the name of an item in a list."""
    return f"{setting}#{compute_digest(item)}"


def _walk_section(section: BaseModel, path: str, with_defaults: bool) -> Iterator[tuple[str, object]]:
    fields = type(section).model_fields
    required = {key: getattr(section, key) for key, field in fields.items() if field.is_required()}
    defaults = type(section)(**required)
    # A store's own retention replaces that of all stores, even with the value that is the default.
    overrides = isinstance(section, RetentionSettings) and path != "snapshots.retention"
    keys = set(fields) if with_defaults and not overrides else section.model_fields_set
    for key in sorted(keys - _MACHINE_KEYS - {"name"}):
        name, value, default = f"{path}.{key}".lstrip("."), getattr(section, key), getattr(defaults, key)
        name = "receivers" if name == "monitoring.receivers" else name  # the same setting, by its earlier name
        # Of credentials, it only counts whether a client logs in with a password.
        is_credential = key == "secrets" or (isinstance(value, SecretRef) and not path.startswith("clients["))
        if name in _OWN_SETTINGS or isinstance(value, Path) or is_credential:
            continue
        if value != default or key in required or overrides or (with_defaults and value is not None):
            if default is None and isinstance(value, BaseModel | dict):
                yield name, value
            is_local_command = key == "command" and dict(section)["machine"] == "local"
            yield from _walk_value(_LocalCommand(value) if is_local_command else value, name, with_defaults)


def _walk_value(value: object, name: str, with_defaults: bool) -> Iterator[tuple[str, object]]:
    if isinstance(value, BaseModel):
        yield from _walk_section(value, name, with_defaults)
    elif isinstance(value, dict):
        for key, entry in value.items():
            yield from _walk_entry(entry, name_entry(name, key), with_defaults)
    elif isinstance(value, tuple):
        for item in value:
            if isinstance(item, BaseModel):
                yield from _walk_entry(item, name_entry(name, dict(item)["name"]), with_defaults)
            else:
                yield name_item(name, str(item)), value
    else:
        yield name, value


def _walk_entry(entry: object, name: str, with_defaults: bool) -> Iterator[tuple[str, object]]:
    if isinstance(entry, BaseModel):
        yield name, entry
    yield from _walk_value(entry, name, with_defaults)
