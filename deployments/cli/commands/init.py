"""``etcd-flows init``: write a cluster file for hosts that ssh reaches, and add their keys to the known ones.

If etcd runs there already, set up by another tool, the file describes that cluster.
"""

from __future__ import annotations

import ipaddress
import os
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import click
import yaml

from deployments.cli.discover import DiscoveredEtcd, discover_etcd, fetch_existing_client_cert
from deployments.cli.output import print_message, print_report
from tasks.config.cluster import Host
from tasks.config.command_line import format_cli_command
from tasks.config.load import parse_cluster
from tasks.errors import HostError, InputError
from tasks.output.blocks import Block, Command, Headline
from tasks.output.report import Report
from tasks.pki.state_dir import write_file_atomically


def _run(*words: str, given: str = "") -> subprocess.CompletedProcess[str]:
    """Run a program of OpenSSH."""
    return subprocess.run(words, input=given, capture_output=True, text=True, check=False)  # noqa: S603 - a fixed program


@dataclass(frozen=True)
class SshConfigEntry:
    """How ssh reaches a host, according to its configuration, which etcd-flows itself does not read."""

    address: str
    user: str
    port: str = "22"
    key: str = ""  # only if one is configured
    jump: SshConfigEntry | None = None

    @classmethod
    def from_ssh_config(cls, host: str) -> SshConfigEntry:
        """Ask ``ssh -G``, which connects to nobody.

        Args:
            host: Name, address or alias, also as USER@HOST:PORT.

        Raises:
            InputError: ssh does not accept this name, or its configuration.
        """
        user, _, place = host.rpartition("@")
        name, _, port = place.partition(":") if place.count(":") == 1 else (place, "", "")
        done = _run("ssh", "-G", *(("-l", user) if user else ()), *(("-p", port) if port else ()), "--", name)
        lines = [line.split(maxsplit=1) for line in done.stdout.splitlines() if " " in line]
        found, keys = dict(lines), [value for key, value in lines if key == "identityfile"]
        if done.returncode or "hostname" not in found:
            raise InputError(f"ssh can't use {host!r}: {done.stderr.strip()}", remedy="correct it, or ~/.ssh/config")
        jump = found.get("proxyjump", "none")
        # Without a configured key, ssh names all its default ones.
        key = keys[0] if len(keys) == 1 else ""
        return cls(
            found["hostname"], found["user"], found["port"], key, None if jump == "none" else cls.from_ssh_config(jump)
        )

    @property
    def ssh_section(self) -> str:
        """The section ``ssh`` of the cluster file."""
        known = {"user": self.user, "port": self.port if self.port != "22" else "", "key": self.key}
        words = [f"{name}: {value}" for name, value in known.items() if value]
        if self.jump:
            words.append(f"jump: {{address: {self.jump.address}, {self.jump.ssh_section[1:]}")
        return f"{{{', '.join(words)}}}"


class InitReport(Report):
    """Output of ``init``."""

    file: Path
    is_existing_cluster: bool

    def render(self) -> Iterator[Block]:
        """Yield the file, and the command to run next."""
        if self.is_existing_cluster:
            yield Headline(f"wrote {self.file} for the etcd that runs there. Its setup stays as it is. Next:")
            yield Command(format_cli_command("check-cluster", str(self.file)), indent=2)
        else:
            yield Headline(f"wrote {self.file}. To see what will be done on the hosts:")
            yield Command(format_cli_command("bootstrap-cluster", str(self.file), "--plan"), indent=2)


def run_init(name: str, hosts: tuple[str, ...], backups: str) -> int:
    """Write ``NAME.yaml``, and say what to run next.

    Args:
        backups: Directory or ``s3://BUCKET`` for snapshots; empty to ask.

    Raises:
        InputError: The file exists, or a value is invalid in a cluster file. Nothing was written.
    """
    file = Path(f"{name}.yaml")
    if file.exists():
        raise InputError(f"{file} exists already", remedy="choose another name, or edit that file")
    logins = {host: SshConfigEntry.from_ssh_config(host) for host in hosts}
    backups = backups or click.prompt("Directory or s3://BUCKET for backups", default="/srv/backups", err=True)
    cluster = parse_cluster(render_cluster_file(name, logins, backups).encode(), file, os.environ).cluster
    for login in dict.fromkeys(logins.values()):
        _trust_host_key(login)
    if not backups.startswith("s3://") and not (place := Path(backups).expanduser()).is_dir():
        click.confirm(f"The directory {place} does not exist. Create it?", abort=True, err=True)
        place.mkdir(mode=0o700, parents=True)
    running = {host: _discover_or_warn(one) for host, one in zip(logins, cluster.hosts, strict=True)}
    if not any(running.values()):
        file.write_text(render_cluster_file(name, logins, backups))
        return print_report(InitReport(file=file, is_existing_cluster=False), as_json=False)
    existing = {host: found for host, found in running.items() if found}
    if lacking := [host for host in hosts if host not in existing]:
        message = f"etcd was found on {', '.join(existing)}, but not on {', '.join(lacking)}"
        raise InputError(message, remedy="start it there, or correct the login")
    pems = fetch_existing_client_cert(cluster.hosts[0])
    text = render_cluster_file(name, logins, backups, existing, certificate=bool(pems))
    parse_cluster(text.encode(), file, os.environ)
    for part, pem in zip(_PARTS.values(), pems, strict=False):
        write_file_atomically(Path(f"{name}-{part}"), pem.encode(), 0o600)
    file.write_text(text)
    return print_report(InitReport(file=file, is_existing_cluster=True), as_json=False)


