"""The settings with which a member of another tool joins its cluster. Pure.

They are its own, in the form in which it has them: a configuration file stays one, since not all of its keys have a
variable. Only what decides about its data, its cluster and its log is replaced.
"""

from collections.abc import Mapping
from typing import NamedTuple

import yaml

from tasks.base.config.cluster import Host
from tasks.machines.hosts.env_file import render_env_file
from tasks.machines.hosts.settings.reader import name_variable
from tasks.machines.hosts.settings.sources import MemberSettings

#: Settings that the state file has.
_STATE_KEYS = ("data-dir", "initial-cluster", "initial-cluster-token", "initial-cluster-state")
#: Starts of the keys that are left out. etcd refuses a discovery next to a list of members. Its log goes to the
#: journal, where its errors are read: the directory of a log file may exist only while the member's own unit runs.
_DROPPED_KEYS = ("discovery", "force-new-cluster", "log-output", "enable-log-rotation", "log-format")


class JoinSettings(NamedTuple):
    """The content of the file with variables, and that of the configuration file; one of them is empty."""

    variables: str
    config: str


def render_join_settings(host: Host, member: MemberSettings, state: Mapping[str, str]) -> JoinSettings:
    """Return the settings for a member without data. They may have secrets.

    Args:
        state: The variables of the host's state file.
    """
    settings = member.next
    # etcd looks for itself in the state file's list of members, which has what the cluster file says.
    replaced = {"name": host.name, "initial-advertise-peer-urls": host.peer_url}
    replaced |= {key: state.get(name_variable(key), "") for key in _STATE_KEYS}
    if settings and settings.config_file:
        kept = {key: value for key, value in settings.document.items() if not key.startswith(_DROPPED_KEYS)}
        document = {key: _with_host_paths(member, key, value) for key, value in kept.items()} | replaced
        return JoinSettings("", yaml.safe_dump(document, default_style='"'))  # a plain `y` or `8e9` is no text in Go
    dropped = tuple(map(name_variable, _DROPPED_KEYS))
    variables = {
        name: member.find_host_path(word.text) if name.endswith("_FILE") else " ".join(word.text.splitlines())
        for name, word in (settings.words.items() if settings else ())
        if not name.startswith(dropped)
    }
    variables |= {name_variable(key): value for key, value in replaced.items()}
    return JoinSettings(render_env_file((name, text.replace("\t", " ")) for name, text in variables.items()), "")


def _with_host_paths(member: MemberSettings, key: str, value: object) -> object:
    """The member joins outside its pod."""
    if not key.endswith("-transport-security") or not isinstance(value, dict):
        return value
    return {name: member.find_host_path(item) if isinstance(item, str) else item for name, item in value.items()}
