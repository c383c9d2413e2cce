"""The text of the cluster file that ``init`` writes.

It is put together line by line, since a YAML library would not write the comments that explain it.
"""

import ipaddress
import os
from collections.abc import Iterable, Mapping, Sequence
from urllib.parse import urlsplit

from deployments.cli.discover import DiscoveredEtcd
from deployments.cli.etcdctl_variables import (
    render_certificate_section,
    render_login_section,
)
from deployments.cli.init_encryption import AgeKeySetup
from deployments.cli.ssh_config import SshConfigEntry, split_destination
from tasks.base.config.cluster import is_loopback_address
from tasks.base.config.snapshots import parse_store_location
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.base.messages import NO_CLUSTER, Command
from tasks.base.untrusted_input import to_printable_text
from tasks.errors import InputError
from tasks.machines.install.identity import choose_second_cluster_prefix

#: Files of a client certificate: keys in the cluster file, and ends of their names.
CERTIFICATE_FILES = {"ca": "ca.crt", "cert": "client.crt", "key": "client.key"}
#: Lines are padded to this width, so that their comments are below each other.
_COMMENTED_LINE_WIDTH = 40


def render_cluster_file(
    name: str,
    logins: Mapping[str, SshConfigEntry],
    backups: str,
    existing: Mapping[str, DiscoveredEtcd] | None = None,
    *,
    certificate: bool = False,
    credentials: Sequence[str] = (),
    age_key: AgeKeySetup | None = None,
    kubernetes_keys: bool | None = None,
) -> str:
    """Return the text of the cluster file.

    Args:
        existing: The etcd that another tool has set up, by host.
        certificate: Whether a client certificate of it is next to the file.
        credentials: Further lines about the login to etcd.
        age_key: The key that encrypts backups; None to store plain data.
        kubernetes_keys: Whether backups get the keys of a kubeadm control plane; None for the default.

    Raises:
        InputError: An existing etcd can't be reached from this machine.
    """
    for host, etcd in (existing or {}).items():
        _check_client_url_is_unambiguous(logins[host], etcd)
    lines = [f"name: {name}"]
    if existing and not all(etcd.is_manageable for etcd in existing.values()):
        lines.append(f"endpoints: {format_yaml_value([etcd.client_url for etcd in existing.values()])}")
    else:
        lines += _render_host_sections(logins, existing)
    if certificate:
        files = {key: f"{name}-{part}" for key, part in CERTIFICATE_FILES.items()}
        lines.append(f"client_certificate: {_format_mapping(files)}")
    lines += credentials
    lines += _render_snapshots_section(backups)
    lines += _render_encryption(age_key)
    if kubernetes_keys is not None:
        setting = f"  kubernetes_keys: {str(kubernetes_keys).lower()}"
        lines.append(_add_comment(setting, "the CAs and keys that a lost control plane needs"))
    return "\n".join((*lines, ""))


def render_endpoints_file(
    name: str, urls: list[str], backups: str, server_name: str, age_key: AgeKeySetup | None = None
) -> str:
    """Return the text of the file for a cluster that is reached without SSH, with the credentials that etcdctl has."""
    lines = (
        f"name: {name}",
        f"endpoints: {format_yaml_value(urls)}",
        *render_certificate_section(os.environ, urls, server_name),
        *render_login_section(os.environ),
        *_render_snapshots_section(backups),
        *_render_encryption(age_key),
    )
    return "\n".join((*lines, ""))


def render_signing_section(public_key: str, owner: str) -> str:
    """Return the lines that list a machine's signing key. They continue ``snapshots``, with which each file ends."""
    lines = (
        "  signing:",
        _add_comment("    trusted_keys:", "the machines whose backups are trusted; others print their line"),
        f"      - {public_key}   # {to_printable_text(owner)}",
    )
    return "\n".join((*lines, ""))


def _add_comment(line: str, comment: str) -> str:
    return f"{line:<{_COMMENTED_LINE_WIDTH}} # {comment}"


def _format_mapping(yaml_by_key: Mapping[str, str]) -> str:
    """Return a mapping on one line; its values are YAML already."""
    return "{" + ", ".join(f"{key}: {value}" for key, value in yaml_by_key.items()) + "}"


