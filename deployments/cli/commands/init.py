"""``etcd-flows init``: write a cluster file for hosts that ssh reaches, and add their keys to the known ones.

If etcd runs there already, set up by another tool, the file describes that cluster. Without hosts, it
describes the cluster that etcdctl reaches through its ``ETCDCTL_*`` variables.

The text of the file is in :mod:`deployments.cli.cluster_file_text`.
"""

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import click
from pydantic import TypeAdapter, ValidationError

from deployments.cli.cluster_file_text import (
    CERTIFICATE_FILES,
    is_kubeadm_cluster,
    render_cluster_file,
    render_endpoints_file,
    render_signing_section,
)
from deployments.cli.command_builder import CommandWithProgress
from deployments.cli.discover import check_host_is_free_for_new_cluster, discover_etcd, fetch_existing_client_cert
from deployments.cli.etcdctl_variables import (
    check_members,
    read_endpoint_urls,
    render_certificate_section,
    render_login_section,
    verify_endpoints,
)
from deployments.cli.init_encryption import AgeKeySetup, EncryptionOptions, set_up_age_key
from deployments.cli.output import print_message, print_report
from deployments.cli.ssh_config import SshClientConfig, SshConfigEntry, read_ssh_config
from deployments.cli.ssh_login import SUDO_PASSWORD_REFERENCE, add_sudo_password, find_login
from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.load import parse_cluster
from tasks.base.config.snapshots import S3EndpointUrl, describe_store_urls, parse_store_location
from tasks.base.config.values import ClusterName
from tasks.base.local.git_ignore import add_to_gitignore
from tasks.base.local.output_files import OutputFile, write_output_files
from tasks.base.local.state_dir import may_create_files_in
from tasks.base.local.user import describe_local_user
from tasks.base.messages import Command, Message, Wording, join_messages
from tasks.base.output.blocks import Block, CommandLine, Headline, Text
from tasks.base.output.report import Report
from tasks.data.cluster.keyspace import prefix_key_range
from tasks.data.kubernetes.keys import DEFAULT_KUBERNETES_PREFIX, normalize_registry_prefix
from tasks.data.snapshots import Keyring
from tasks.errors import AccessDenied, EtcdFlowsError, HostError, InputError
from tasks.machines.etcd.connect import connect_member, connect_to_members, find_reachable_members

_TAKEN_NAME_REMEDY = "move that away, or run this in another directory"


class InitReport(Report):
    """Output of ``init``."""

    file: Path
    is_existing_cluster: bool
    age_key: AgeKeySetup | None = None
    is_for_kubernetes: bool = False
    password_reference: str = ""
    needs_sudo_password: bool = False
    state_dir: Path | None = None  # where the CA will be; None if another tool has one
    next_flow: str = "check-cluster"  # for an existing cluster

    def render(self) -> Iterator[Block]:
        """Yield the file, and the command to run next."""
        if self.is_for_kubernetes:
            yield Text(
                f"Recommended: turn on `continuous` in {self.file}. Kubernetes makes etcd forget its changes after "
                "five minutes; continuous-backup stores them all, also each version of each Secret, for an exact undo."
            )
        if self.password_reference:
            yield Text(f"The password is not in the file: each run reads it from {self.password_reference}.")
        if self.needs_sudo_password:
            variable = SUDO_PASSWORD_REFERENCE.name
            yield Text(
                f"The password for sudo is not in the file: each run reads it from the variable {variable}. To set "
                f"that without showing it: `read -rs {variable} && export {variable}`"
            )
        files = f"{self.file} and of the certificates that it names" if self.is_existing_cluster else self.file
        yield Text(f"Keep a copy of {files} outside your data centre, for a restore from another machine.")
        if self.age_key and self.age_key.is_copied:
            yield Text(f"That also needs your copy of {self.age_key.file}, which is listed in .gitignore.")
        elif self.age_key:
            yield Text(
                f"Do the same with {self.age_key.file}, which is listed in .gitignore: without it, no backup can be "
                f"restored. Then uncomment `copied_keys` in {self.file}.",
                "warning",
            )
        elif self.state_dir:
            yield Text(f"After the bootstrap, do the same with the CA in {self.state_dir}: plain backups lack it.")
        if self.is_existing_cluster:
            yield Headline(f"wrote {self.file} for the etcd that runs there. Its setup stays as it is. Next:")
            yield CommandLine(Command(self.next_flow, cluster=str(self.file)), indent=2)
        else:
            yield Headline(f"wrote {self.file}. To see what will be done on the hosts:")
            yield CommandLine(Command("bootstrap-cluster", "--plan", cluster=str(self.file)), indent=2)


