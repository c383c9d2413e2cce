"""A host's record of the settings that it had before, by which an outdated cluster file is recognized. Pure.

Each setting counts on its own, so a file is also recognized if it was edited since. A line of the record is the SHA-256
of a setting with one of its earlier values, or without a value: ``etcd.extra`` may contain secrets. A host whose
settings have never changed has no record.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from tasks.base.config.cluster import Cluster, Host
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.actions import WriteConfig
from tasks.machines.plans.model import Step
from tasks.machines.ssh.shell import FileWrite

#: What the cluster file sets in the unit. Its other lines change with the releases of etcd-flows.
_UNIT_SETTINGS = ("User", "MemoryLow")
_MAX_RECORD_LINES = 1000


class SettingChange(NamedTuple):
    """A setting whose value on a host differs from the cluster file's; None if it is not set."""

    name: str
    current: str | None
    desired: str | None

    def __str__(self) -> str:
        return f"{self.name}: {self.current or 'not set'} -> {self.desired or 'not set'}"


def replaced_settings_path(host: Host) -> str:
    """The file with the record."""
    return f"{host.paths.record_dir}/replaced-settings"


def describe_reverted_settings(cluster: Cluster, facts: Mapping[str, HostFacts], steps: Iterable[Step | None]) -> str:
    """Say which settings these steps would return to values that the hosts had before; empty if there are none."""
    changes = [
        str(change)
        for step in steps
        if step and isinstance(step.action, WriteConfig)
        for change in _list_reverted_settings(cluster.host(step.host), facts[step.host], step.action.files)
    ]
    if not changes:
        return ""
    return f"the cluster file may be outdated: it reverts to earlier settings ({'; '.join(dict.fromkeys(changes))})"


def _list_reverted_settings(host: Host, facts: HostFacts, files: Iterable[FileWrite]) -> list[SettingChange]:
    changes = _list_changes(host, facts, files)
    return [change for change in changes if _hash_setting(change.name, change.desired) in _read_record(host, facts)]


def render_replaced_settings(host: Host, facts: HostFacts, files: Iterable[FileWrite]) -> FileWrite | None:
    """Return the record as it has to be before these configuration files are written; None if they change no value."""
    changes = list(_list_changes(host, facts, files))
    if not changes:
        return None
    applied = {_hash_setting(change.name, change.desired) for change in changes}
    lines = [line for line in _read_record(host, facts) if line not in applied]
    lines += [_hash_setting(change.name, change.current) for change in changes]
    content = "".join(f"{line}\n" for line in list(dict.fromkeys(lines))[-_MAX_RECORD_LINES:])
    owner = get_host_kind(host).file_owner
    return FileWrite(replaced_settings_path(host), content.encode(), 0o600, owner, owner)


def _list_changes(host: Host, facts: HostFacts, files: Iterable[FileWrite]) -> Iterator[SettingChange]:
    for file in files:
        if file.path not in (host.paths.env_file, host.paths.unit_file) or not facts.file(file.path).content:
            continue
        current, desired = parse_env_file(facts.file(file.path).text), parse_env_file(file.content.decode())
        for name in _UNIT_SETTINGS if file.path == host.paths.unit_file else sorted(current.keys() | desired.keys()):
            if current.get(name) != desired.get(name):
                yield SettingChange(name, current.get(name), desired.get(name))


def _read_record(host: Host, facts: HostFacts) -> list[str]:
    return facts.file(replaced_settings_path(host)).text.split()


def _hash_setting(name: str, value: str | None) -> str:
    return hashlib.sha256((name if value is None else f"{name}={value}").encode()).hexdigest()
