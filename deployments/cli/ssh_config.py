"""How OpenSSH reaches a host from this machine, for the commands that write a cluster file."""

import getpass
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tasks.base.config.cluster import bracket_ipv6
from tasks.base.config.values import InvalidConfigValue, PathContext, validate_address
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.errors import InputError
from tasks.machines.ssh.connection import read_ssh_private_key
from tasks.machines.ssh.openssh import run_openssh

#: Options that decide how a host is reached or trusted, and that a cluster file has no setting for.
_OPENSSH_ONLY_OPTIONS = (
    "ProxyCommand",
    "CertificateFile",
    "IdentityAgent",
    "PKCS11Provider",
    "BindAddress",
    "BindInterface",
    "KnownHostsCommand",
    "RevokedHostKeys",
)
#: ssh lists these, and more, if no key is configured.
_DEFAULT_IDENTITY_FILES = frozenset({"~/.ssh/id_rsa", "~/.ssh/id_ecdsa", "~/.ssh/id_ed25519"})
_MAX_JUMP_HOSTS = 8
#: A ProxyCommand may first have to start a session with a cloud provider.
_PROXY_CONNECT_SECONDS = 30


def split_destination(host: str) -> tuple[str, str, str]:
    """Split ``[ssh://][USER@]HOST[:PORT]``, where HOST may be in brackets; parts that are missing are empty."""
    user, _, destination = host.removeprefix("ssh://").rpartition("@")
    if destination.startswith("["):
        name, _, port = destination[1:].partition("]")
        return user, name, port.removeprefix(":")
    name, _, port = destination.partition(":") if destination.count(":") == 1 else (destination, "", "")
    return user, name, port


@dataclass(frozen=True)
class SshConfigEntry:
    """A login, as the section ``ssh`` of a cluster file has it."""

    address: str
    user: str
    port: str = "22"
    key: str = ""  # only if one is configured
    jump: SshConfigEntry | None = None
    host_key: str = ""  # once it was verified
    alias: str = ""  # if only the program ssh can log in
    connect_timeout: int = 0  # seconds; 0 for the default
    sudo_password: str = ""  # a reference

    @property
    def settings(self) -> dict[str, Any]:
        """The settings that several hosts may share: all except address, alias and host key."""
        settings: dict[str, Any] = {
            "user": self.user,
            "port": int(self.port) if self.port != "22" else None,
            "key": self.key,
            "connect_timeout": self.connect_timeout,
            "sudo_password": self.sudo_password,
        }
        if self.jump:
            pin = {"host_key": self.jump.host_key} if self.jump.host_key else {}
            settings["jump"] = {"address": self.jump.address, **pin, **self.jump.settings}
        return {name: value for name, value in settings.items() if value}

    @property
    def ssh_section(self) -> str:
        """:attr:`settings` as YAML."""
        return format_yaml_value(self.settings)

    def with_host_keys(self, keys: Sequence[str]) -> SshConfigEntry:
        """Return the entry with the public keys of the host and of its jump hosts, the nearest to the host first."""
        own_key, *jump_keys = keys
        return replace(self, host_key=own_key, jump=self.jump and self.jump.with_host_keys(jump_keys))


