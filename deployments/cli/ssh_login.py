"""Finds a login for the cluster file that works wherever ``ssh HOST true`` does.

Settings in the file are preferred, since they also work on another machine. Whatever they can't express is left to the
program ssh, with ``ssh.alias``.
"""

import os
import shlex
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import click
from pydantic import ValidationError

from deployments.cli.known_hosts import TrustedHostKeys, trust_host
from deployments.cli.output import print_message
from deployments.cli.ssh_config import SshClientConfig, SshConfigEntry, is_valid_address
from tasks.base.config.cluster import Host, SshSettings, is_ip_address
from tasks.base.config.secrets import SecretRef
from tasks.base.config.values import PathContext
from tasks.errors import AccessDenied, HostError, InputError
from tasks.machines.ssh.connection import SshLogin, read_verified_host_keys
from tasks.machines.ssh.openssh import OpenSshConnection
from tasks.machines.ssh.shell import Shell, SudoPasswordRequired

SUDO_PASSWORD_REFERENCE = SecretRef("env", "SUDO_PASSWORD")

# Prints the address of the interface with the default route, unless the host can resolve the name.
_OWN_ADDRESS_SCRIPT = """PATH=$PATH:/usr/sbin:/sbin; getent ahosts "$1" >/dev/null && exit; \
device=$({ ip -4 route show default; ip -6 route show default; } | grep -om1 " dev [^ ]*"); \
ip -o address show $device scope global | grep -om1 "inet6* [^/]*" | cut -d" " -f2"""


def find_login(config: SshClientConfig) -> SshConfigEntry:
    """Return a login that has just worked; asks for unknown host keys to be confirmed.

    Raises:
        HostError: ssh can't log in either.
        InputError: A host key was not confirmed, or a cluster file can't have this user or name.
    """
    trusted_keys = [trust_host(hop) for hop in config.hops]
    options = config.find_openssh_only_options()
    if not options and (entry := _try_own_login(config, trusted_keys)):
        return entry
    entry = config.to_alias_entry()
    if trusted_keys[-1].is_new:  # ssh may be configured to forget it
        entry = replace(entry, host_key=trusted_keys[-1].keys[0].line)
    with closing(OpenSshConnection(config.destination, _build_ssh_settings(entry))) as connection:
        connection.open()
        entry = replace(entry, address=_find_own_address(connection, entry.address))
    reason = f" ({', '.join(options)})" if options else ""
    print_message(
        f"{config.destination} needs your SSH configuration{reason}, so the file gets `ssh.alias`. "
        f"`ssh {entry.alias}` then has to work for every user and machine that runs flows.",
        stderr=True,
    )
    return entry


def _try_own_login(config: SshClientConfig, trusted_keys: Sequence[TrustedHostKeys]) -> SshConfigEntry | None:
    """Log in with the settings that a cluster file can have; returns them with the host keys, or None if that fails."""
    if not all(trusted.keys for trusted in trusted_keys):
        return None
    entry = replace(config.to_entry(), connect_timeout=config.connect_timeout)
    with tempfile.NamedTemporaryFile("w", prefix="etcd-flows-") as known_hosts:
        try:
            ssh = _build_ssh_settings(entry).replace(known_hosts=Path(known_hosts.name))
            login = SshLogin(config.destination, ssh, ssh)
            hop: SshLogin | None = login
            for trusted in reversed(trusted_keys):
                assert hop  # noqa: S101 - both are made from the same hops
                known_hosts.writelines(f"{hop.trust.known_hosts_name} {key.line}\n" for key in trusted.keys)
                hop = hop.jump_login
            known_hosts.flush()
            return entry.with_host_keys(read_verified_host_keys(login))
        except HostError, InputError:
            return None


def _build_ssh_settings(entry: SshConfigEntry) -> SshSettings:
    settings = {"address": entry.address, "alias": entry.alias or None, "host_key": entry.host_key or None}
    try:
        return SshSettings.model_validate(settings | entry.settings, context=PathContext())
    except ValidationError as error:
        problem = error.errors()[0]
        raise InputError(
            f"a cluster file can't have {problem['input']!r} as ssh.{'.'.join(map(str, problem['loc']))}",
            remedy="choose another one in ~/.ssh/config, with only letters, digits, '.', '_' and '-'",
        ) from None


def _find_own_address(connection: OpenSshConnection, name: str) -> str:
    """Return the address for other members. A name may be known only to a ProxyCommand, like an instance's ID."""
    if is_ip_address(name):
        return name
    command = shlex.join(["sh", "-c", _OWN_ADDRESS_SCRIPT, "etcd-flows", name if is_valid_address(name) else "-"])
    address = connection.run_client(command=command, timeout=30).stdout.strip()
    return address if is_ip_address(address) else name


def add_sudo_password(login: SshConfigEntry, host: Host) -> SshConfigEntry:
    """Return the login with a reference to sudo's password, if sudo asks for one on this host.

    Unless its variable is set, the password is read from the terminal into that variable, for this process only.

    Raises:
        InputError: There is no terminal to ask on.
        HostError: The login failed, or sudo refuses.
    """
    try:
        Shell(host).run("true", what="a test command")
    except SudoPasswordRequired:
        pass
    else:
        return login
    variable = SUDO_PASSWORD_REFERENCE.name
    if not os.environ.get(variable):
        if not sys.stdin.isatty():
            raise InputError(
                f"sudo requires a password for {login.user}",
                host=host.name,
                remedy=f"run this again in a terminal, or with that password in the variable {variable}",
            )
        os.environ[variable] = click.prompt(f"Password for sudo ({login.user}@{host.name})", hide_input=True, err=True)
    host = replace(host, ssh=host.ssh.replace(sudo_password=SUDO_PASSWORD_REFERENCE))
    try:
        Shell(host).run("true", what="a test command")
    except AccessDenied as error:
        error.remedy = f"run this again with a password with which sudo works for {login.user} on all hosts"
        raise
    return replace(login, sudo_password=str(SUDO_PASSWORD_REFERENCE))
