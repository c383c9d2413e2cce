"""``etcd-flows snapshots bundle``: recover cluster file and CA after the loss of all hosts. Needs no Prefect."""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import yaml

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.output import print_report
from deployments.cli.ssh_config import read_configured_login, split_destination
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import ClusterFileError, parse_cluster
from tasks.base.config.snapshots import describe_store_urls, parse_store_location
from tasks.base.config.values import PathContext
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.base.output.blocks import Block, CommandLine, Headline, Notes, Text
from tasks.base.output.report import RenderOnly, Report
from tasks.base.overrides import Override
from tasks.data.cluster.fencing import describe_fencing
from tasks.data.snapshots import RecoveryBundle, find_recovery_bundle, judge_cluster_file, open_repository
from tasks.errors import InputError
from tasks.machines.hosts.control_plane_files import ControlPlaneFiles
from tasks.operations.backup.recovered_cluster_file import BackupLocation, extract_recovery_bundle, recover_cluster_file

_MISSING_CA_KEY = (
    "the CA's key is NOT in the bundle: copy it next to ca.crt. If it is lost, delete ca.crt: a new CA is made, and "
    "all clients need new certificates"
)


class BundleReport(Report):
    """Output of ``snapshots bundle``."""

    cluster: str
    cluster_uuid: str
    snapshot: str
    etcd_version: str
    etcd_source: str
    etcd_sha256: str
    made: str
    tool_version: str
    signer: str
    """The key of the machine that took the snapshot. It may have been removed since: this is no reason to trust it."""
    secrets: list[str]
    """References in the old cluster file; the secrets themselves are not in the bundle."""
    files: list[str]
    directory: Path
    has_kubernetes_keys: bool
    """Whether the bundle has the CAs and keys of a kubeadm control plane; they are not written to the directory."""
    kubernetes_version: str
    """The one that new control-plane nodes get; empty without the keys of Kubernetes."""
    changes: list[str]
    """What was changed in the cluster file for this machine."""
    problems: list[str]
    """Why the new cluster file can't be loaded on this machine."""
    has_ca_key: RenderOnly[bool]
    has_new_hosts: RenderOnly[bool]
    outdated_file: RenderOnly[Path | None] = (
        None  # the file with which the stores were read, if only that is to be replaced
    )

    def render(self) -> Iterator[Block]:
        """Yield the files, what the bundle lacks, and the steps to a new cluster."""
        yield Headline(f"{self.cluster}: bundle of {self.snapshot}, made {self.made}, unpacked into {self.directory}")
        yield Notes([f"  {name}" for name in self.files])
        if self.outdated_file:
            current_file = self.directory / "cluster.yaml.was"
            yield Text(f"The current cluster file is {current_file}. Review it, then take over all but its paths:")
            yield CommandLine(shlex.join(["diff", "-u", str(self.outdated_file), str(current_file)]))
            yield Text(f"Afterwards, delete {self.directory}: it may have the CA's key.")
            return
        uuid = f"; the cluster's UUID is {self.cluster_uuid}" if self.cluster_uuid else ""
        yield Text(f"etcd {self.etcd_version} from {self.etcd_source}{uuid}")
        if self.kubernetes_version:
            yield Text(f"Kubernetes {self.kubernetes_version}: the new hosts need the programs of this minor version")
        yield Notes(self.changes, title="changed in the cluster file, for this machine:", tone="warning")
        yield Notes(self.problems, title="correct this before you continue:", tone="error")
        yield Text(f"secrets of the old cluster file, not in the bundle: {', '.join(self.secrets) or 'none'}")
        if not (self.has_ca_key or self.has_kubernetes_keys):
            yield Text(_MISSING_CA_KEY, "warning")
        file = str(self.directory / "cluster.yaml")
        options = ("--from-snapshot", "latest", "--accept", Override.OLD_MEMBERS_OFF, "--plan")
        steps = [f"make sure that the cluster file, the age key and the CA were not changed after {self.made}"]
        steps += [] if self.has_new_hosts else [f"put the new hosts into {file}"]
        steps += [
            describe_fencing("the old hosts"),
            str(Command("bootstrap-cluster", *options, cluster=file)),
            "the same without --plan; README.txt lists what else is needed"
            + ("" if self.has_kubernetes_keys else " (Kubernetes' encryption keys)"),
        ]
        yield Notes([f"{number}. {step}" for number, step in enumerate(steps, 1)], title="next steps:")


