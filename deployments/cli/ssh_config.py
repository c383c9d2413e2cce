"""How OpenSSH reaches a host from this machine, for the commands that write a cluster file."""

from __future__ import annotations

import getpass
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import yaml

from tasks.config.values import PathContext
from tasks.errors import InputError
from tasks.ssh.connection import read_ssh_private_key


def run_openssh(*words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Run a program of OpenSSH."""
    return subprocess.run(words, input=stdin, capture_output=True, text=True, check=False)  # noqa: S603 - a fixed program


def split_destination(host: str) -> tuple[str, str, str]:
    """Split ``[USER@]HOST[:PORT]``; parts that are missing are empty."""
    user, _, destination = host.rpartition("@")
    name, _, port = destination.partition(":") if destination.count(":") == 1 else (destination, "", "")
    return user, name, port


@dataclass(frozen=True)
class SshConfigEntry:
    """How ssh reaches a host, according to its configuration, which etcd-flows itself does not read."""

    address: str
    user: str
    port: str = "22"
    key: str = ""  # only if one is configured
    jump: SshConfigEntry | None = None
    host_key: str = ""  # once it was verified

    @classmethod
    def from_ssh_config(cls, host: str) -> SshConfigEntry:
        """Read the configuration with ``ssh -G``, which does not connect.

        Args:
            host: Name, address or alias, also as USER@HOST:PORT.

        Raises:
            InputError: ssh does not accept this name, or its configuration.
        """
        earlier_hops, _, host = host.rpartition(",")  # ProxyJump is a list
        user, name, port = split_destination(host)
        result = run_openssh("ssh", "-G", *(("-l", user) if user else ()), *(("-p", port) if port else ()), "--", name)
        lines = [line.split(maxsplit=1) for line in result.stdout.splitlines() if " " in line]
        settings, keys = dict(lines), [value for key, value in lines if key == "identityfile"]
        if result.returncode or "hostname" not in settings:
            raise InputError(f"ssh can't use {host!r}: {result.stderr.strip()}", remedy="correct it, or ~/.ssh/config")
        jump = earlier_hops or settings.get("proxyjump", "none")
        # Without a configured key, ssh names all its default ones.
        key = keys[0] if len(keys) == 1 else ""
        return cls(
            settings["hostname"],
            settings["user"],
            settings["port"],
            key,
            None if jump == "none" else cls.from_ssh_config(jump),
        )

    @property
    def ssh_section(self) -> str:
        """The section ``ssh`` of the cluster file, without this host's key, since several hosts may share it."""
        known = {"user": self.user, "port": self.port if self.port != "22" else "", "key": self.key}
        words = [f"{name}: {value}" for name, value in known.items() if value]
        if self.jump:
            pin = f"host_key: {self.jump.host_key}, " if self.jump.host_key else ""
            words.append(f"jump: {{address: {self.jump.address}, {pin}{self.jump.ssh_section[1:]}")
        return f"{{{', '.join(words)}}}"

    def with_host_keys(self, keys: Sequence[str]) -> SshConfigEntry:
        """Return the entry with the public keys of the host and of its jump hosts, the nearest to the host first."""
        own_key, *jump_keys = keys
        return replace(self, host_key=own_key, jump=self.jump and self.jump.with_host_keys(jump_keys))


def read_configured_login(name: str, destination: str) -> dict[str, Any]:
    """Return a host's section ``ssh``, with only what the destination or this machine's SSH configuration sets.

    Args:
        name: The name of the host. If it is an alias for the same address, the alias's settings are used.
        destination: ``[USER@]ADDRESS[:PORT]``.

    Raises:
        InputError: ssh does not accept the destination, or its configuration.
    """
    user, address, port = split_destination(destination)
    if shutil.which("ssh") is None:
        entry = SshConfigEntry(address, user or getpass.getuser(), port or "22")
    else:
        entry = SshConfigEntry.from_ssh_config(destination)
        alias = SshConfigEntry.from_ssh_config(name)
        if name != address and alias.address == address:
            entry = replace(alias, user=user or alias.user, port=port or alias.port)
    login: dict[str, Any] = yaml.safe_load(_without_unusable_keys(entry).ssh_section)
    if port:
        login["port"] = int(entry.port)
    if not user and entry.user == getpass.getuser():  # what ssh uses if no user is configured
        del login["user"]
    if entry.address != address:
        login["address"] = entry.address
    return login


def _without_unusable_keys(entry: SshConfigEntry) -> SshConfigEntry:
    """Drop the unusable keys of all hops. Like ssh, this leaves a key with a passphrase to the agent."""
    key = entry.key if entry.key and _is_usable_key(entry.key) else ""
    return replace(entry, key=key, jump=entry.jump and _without_unusable_keys(entry.jump))


def _is_usable_key(path: str) -> bool:
    try:
        read_ssh_private_key(PathContext().resolve_path(path), None, "")
    except InputError:
        return False
    return True
