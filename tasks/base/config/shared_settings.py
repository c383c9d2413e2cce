"""The settings that all copies of a cluster file have to agree on, each as a name and a digest of its value. Pure.

A setting that has its default is left out. An entry of a section is named like ``clients[app]``, and each item of a
list is a setting of its own, ``clients[app].prefixes#DIGEST``. A digest lets its reader test guesses, so of free
text, such as a hook's command, it is only recorded that it is set. ``etcd.extra`` has digests, which no store gets.
"""

import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, get_origin
from urllib.parse import quote

from pydantic import BaseModel

from tasks.base.config.secrets import SecretRef
from tasks.base.config.snapshots import RetentionSettings

#: Keys that say how one machine reaches something, in any section. So do all paths on the worker.
_MACHINE_KEYS = frozenset({"ssh", "connection", "release", "endpoint", "region", "style", "profile", "url"})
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
#: The keys whose text has a fixed form, in which no secret has a place.
_PLAIN_KEYS = frozenset(
    {
        *("address", "peer_address", "listen_address", "peer_listen_address", "metrics_address", "machine"),
        *("prefix", "install_dir", "pki_dir", "config_dir", "data_dir", "bucket", "account", "container"),
        *("schedule", "verify_schedule", "retention", "retention_time", "memory_low", "version", "storage_class"),
        *("interval", "group_wait", "group_interval", "repeat_interval"),
    }
)
_PLAIN_SETTINGS = frozenset({"etcd.user", "etcd.extra"})
#: The digest of an entry, an item or a section that exists, and of free text.
PRESENT = "+"


def list_shared_settings(file: BaseModel, *, with_defaults: bool = False) -> dict[str, str]:
    """Return the digest of each setting of a valid cluster file, by name; optionally also of the defaults."""
    return dict(_walk_section(file, "", with_defaults))


def compute_digest(text: str) -> str:
    """Return 12 hex digits that stand for a text."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:12]


def name_entry(section: str, key: str) -> str:
    """Return the name of an entry in a section, such as ``clients[app]``."""
    return f"{section}[{quote(key, safe='@', errors='backslashreplace')}]"


def name_item(setting: str, item: str) -> str:
    """Return the name of an item in a list."""
    return f"{setting}#{compute_digest(item)}"


def _walk_section(section: BaseModel, path: str, with_defaults: bool) -> Iterator[tuple[str, str]]:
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
                yield name, PRESENT
            is_plain = key in _PLAIN_KEYS or name in _PLAIN_SETTINGS or get_origin(fields[key].annotation) is Literal
            yield from _walk_value(value, name, with_defaults, is_plain)


def _walk_value(value: object, name: str, with_defaults: bool, is_plain: bool) -> Iterator[tuple[str, str]]:
    if isinstance(value, BaseModel):
        yield from _walk_section(value, name, with_defaults)
    elif isinstance(value, dict):
        for key, entry in value.items():
            yield from _walk_entry(entry, name_entry(name, key), with_defaults, is_plain)
    elif isinstance(value, tuple):
        for item in value:
            if isinstance(item, BaseModel):
                yield from _walk_entry(item, name_entry(name, dict(item)["name"]), with_defaults, is_plain)
            else:
                yield name_item(name, str(item)), PRESENT
    elif isinstance(value, SecretRef) or (isinstance(value, str) and not is_plain):
        yield name, PRESENT
    else:
        yield name, compute_digest(f"{name}={value}")


def _walk_entry(entry: object, name: str, with_defaults: bool, is_plain: bool) -> Iterator[tuple[str, str]]:
    if isinstance(entry, BaseModel):
        yield name, PRESENT
    yield from _walk_value(entry, name, with_defaults, is_plain)