@click.command(
    "init", cls=CommandWithProgress, examples=("prod-a 10.0.0.11 10.0.0.12 10.0.0.13", "prod-a --backups ~/backups")
)
@click.argument("name")
@click.argument("hosts", nargs=-1, metavar="[HOST...]")
@click.option(
    "--backups",
    default="",
    metavar="PLACE",
    help=f"Directory, {describe_store_urls(with_prefix=False)} for snapshots. Default: ask.",
)
@click.option(
    "--endpoint",
    default="",
    metavar="URL",
    help="URL of the S3 server for --backups s3://BUCKET. Default: $AWS_ENDPOINT_URL, or else AWS.",
)
@click.option(
    "--recipient",
    "recipients",
    multiple=True,
    metavar="KEY",
    help="Also encrypt backups for this public age key, such as a colleague's. Repeatable.",
)
@click.option(
    "--key-copied",
    is_flag=True,
    help="Confirm that you have copied NAME-age.key to a safe place. Default: ask on a terminal.",
)
@click.option("--no-encryption", is_flag=True, help="Store plain backups, with all secrets of the cluster.")
@click.option(
    "--kubernetes-keys/--no-kubernetes-keys",
    default=None,
    help="With kubeadm: store its CAs and keys with each backup. Default: yes, if backups are encrypted.",
)
@click.option(
    "--server-name",
    default="",
    metavar="NAME",
    help="Without hosts: the name in the members' certificates, if they are reached at another address, as through "
    "`kubectl port-forward`.",
)
def run_init(
    name: str,
    hosts: tuple[str, ...],
    *,
    backups: str,
    endpoint: str,
    recipients: tuple[str, ...],
    key_copied: bool,
    no_encryption: bool,
    kubernetes_keys: bool | None,
    server_name: str,
) -> int:
    """Write a cluster file for hosts, or for a running etcd.

    For hosts, `ssh HOST true` has to work; the login is taken from your SSH configuration. Unknown host keys are
    shown, to be compared. If sudo needs a password, it is asked for, or read from SUDO_PASSWORD. If the hosts run two
    clusters, the port in ETCDCTL_ENDPOINTS selects one.

    Without hosts, the endpoints, the certificates and the login are taken from the ETCDCTL_* variables, and tested.

    Backups are encrypted with a new key, NAME-age.key. For S3 and Azure, the file is written only after you have
    confirmed a copy of that key, or with --recipient.
    """
    _check_cluster_name(name)
    encryption = EncryptionOptions(not no_encryption, recipients, key_copied)
    if kubernetes_keys and no_encryption:
        raise InputError("the keys of Kubernetes are never stored unencrypted", remedy="omit one of the two options")
    file = Path(f"{name}.yaml")
    if os.path.lexists(file):
        raise InputError(f"{file} exists already", remedy="choose another name, or edit that file")
    configs = {host: read_ssh_config(host) for host in hosts}
    backups = backups or click.prompt(
        f"Directory, {describe_store_urls(with_prefix=False)} for backups", default="~/backups", err=True
    )
    _use_endpoint(backups, endpoint)
    if not hosts:
        if kubernetes_keys:
            raise InputError("--kubernetes-keys needs the hosts of the control plane", remedy="name them, or omit it")
        return print_report(_init_from_etcdctl_variables(name, file, backups, server_name, encryption), as_json=False)
    if server_name:
        raise InputError("--server-name is for a cluster that is reached without SSH", remedy="omit it, or the hosts")
    return print_report(_init_from_hosts(name, file, configs, backups, kubernetes_keys, encryption), as_json=False)