@click.command(
    "bundle",
    cls=CommandWithProgress,
    examples=("prod-a found --from s3://etcd-backups --identity age.key --signer ed25519:11qY...",),
)
@cluster_argument
@click.argument("destination", type=click.Path(path_type=Path, file_okay=False))
@click.option(
    "--from",
    "place",
    default="",
    metavar="PLACE",
    help=(f"Location of the store: /DIRECTORY, {describe_store_urls()}. CLUSTER is then the name of the lost cluster."),
)
@click.option("--endpoint", default="", metavar="URL", help="URL of the server; by default that of AWS or Azure.")
@click.option("--region", default="", metavar="NAME", help="Region of the S3 server.")
@click.option("--ca", default="", metavar="FILE", help="CA certificate of the server.")
@click.option(
    "--signer",
    "signers",
    multiple=True,
    metavar="KEY",
    help="Public key of a machine whose backups you trust (ed25519:...). Required with --from. Repeatable.",
)
@click.option("--identity", default="", metavar="FILE", help="age key that decrypts the backups.")
@click.option("--snapshot", default="latest", show_default=True, help="Use the bundle of this snapshot.")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="NAME=ADDRESS",
    help="New host of the cluster, also as NAME=USER@ADDRESS. Your SSH configuration applies to it. Repeatable.",
)
@json_option
def run_snapshots_bundle(
    cluster_name: str,
    destination: Path,
    *,
    place: str,
    endpoint: str,
    region: str,
    ca: str,
    signers: tuple[str, ...],
    identity: str,
    snapshot: str,
    hosts: tuple[str, ...],
    as_json: bool,
) -> int:
    """Recover cluster file and CA from a store after the loss of all hosts and the machine that ran etcd-flows.

    They are written to a new directory. With --from, no cluster file is needed. Credentials for S3 are taken from the
    environment (AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY) or a profile.
    """
    _check_signers(place, signers)
    location = None
    if place:
        store_section = _build_store_section(place, endpoint, region, ca)
        location = BackupLocation(store_section, " ".join(signers), _make_file_reference(identity))
    cluster = _make_placeholder_cluster(cluster_name, location) if location else load_cluster_with_secrets(cluster_name)
    new_hosts = [_build_host_section(text) for text in hosts]
    with open_repository(cluster) as repository:
        repository.check_any_store_readable()
        _, bundle = find_recovery_bundle(repository, snapshot)
        is_outdated = bool(judge_cluster_file(cluster, catalogs=repository.catalogs).outdated)
    _check_cluster_name(bundle, cluster.name)
    trusted = repository.catalogs[0].trusted_keys or ""
    cluster_file = recover_cluster_file(bundle, location, new_hosts, PathContext(destination.absolute()), trusted)
    content = cluster_file.render(_format_file_header(bundle, has_new_hosts=bool(new_hosts)))
    report = BundleReport(
        **bundle.facts,
        files=list(extract_recovery_bundle(bundle, destination, content)),
        directory=destination,
        has_kubernetes_keys=bundle.has_kubernetes_keys,
        kubernetes_version=ControlPlaneFiles.from_bundle(bundle.files).version if bundle.has_kubernetes_keys else "",
        changes=list(cluster_file.changes),
        problems=_list_problems(content, destination / "cluster.yaml"),
        has_ca_key="ca.key" in bundle.files,
        has_new_hosts=bool(new_hosts),
        outdated_file=cluster.source if is_outdated and not (location or new_hosts) else None,
    )
    return print_report(report, as_json=as_json)