def _render_snapshots_section(backups: str) -> list[str]:
    store: dict[str, object] = {"name": "local", "directory": backups}
    if server := parse_store_location(backups):
        kind, settings = server
        if kind == "s3":
            settings |= _read_s3_variables(os.environ)
        store = {"name": "offsite", kind: settings}
    serve_command = Command("serve", cluster=NO_CLUSTER)
    return [
        "snapshots:",
        _add_comment('  schedule: "H H/6 * * *"', f"every six hours, while `{serve_command!s}` runs"),
        f"  stores: [{format_yaml_value(store)}]",
        _add_comment("  # continuous: {interval: 10s}", "also store each change; recommended for Kubernetes"),
    ]


#: The variables that say where a bucket is, by the key in the cluster file; the first one that is set counts.
_S3_VARIABLES = {
    "endpoint": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"),
    "region": ("AWS_REGION", "AWS_DEFAULT_REGION"),
}


def _read_s3_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the settings for the cluster file: a worker, or a colleague's machine, does not have these variables."""
    settings = {}
    for key, variables in _S3_VARIABLES.items():
        if values := [environ[variable] for variable in variables if environ.get(variable)]:
            settings[key] = values[0]
    return settings


def _check_client_url_is_unambiguous(login: SshConfigEntry, etcd: DiscoveredEtcd) -> None:
    """Refuse etcd's default URL on another machine: without TLS, nothing would show that we back up the wrong etcd."""
    if is_loopback_address(urlsplit(etcd.client_url).hostname or "") and not is_loopback_address(login.address):
        raise InputError(
            f"etcd on {login.address} advertises {etcd.client_url}, which from here is an address of this machine",
            remedy=f"let it listen on {login.address} and advertise that (--listen-client-urls, "
            "--advertise-client-urls), or run etcd-flows on that host, and name the host `localhost`",
        )


def _render_encryption(age_key: AgeKeySetup | None) -> Iterable[str]:
    if age_key:
        return age_key.render_settings()
    return [_add_comment("  encryption: none", "whoever can read a store gets all secrets of the cluster")]


def is_kubeadm_cluster(existing: Mapping[str, DiscoveredEtcd]) -> bool:
    """Whether there is an etcd, and kubeadm's manifest runs it on all hosts."""
    return bool(existing) and all(etcd.is_manageable and etcd.manager == etcd.manifest for etcd in existing.values())


def _render_host_sections(
    logins: Mapping[str, SshConfigEntry], existing: Mapping[str, DiscoveredEtcd] | None
) -> list[str]:
    """Return the sections ``hosts``, ``ssh`` and ``etcd``."""
    first_login, *other_logins = dict.fromkeys(login.ssh_section for login in logins.values())
    lines = [_add_comment("hosts:", "one member of the cluster on each")]
    for number, (host, login) in enumerate(logins.items(), 1):
        member = (
            existing[host].host_entry
            if existing
            else {"name": _choose_member_name(host, number), "address": login.address}
        )
        if isinstance(port := member.get("client_port"), int):  # the default place may be another cluster's, too
            member["prefix"] = choose_second_cluster_prefix(port)
        if login.alias:
            ssh_words = [f"alias: {format_yaml_value(login.alias)}"]
        else:
            ssh_words = [f"address: {format_yaml_value(login.address)}"] if member["address"] != login.address else []
        ssh_words += [login.ssh_section[1:-1]] if other_logins else []
        ssh_words += [f"host_key: {login.host_key}"] if login.host_key else []
        words = [f"{key}: {format_yaml_value(value)}" for key, value in member.items()]
        words += [f"ssh: {{{', '.join(ssh_words)}}}"] if ssh_words else []
        lines.append(f"  - {{{', '.join(words)}}}")
    lines += [] if other_logins else [f"ssh: {first_login}"]
    if existing:
        etcd = next(iter(existing.values()))
        manager = format_yaml_value(etcd.manager)
        lines += ["etcd:", _add_comment(f"  existing: {manager}", "another tool's: etcd-flows never changes its setup")]
        lines += [f"  {key}: http" for key in etcd.plain_http_settings]
    return lines


def _choose_member_name(host: str, number: int) -> str:
    """Return the host's short name, or a number if it was given by its address."""
    _, name, _ = split_destination(host)
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name.partition(".")[0]
    return f"etcd-{number:02}"
