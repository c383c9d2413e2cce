"""Which keys of a host the operator's ssh trusts; an unknown key is confirmed and stored, as at ssh's first login."""

import os
import pwd
import re
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click

from deployments.cli.output import print_message
from deployments.cli.ssh_config import SshClientConfig
from tasks.base.config.ssh_public_key import SshPublicKey
from tasks.base.config.values import PathContext
from tasks.errors import HostUnreachable, InputError
from tasks.machines.ssh.host_keys import add_known_host, parse_known_hosts
from tasks.machines.ssh.openssh import (
    AUTHENTICATION_SECONDS,
    HOST_KEY_REFUSAL,
    build_login_options,
    format_ssh_options,
    format_ssh_path,
    run_openssh,
)

_DEFAULT_CONNECT_SECONDS = 10


class TrustedHostKeys(NamedTuple):
    """The keys that a host may present; none if ssh trusts it in another way, such as by a certificate."""

    keys: tuple[SshPublicKey, ...]
    is_new: bool = False  # whether the key was unknown until now


def trust_host(config: SshClientConfig) -> TrustedHostKeys:
    """Return the host's known keys. If ssh does not know the host, trust its key where ssh would, or else ask.

    Raises:
        HostUnreachable: The host is unknown, and does not respond.
        InputError: The key was not confirmed.
    """
    user_files = _list_user_files(config)
    known_text = ""
    for file in (*user_files, *_split_paths(config.options.get("globalknownhostsfile", ""))):
        with suppress(OSError):
            known_text += file.read_text("utf-8-sig", errors="replace") + "\n"
    known = parse_known_hosts(known_text, config.known_hosts_name)
    if known.trusted or known.revoked:
        return TrustedHostKeys(tuple(key for key in known.trusted if key not in known.revoked))
    if HOST_KEY_REFUSAL not in _connect_without_login(config, {"StrictHostKeyChecking": "yes"}):
        return TrustedHostKeys(())  # also if it does not respond, which the login reports
    line, key = _fetch_host_key(config)
    if config.options.get("stricthostkeychecking") in ("false", "no", "off", "accept-new"):
        print_message(
            f"Trusting the new SSH key of {config.known_hosts_name}, as ssh does: {key.fingerprint}", stderr=True
        )
    else:
        _confirm_host_key(config.known_hosts_name, key)
    if user_files:
        try:
            add_known_host(user_files[0], config.known_hosts_name, line.strip())
        except OSError as error:  # ssh logs in nevertheless, and so can we: the cluster file gets the key
            print_message(f"warning: could not write {user_files[0]}: {error.strerror}", "warning", stderr=True)
    return TrustedHostKeys((key,), is_new=True)


def _split_paths(value: str) -> list[Path]:
    """``ssh -G`` does not quote paths, so a space separates two only before the start of an absolute one."""
    return [PathContext().resolve_path(path) for path in re.split(r" (?=[/~])", value) if path not in ("", "none")]


def _list_user_files(config: SshClientConfig) -> list[Path]:
    """The user's files; the first gets new keys. ssh's default ignores $HOME, which the flows' default follows."""
    files = _split_paths(config.options.get("userknownhostsfile", ""))
    if files[:1] == [Path(pwd.getpwuid(os.getuid()).pw_dir, ".ssh/known_hosts")]:
        files.insert(0, PathContext().resolve_path("~/.ssh/known_hosts"))
    return files


def _connect_without_login(config: SshClientConfig, options: dict[str, str]) -> str:
    """Let ssh check the host's key, on its usual way there, but offer no credentials; returns its messages."""
    seconds = config.connect_timeout or _DEFAULT_CONNECT_SECONDS
    options = build_login_options() | options
    options |= {"ControlPath": "none", "PreferredAuthentications": "none", "ConnectTimeout": str(seconds)}
    arguments = (*format_ssh_options(options), *config.arguments, "true")
    return run_openssh("ssh", *arguments, timeout=seconds + AUTHENTICATION_SECONDS).stderr


def _fetch_host_key(config: SshClientConfig) -> tuple[str, SshPublicKey]:
    """Return the line that ssh would store for the host, and its key."""
    with tempfile.NamedTemporaryFile("r", prefix="etcd-flows-") as file:
        options = {
            "UserKnownHostsFile": format_ssh_path(Path(file.name)),
            "GlobalKnownHostsFile": os.devnull,
            "StrictHostKeyChecking": "accept-new",
            "CheckHostIP": "no",
        }
        messages = _connect_without_login(config, options)
        line = file.readline()
    if keys := parse_known_hosts(line, config.known_hosts_name).trusted:
        return line, keys[0]
    raise HostUnreachable(
        f"ssh got no host key from {config.destination}: {' '.join(messages.split())}",
        remedy="log in once with ssh, which shows and stores the key; then run this again",
    )


def _confirm_host_key(name: str, key: SshPublicKey) -> None:
    click.echo(err=True)
    print_message(
        f"The SSH key of {name} is unknown. Its fingerprint is:\n  {key.fingerprint}\n"
        f"Compare it with what this shows on the host's console:\n  {key.fingerprint_command}",
        stderr=True,
    )
    try:
        click.confirm(f"Is that the key of {name}?", abort=True, err=True)
    except click.Abort:  # also without a terminal
        remedy = "compare the fingerprints, then run this again in a terminal"
        raise InputError(f"the SSH key of {name} was not confirmed", remedy=remedy) from None