def _check_signers(place: str, signers: tuple[str, ...]) -> None:
    if place and not signers:
        raise InputError(
            "--from needs --signer, which shows that the backups are yours",
            remedy="give the public signing key that you have kept with the age key, or one in "
            "snapshots.signing.trusted_keys of your current cluster file; never take a key from the store",
        )
    if signers and not place:
        raise InputError(
            "--signer is used only with --from",
            remedy="add the key to snapshots.signing.trusted_keys in the cluster file",
        )


def _list_problems(content: bytes, path: Path) -> list[str]:
    """Why a cluster file can't be loaded, such as a variable that only the lost machine had."""
    try:
        parse_cluster(content, path, os.environ)
    except ClusterFileError as error:
        return [
            f"{path}: {problem.key}: {problem.message}" + (f"; hint: {problem.hint}" if problem.hint else "")
            for problem in error.problems
        ]
    return []


def _build_store_section(location: str, endpoint: str, region: str, ca: str) -> dict[str, Any]:
    """The location as a store in the cluster file."""
    server = parse_store_location(location)
    if server is None:
        return {"name": "recovered", "directory": os.path.abspath(location)}  # noqa: PTH100 - Path.absolute keeps ..
    kind, settings = server
    options = {"endpoint": endpoint, "region": region, "ca": _make_absolute(ca)}
    return {"name": "recovered", kind: settings | {key: value for key, value in options.items() if value}}


def _make_absolute(path: str) -> str:
    return str(Path(path).absolute()) if path else ""


def _make_file_reference(path: str) -> str:
    return f"file:{_make_absolute(path)}" if path else ""


def _build_host_section(text: str) -> dict[str, Any]:
    """The value of ``--host`` as a host in the cluster file, with this operator's login."""
    name, _, destination = text.partition("=")
    _, address, _ = split_destination(destination)
    if not (name and address):
        raise InputError(f"{text!r} is not a host", remedy="--host etcd-11=10.1.0.11")
    login = read_configured_login(name, destination)
    return {"name": name, "address": address} | ({"ssh": login} if login else {})


def _make_placeholder_cluster(name: str, location: BackupLocation) -> Cluster:
    """A cluster of which only the name and the location of its backups are known."""
    state_dir = PathContext().state_home / "etcd-flows" / name / "recovering"
    file = {
        "name": name,
        "hosts": [{"name": "lost", "address": "lost.invalid"}],
        "pki": {"state_dir": str(state_dir)},
        "snapshots": {**location.to_snapshots_section(), "schedule": "never"},
    }
    try:
        return parse_cluster(yaml.safe_dump(file).encode(), Path("cluster.yaml"), os.environ).cluster
    except ClusterFileError as error:
        message = "; ".join(f"{problem.key}: {problem.message}" for problem in error.problems)
        raise InputError(
            message, remedy=Message("see ", Command("snapshots bundle", "--help", cluster=NO_CLUSTER).in_backticks)
        ) from None


def _check_cluster_name(bundle: RecoveryBundle, name: str) -> None:
    if bundle.facts["cluster"] != name:
        raise InputError(
            f"the bundle belongs to the cluster {bundle.facts['cluster']!r}, not {name!r}",
            remedy=f"use the name {bundle.facts['cluster']}, or another --from",
        )


def _format_file_header(bundle: RecoveryBundle, *, has_new_hosts: bool) -> str:
    hosts = "`hosts` has the new hosts" if has_new_hosts else "REPLACE `hosts`: it still has the old hosts"
    return (
        f"Cluster {bundle.facts['cluster']}, as of {bundle.facts['made']}; cluster.yaml.was is the original.\nChanged: "
        f"pki.state_dir, the stores and their keys, and paths that this machine does not have; {hosts}."
    )
