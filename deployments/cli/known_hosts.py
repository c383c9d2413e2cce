"""Add a host's key to the operator's ``known_hosts``, as ssh does at the first login."""

from __future__ import annotations

from pathlib import Path

import click

from deployments.cli.output import print_message
from deployments.cli.ssh_config import SshConfigEntry, run_openssh
from tasks.errors import InputError


def trust_host_key(login: SshConfigEntry) -> None:
    """Add the host's key to the known ones, after the operator has confirmed its fingerprint."""
    known_hosts = Path("~/.ssh/known_hosts").expanduser()
    entry = login.address if login.port == "22" else f"[{login.address}]:{login.port}"
    if known_hosts.exists() and run_openssh("ssh-keygen", "-F", entry, "-f", str(known_hosts)).returncode == 0:
        return
    if login.jump:
        print_message(f"The key of {entry} is unknown. Log in once with ssh, which shows and stores it.", stderr=True)
        return
    key = run_openssh("ssh-keyscan", "-t", "ed25519", "-p", login.port, "--", login.address).stdout
    if not key:
        raise InputError(f"no SSH server with an Ed25519 key responds at {entry}", remedy="correct the address")
    fingerprint = run_openssh("ssh-keygen", "-lf", "-", stdin=key).stdout
    click.echo(err=True)
    print_message(
        f"The SSH key of {entry} is unknown. Its fingerprint is:\n  {fingerprint.strip()}\n"
        "Compare it with what this shows on the host's console:\n  ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub",
        stderr=True,
    )
    try:
        click.confirm(f"Is that the key of {login.address}?", abort=True, err=True)
    except click.Abort:  # also without a terminal
        remedy = "compare the fingerprints, then run this again in a terminal"
        raise InputError(f"the SSH key of {entry} was not confirmed", remedy=remedy) from None
    known_hosts.parent.mkdir(mode=0o700, exist_ok=True)
    with known_hosts.open("a") as file:
        file.write(key)