def _use_endpoint(backups: str, endpoint: str) -> None:
    """Refuse a store or an endpoint before any host is asked. The file gets the endpoint from S3's variable."""
    kind, _ = parse_store_location(backups) or ("", {})
    if not endpoint:
        return
    if kind != "s3":
        raise InputError("--endpoint is for an S3 server", remedy="add --backups s3://BUCKET, or omit --endpoint")
    try:
        os.environ["AWS_ENDPOINT_URL_S3"] = TypeAdapter(S3EndpointUrl).validate_python(endpoint)
    except ValidationError:  # not shown: it may have a password
        remedy = "give only the server's address, as in --endpoint https://s3.example.com"
        raise InputError("--endpoint is not the URL of a server", state="nothing was written", remedy=remedy) from None


def _check_cluster_name(name: str) -> None:
    """Refuse a name before anything is asked: later, it would be reported as a mistake in a file that nobody has."""
    try:
        TypeAdapter(ClusterName).validate_python(name)
    except ValidationError:
        raise InputError(
            f"{name!r} can't be the name of a cluster",
            state="nothing was written",
            remedy="choose one with 1 to 63 lower-case letters, digits and '-', no '-' first or last, such as prod-a",
        ) from None


def _init_from_hosts(
    name: str,
    file: Path,
    configs: Mapping[str, SshClientConfig],
    backups: str,
    kubernetes_keys: bool | None,
    encryption: EncryptionOptions,
) -> InitReport:
    """Write the file for a new cluster on these hosts, or for the etcd that runs there."""
    with _explain_host_errors(file):
        logins = {host: find_login(config) for host, config in configs.items()}
        cluster = _parse_new_cluster(name, file, logins, backups)
        logins = {
            host: add_sudo_password(login, cluster_host)
            for (host, login), cluster_host in zip(logins.items(), cluster.hosts, strict=True)
        }
    cluster = _parse_new_cluster(name, file, logins, backups)
    needs_sudo_password = any(login.sudo_password for login in logins.values())
    _ensure_backup_directory(backups)
    client_port = _choose_client_port(cluster.hosts[0], os.environ)
    cluster_hosts = [replace(host, client_port=client_port) for host in cluster.hosts]
    hosts_by_destination = dict(zip(logins, cluster_hosts, strict=True))
    with _explain_host_errors(file):
        existing = {
            destination: etcd for destination, host in hosts_by_destination.items() if (etcd := discover_etcd(host))
        }
        if not existing:
            for destination, host in hosts_by_destination.items():
                check_host_is_free_for_new_cluster(host, destination)
    if kubernetes_keys and not is_kubeadm_cluster(existing):
        raise InputError("these hosts are not control-plane nodes of kubeadm", remedy="omit --kubernetes-keys")
    if not existing:
        age_key = set_up_age_key(cluster, encryption)
        _write_cluster_file(cluster, file, render_cluster_file(name, logins, backups, age_key=age_key))
        return InitReport(
            file=file,
            is_existing_cluster=False,
            age_key=age_key,
            needs_sudo_password=needs_sudo_password,
            state_dir=cluster.pki.state_dir,
        )
    if hosts_without_etcd := [host for host in logins if host not in existing]:
        message = f"etcd was found on {', '.join(existing)}, but not on {', '.join(hosts_without_etcd)}"
        raise InputError(message, remedy="start it there, or name only the hosts of its members")
    pems = fetch_existing_client_cert(cluster_hosts[0])
    credentials = render_login_section(os.environ)
    if not pems and os.environ.get("ETCDCTL_CACERT"):
        credentials += render_certificate_section(os.environ, [etcd.client_url for etcd in existing.values()])
    render = partial(
        render_cluster_file, name, logins, backups, existing, certificate=bool(pems), credentials=credentials
    )
    described_cluster = parse_cluster(render().encode(), file, os.environ).cluster
    client_login = described_cluster.client_login
    parts = zip(CERTIFICATE_FILES.values(), pems, strict=False)
    certificate_files = [OutputFile(Path(f"{name}-{part}"), pem.encode()) for part, pem in parts]
    with _write_files_unless_refused(certificate_files):
        _verify_running_cluster(described_cluster)
        for certificate_file in certificate_files:
            add_to_gitignore(certificate_file.path)  # `git init` may follow
        age_key = set_up_age_key(cluster, encryption)
        _write_cluster_file(cluster, file, render(age_key=age_key, kubernetes_keys=kubernetes_keys))
    return InitReport(
        file=file,
        is_existing_cluster=True,
        age_key=age_key,
        is_for_kubernetes=is_kubeadm_cluster(existing) or _has_kubernetes_objects(described_cluster),
        password_reference=str(client_login.password) if client_login else "",
        needs_sudo_password=needs_sudo_password and bool(described_cluster.hosts),
    )


