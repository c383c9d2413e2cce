"""The settings that all copies of a cluster file have to agree on, each as a name and a digest of its value. Pure.

A setting that has its default is left out. An entry of a section is named like ``clients[app]``, and each item of a
list is a setting of its own, ``clients[app].prefixes#DIGEST``. Values are never shown: ``etcd.extra`` may have secrets.
"""

import hashlib
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

from pydantic import BaseModel

from tasks.base.config.secrets import SecretRef
from tasks.base.config.snapshots import RetentionSettings, ServerSettings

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
#: The digest of an entry, an item or a section that exists.
PRESENT = "+"


def list_shared_settings(file: BaseModel) -> dict[str, str]:
    """Return the digest of each setting of a valid cluster file, by name."""
    return dict(_walk_section(file, ""))


def compute_digest(text: str) -> str:
    """Return 12 hex digits that stand for a text."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:12]


def name_entry(section: str, key: str) -> str:
    """Return the name of an entry in a section, such as ``clients[app]``."""
    return f"{section}[{quote(key, safe='@', errors='backslashreplace')}]"


def name_item(setting: str, item: str) -> str:
    """Return the name of an item in a list."""
    return f"{setting}#{compute_digest(item)}"


def _walk_section(section: BaseModel, path: str) -> Iterator[tuple[str, str]]:
    fields = type(section).model_fields
    required = {key: getattr(section, key) for key, field in fields.items() if field.is_required()}
    defaults = type(section)(**required)
    # A store's own retention replaces that of all stores, even with the value that is the default.
    overrides = isinstance(section, RetentionSettings) and path != "snapshots.retention"
    access_keys = section.access_keys if isinstance(section, ServerSettings) else ()
    for key in sorted(section.model_fields_set - _MACHINE_KEYS - {*access_keys, "name"}):
        name, value, default = f"{path}.{key}".lstrip("."), getattr(section, key), getattr(defaults, key)
        name = "receivers" if name == "monitoring.receivers" else name  # the same setting, by its earlier name
        if name in _OWN_SETTINGS or isinstance(value, Path):
            continue
        if value != default or key in required or overrides:
            if default is None and isinstance(value, BaseModel | dict):
                yield name, PRESENT
            yield from _walk_value(value, name)


def _walk_value(value: object, name: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, BaseModel):
        yield from _walk_section(value, name)
    elif isinstance(value, dict):
        for key, entry in value.items():
            yield from _walk_entry(entry, name_entry(name, key))
    elif isinstance(value, tuple):
        for item in value:
            if isinstance(item, BaseModel):
                yield from _walk_entry(item, name_entry(name, dict(item)["name"]))
            else:
                yield name_item(name, str(item)), PRESENT
    elif isinstance(value, SecretRef) and value.kind == "file":
        yield name, PRESENT
    else:
        yield name, compute_digest(f"{name}={value}")


def _walk_entry(entry: object, name: str) -> Iterator[tuple[str, str]]:
    if isinstance(entry, BaseModel):
        yield name, PRESENT
    yield from _walk_value(entry, name)