@dataclass(frozen=True)
class SshClientConfig:
    """What ssh would do for one destination, with ``Include`` and ``Match`` applied."""

    destination: str  # ``[USER@]HOST[:PORT]``
    arguments: tuple[str, ...]  # for ssh, to reach it
    options: Mapping[str, str]  # by their names in lower case
    identity_files: tuple[str, ...]
    jump: SshClientConfig | None

    @property
    def hops(self) -> list[SshClientConfig]:
        """The jump hosts in the order in which ssh logs in, and then this host."""
        return [*(self.jump.hops if self.jump else ()), self]

    @property
    def known_hosts_name(self) -> str:
        """The name under which ssh looks for the host's key."""
        address, port = self.options["hostname"], self.options["port"]
        return self.options.get("hostkeyalias") or (address if port == "22" else f"[{address}]:{port}")

    @property
    def connect_timeout(self) -> int:
        """The configured timeout in seconds, within the limit of the cluster file; 0 if our default is enough."""
        seconds = self.options.get("connecttimeout", "")
        if seconds.isdigit():
            return min(int(seconds), 600)
        has_proxy = any(hop.options.get("proxycommand", "none") != "none" for hop in self.hops)
        return _PROXY_CONNECT_SECONDS if has_proxy else 0

    def find_openssh_only_options(self) -> list[str]:
        """Return the options, also of jump hosts, for which a cluster file needs ``ssh.alias``."""
        names = [
            name
            for name in _OPENSSH_ONLY_OPTIONS
            if self.options.get(name.lower(), "none") not in ("none", "SSH_AUTH_SOCK")
        ]
        # A `Match exec` may renew it, and the flows would not run that.
        if any(Path(f"{PathContext().resolve_path(file)}-cert.pub").exists() for file in self.identity_files):
            names.append("CertificateFile")
        if not is_valid_address(self.options["hostname"]):
            names.append("HostName")
        return list(dict.fromkeys([*names, *(self.jump.find_openssh_only_options() if self.jump else ())]))

    def to_entry(self) -> SshConfigEntry:
        """Return the login with the first key file that we can read. Like ssh, it leaves the others to the agent."""
        configured_files = () if _DEFAULT_IDENTITY_FILES.issubset(self.identity_files) else self.identity_files
        key = next(filter(_is_usable_key, configured_files), "")
        jump = self.jump.to_entry() if self.jump else None
        return SshConfigEntry(self.options["hostname"], self.options["user"], self.options["port"], key, jump)

    def to_alias_entry(self) -> SshConfigEntry:
        """Return the login that leaves everything to the program ssh."""
        _, name, port = split_destination(self.destination)
        alias = f"ssh://{bracket_ipv6(name)}:{port}" if port else name
        return SshConfigEntry(
            self.options["hostname"], self.options["user"], alias=alias, connect_timeout=self.connect_timeout
        )


def read_ssh_config(destination: str, jump_hosts_left: int = _MAX_JUMP_HOSTS) -> SshClientConfig:
    """Read the configuration with ``ssh -G``, which does not connect.

    Args:
        destination: Name, address or alias, also as USER@HOST:PORT; a list as in ProxyJump means its last host.

    Raises:
        InputError: ssh is not installed, or does not accept this name or its configuration.
    """
    if shutil.which("ssh") is None:
        raise InputError(
            "the program ssh is not installed on this machine",
            remedy="install OpenSSH's client (openssh-client or openssh-clients), or write the cluster file yourself",
        )
    earlier_hops, _, destination = destination.rpartition(",")
    user, name, port = split_destination(destination)
    values_by_flag = {"-J": earlier_hops, "-l": user, "-p": port}
    arguments = (*(flag + value for flag, value in values_by_flag.items() if value), "--", name)
    result = run_openssh("ssh", "-G", "-N", *arguments)
    lines = [line.partition(" ") for line in result.stdout.splitlines()]
    options = {option: value for option, _, value in lines}
    if result.returncode or "hostname" not in options:
        reason = " ".join(result.stderr.split())
        raise InputError(f"ssh can't use {destination!r}: {reason}", remedy="correct it, or ~/.ssh/config")
    jump = None
    if options.get("proxyjump", "none") != "none":
        if not jump_hosts_left:
            raise InputError(f"the jump hosts of {name} form a loop", remedy="correct ProxyJump in ~/.ssh/config")
        jump_hosts = options["proxyjump"]
        values_by_token = {"%h": options["hostname"], "%n": name, "%p": options["port"], "%r": options["user"]}
        for token, value in values_by_token.items():
            jump_hosts = jump_hosts.replace(token, value)
        jump = read_ssh_config(jump_hosts, jump_hosts_left - 1)
    identity_files = tuple(value for option, _, value in lines if option == "identityfile")
    return SshClientConfig(destination, arguments, options, identity_files, jump)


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
        config = read_ssh_config(destination)
        named_config = read_ssh_config((f"{user}@" if user else "") + name + (f":{port}" if port else ""))
        if named_config.options["hostname"] == address:
            config = named_config
        entry = config.to_alias_entry() if config.find_openssh_only_options() else config.to_entry()
    login = entry.settings
    if not user and entry.user == getpass.getuser():  # what ssh uses if no user is configured
        del login["user"]
    if entry.alias:
        return login | {"alias": entry.alias}
    if port:
        login["port"] = int(entry.port)
    if entry.address != address:
        login["address"] = entry.address
    return login


def is_valid_address(address: str) -> bool:
    """Whether a cluster file accepts this as an address."""
    try:
        validate_address(address)
    except InvalidConfigValue:
        return False
    return True


def _is_usable_key(path: str) -> bool:
    try:
        read_ssh_private_key(PathContext().resolve_path(path), None, "")
    except InputError:
        return False
    return True