def _parse_new_cluster(name: str, file: Path, logins: Mapping[str, SshConfigEntry], backups: str) -> Cluster:
    return parse_cluster(render_cluster_file(name, logins, backups).encode(), file, os.environ).cluster


@contextmanager
def _explain_host_errors(file: Path) -> Iterator[None]:
    """Say why no file is written without a login: it could be for a new cluster where one runs already."""
    try:
        yield
    except HostError as error:
        error.state = f"{file} was not written, since it is unknown whether etcd runs there"
        error.remedy = join_messages("; or ", filter(None, (error.remedy, "write the cluster file yourself")))
        raise


@contextmanager
def _write_files_unless_refused(files: Sequence[OutputFile]) -> Iterator[None]:
    """Write files that the block needs, and remove the new ones if it fails."""
    new_paths = [file.path for file in files if not os.path.lexists(file.path)]
    write_output_files(files, _TAKEN_NAME_REMEDY)
    try:
        yield
    except BaseException:
        for path in new_paths:
            path.unlink(missing_ok=True)
        raise


def _verify_running_cluster(cluster: Cluster) -> None:
    """Ask the members that were found on the hosts, and warn about those that the file lacks.

    Raises:
        InputError: They are too old, or not one cluster.
    """
    try:
        with use_cluster(cluster):
            members = find_reachable_members(cluster)
    except EtcdFlowsError as error:
        _warn(Message("etcd's version and its members could not be checked: ", error.message))
        return
    check_members(members.statuses)
    if len({status.member_id for status in members.statuses}) < len(members.statuses):
        raise InputError(
            f"some of {', '.join(status.name for status in members.statuses)} have the same member id: they are "
            "separate clusters, as when a package has started etcd before it was configured",
            remedy="run this once for each cluster, with only its hosts",
        )
    with suppress(EtcdFlowsError), connect_member(members.best_address) as connection:  # it may have no quorum
        if len(entries := connection.list_members()) > len(cluster.members):
            names = ", ".join(entry.name or entry.member_id for entry in entries)
            _warn(f"the cluster has the members {names}, but the file gets only the hosts that you have named")


def _warn(text: Wording) -> None:
    print_message(Message("warning: ", text), "warning", stderr=True)


def _choose_client_port(host: Host, environ: Mapping[str, str]) -> int:
    """Return etcdctl's port if an etcd has it on the host, which may run two, as with kubespray's etcd-events."""
    with suppress(ValueError, HostError):  # a failed login is reported next
        port = urlsplit(environ.get("ETCDCTL_ENDPOINTS", "").partition(",")[0]).port
        if port and port != host.client_port and discover_etcd(replace(host, client_port=port)):
            return port
    return host.client_port