#: Files of a client certificate: keys in the cluster file, and ends of their names.
_PARTS = {"ca": "ca.crt", "cert": "client.crt", "key": "client.key"}


def _discover_or_warn(host: Host) -> DiscoveredEtcd | None:
    """The etcd that another tool has set up on a host; None, with a warning, if the login fails."""
    try:
        return discover_etcd(host)
    except HostError as error:
        print_message(f"{host.name}: could not find out whether etcd runs there: {error.message}", stderr=True)
        return None


def render_cluster_file(
    name: str,
    logins: Mapping[str, SshConfigEntry],
    backups: str,
    existing: Mapping[str, DiscoveredEtcd] | None = None,
    *,
    certificate: bool = False,
) -> str:
    """The cluster file. Pure.

    Args:
        existing: The etcd that another tool has set up, by host.
        certificate: Whether a client certificate of it is next to the file.
    """
    lines = [f"name: {name}"]
    if existing and not all(one.is_manageable for one in existing.values()):
        lines.append(f"endpoints: [{', '.join(one.client_url for one in existing.values())}]")
    else:
        lines += _hosts(logins, existing)
    if certificate:
        lines.append(f"client_certificate: {{{', '.join(f'{key}: {name}-{part}' for key, part in _PARTS.items())}}}")
    bucket, _, prefix = backups.removeprefix("s3://").partition("/")
    store = f"{{name: local, directory: {backups}}}"
    if backups.startswith("s3://"):
        store = f"{{name: offsite, s3: {{bucket: {bucket}{prefix and f', prefix: {prefix}'}}}}}"
    return "\n".join(
        (
            *lines,
            "snapshots:",
            f'  schedule: "H H/6 * * *"{"":16}# every six hours, while `{format_cli_command("serve")}` runs',
            f"  stores: [{store}]",
            "  # Snapshots contain all secrets. To encrypt them: `age-keygen -o age.key`, then",
            "  # encryption: {recipients: [age1...], identity: file:age.key}",
            "",
        )
    )


def _hosts(logins: Mapping[str, SshConfigEntry], existing: Mapping[str, DiscoveredEtcd] | None) -> list[str]:
    """The sections ``hosts``, ``ssh`` and ``etcd``."""
    first, *others = dict.fromkeys(login.ssh_section for login in logins.values())
    lines = ["hosts:" + " " * 35 + "# one member of the cluster on each"]
    for number, (host, login) in enumerate(logins.items(), 1):
        member = (
            existing[host].host_entry if existing else {"name": _member_name(host, number), "address": login.address}
        )
        own = login.ssh_section[1:-1] if others else ""
        if member["address"] != login.address:
            own = f"address: {login.address}{own and f', {own}'}"
        # What a host reports must not become more than one value.
        words = [
            yaml.safe_dump({key: value}, default_flow_style=True, width=1000)[1:-2] for key, value in member.items()
        ]
        words += [f"ssh: {{{own}}}"] if own else []
        lines.append(f"  - {{{', '.join(words)}}}")
    lines += [] if others else [f"ssh: {first}"]
    if existing:
        manager = next(iter(existing.values())).manager
        lines += ["etcd:", f"  existing: {manager}".ljust(40) + " # another tool's: etcd-flows never changes its setup"]
    return lines


def _member_name(host: str, number: int) -> str:
    """The host's short name, or a number if it was given by its address."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host.partition(".")[0]
    return f"etcd-{number:02}"


def _trust_host_key(login: SshConfigEntry) -> None:
    """Add the host's key to the known ones, if the operator says that it is the right one."""
    known_hosts = Path("~/.ssh/known_hosts").expanduser()
    entry = login.address if login.port == "22" else f"[{login.address}]:{login.port}"
    if known_hosts.exists() and _run("ssh-keygen", "-F", entry, "-f", str(known_hosts)).returncode == 0:
        return
    if login.jump:
        print_message(f"The key of {entry} is unknown. Log in once with ssh, which shows and stores it.", stderr=True)
        return
    key = _run("ssh-keyscan", "-t", "ed25519", "-p", login.port, "--", login.address).stdout
    if not key:
        raise InputError(f"no SSH server with an Ed25519 key responds at {entry}", remedy="correct the address")
    shown = _run("ssh-keygen", "-lf", "-", given=key).stdout
    click.echo(err=True)
    print_message(
        f"The SSH key of {entry} is unknown. Its fingerprint is:\n  {shown.strip()}\n"
        "Compare it with what this shows on the host's console:\n  ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub",
        stderr=True,
    )
    click.confirm(f"Is that the key of {login.address}?", abort=True, err=True)
    known_hosts.parent.mkdir(mode=0o700, exist_ok=True)
    with known_hosts.open("a") as file:
        file.write(key)