def _write_cluster_file(cluster: Cluster, file: Path, text: str) -> None:
    """Write a file that ends with the section ``snapshots``, and list this machine's signing key there."""
    public_key = Keyring(cluster).ensure_public_key()
    signing_section = render_signing_section(public_key, describe_local_user())
    write_output_files([OutputFile(file, (text + signing_section).encode(), 0o644)], _TAKEN_NAME_REMEDY)


def _init_from_etcdctl_variables(
    name: str, file: Path, backups: str, server_name: str, encryption: EncryptionOptions
) -> InitReport:
    """Write the file for the cluster that etcdctl reaches, if a backup of it is allowed."""
    urls = read_endpoint_urls(os.environ, server_name)
    cluster = parse_cluster(render_endpoints_file(name, urls, backups, server_name).encode(), file, os.environ).cluster
    try:
        with use_cluster(cluster):
            urls, unreachable_members = verify_endpoints(cluster)
    except EtcdFlowsError as error:
        error.state = f"{file} was not written"
        if isinstance(error, AccessDenied):
            error.remedy = "set ETCDCTL_USER and ETCDCTL_PASSWORD to a user with the role root, then run this again"
        elif not isinstance(error, InputError):
            error.remedy = (
                "export the ETCDCTL_* variables with which `etcdctl endpoint health` works, then run this again; to "
                "build a new cluster, name its hosts"
            )
            if cluster.client_certificate and not server_name:
                error.remedy += "; if the members' certificates lack this address, add --server-name NAME"
        raise
    for member in unreachable_members:
        _warn(
            f"the member {member.name or member.member_id} does not respond at its client URLs "
            f"({', '.join(member.client_urls) or 'none'}): add its address to `endpoints` in {file}"
        )
    _ensure_backup_directory(backups)
    age_key = set_up_age_key(cluster, encryption)
    _write_cluster_file(cluster, file, render_endpoints_file(name, urls, backups, server_name, age_key))
    reference = str(cluster.client_login.password) if cluster.client_login else ""
    return InitReport(
        file=file,
        is_existing_cluster=True,
        age_key=age_key,
        is_for_kubernetes=_has_kubernetes_objects(cluster),
        password_reference=reference,
        next_flow="snapshot-backup",
    )


def _has_kubernetes_objects(cluster: Cluster) -> bool:
    """Whether etcd has objects of Kubernetes.

    An error counts as no: this only decides about a recommendation, and the next command reports the error.
    """
    registry = prefix_key_range(normalize_registry_prefix(DEFAULT_KUBERNETES_PREFIX))
    with suppress(EtcdFlowsError), use_cluster(cluster), connect_to_members(cluster) as members:
        return bool(members.page(registry.start, registry.end, limit=1, revision=0, keys_only=True).items)
    return False


def _ensure_backup_directory(backups: str) -> None:
    if parse_store_location(backups):
        return
    directory = Path(backups).expanduser()
    if not may_create_files_in(directory):
        creation = shlex.join(["sudo", "install", "-d", "-m", "700", "-o", str(os.geteuid()), str(directory)])
        raise InputError(
            f"this user can't write to the directory for backups, {directory}",
            remedy=f"choose another one, such as --backups ~/backups; or make it yours, and run this again: {creation}",
        )
    if directory.is_dir():
        return
    try:
        click.confirm(f"The directory {directory} does not exist. Create it?", abort=True, err=True)
    except click.Abort:  # also without a terminal
        remedy = f"create it, then run this again: {shlex.join(['mkdir', '-p', '-m', '700', str(directory)])}"
        raise InputError(f"the directory for backups, {directory}, does not exist", remedy=remedy) from None
    try:
        directory.mkdir(mode=0o700, parents=True)
    except OSError as error:
        message = f"the directory for backups, {directory}, can't be created: {error.strerror}"
        raise InputError(message, remedy="choose another one, such as --backups ~/backups") from error
