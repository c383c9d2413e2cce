"""``etcd-flows client-certificate``: a certificate for an application, with the settings that it needs."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

from deployments.cli.cluster_files import work_on_cluster
from deployments.cli.command_builder import (
    CommandWithProgress,
    cluster_argument,
    json_option,
)
from deployments.cli.output import print_report
from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.commands import check_cluster_supports
from tasks.base.config.etcd import MAX_COMMON_NAME_LENGTH
from tasks.base.config.load import load_cluster
from tasks.base.messages import Command, Message
from tasks.base.output.blocks import Block, CommandLine, Headline, Text, Verbatim
from tasks.base.output.report import RenderOnly, Report
from tasks.errors import InputError
from tasks.machines.pki.application_files import write_application_files
from tasks.machines.pki.authority import load_ca
from tasks.machines.pki.certificates import CertificateSpec, format_utc_minute, parse_pem_certificates
from tasks.machines.pki.rotation_files import list_cluster_cas


class ClientCertificateReport(Report):
    """Output of ``client-certificate``."""

    certificate: Path
    key: Path
    ca: Path
    not_after: str
    """End of the certificate, ISO 8601."""
    user: RenderOnly[str]
    application: RenderOnly[str]  # see --for
    hosts: RenderOnly[Sequence[Host]]

    def render(self) -> Iterator[Block]:
        """Yield the files, the application's settings, and a warning about the key."""
        files = f"{self.certificate}, {self.key.name} and {self.ca.name}"
        end = format_utc_minute(datetime.fromisoformat(self.not_after))
        yield Headline(f"{files}: valid until {end}. Copy them to the application's machine.")
        yield Text("")
        yield from self._render_settings()
        yield Text("")
        exception = "" if self.user == "root" else ", unless etcd's authentication is enabled"
        yield Text(f"Whoever has this key can read and delete all data in the cluster{exception}.", "warning")

    def _render_settings(self) -> Iterator[Block]:
        ca, cert, key = self.ca, self.certificate, self.key
        urls = ",".join(host.client_url for host in self.hosts)
        match self.application:
            case "etcdctl":
                yield CommandLine(f"export ETCDCTL_ENDPOINTS={urls}")
                yield CommandLine(
                    shlex.join(["export", f"ETCDCTL_CACERT={ca}", f"ETCDCTL_CERT={cert}", f"ETCDCTL_KEY={key}"])
                )
            case "kubernetes":
                yield Text("Options of kube-apiserver:")
                yield Verbatim(
                    f"  --etcd-servers={urls}\n  --etcd-cafile={ca}\n  --etcd-certfile={cert}\n  --etcd-keyfile={key}"
                )
            case "patroni":
                addresses = ",".join(host.client_url.removeprefix("https://") for host in self.hosts)
                yield Text("In patroni.yml:")
                yield Verbatim(
                    f"  etcd3:\n    hosts: {addresses}\n    protocol: https\n"
                    f"    cacert: {ca}\n    cert: {cert}\n    key: {key}"
                )
                yield Text("If the cluster has etcd users, Patroni also needs username and password there.")
            case "python":
                host = self.hosts[0]
                yield Text("With the package etcd3:")
                yield Verbatim(
                    f"  etcd3.client(host={host.address!r}, port={host.client_port}, ca_cert={str(ca)!r},\n"
                    f"               cert_cert={str(cert)!r}, cert_key={str(key)!r})"
                )


@click.command(
    "client-certificate",
    cls=CommandWithProgress,
    examples=("prod-a billing", "prod-a patroni --for patroni --days 90 --dir certs"),
)
@cluster_argument
@click.argument("name")
@click.option(
    "--for",
    "target",
    type=click.Choice(["etcdctl", "kubernetes", "patroni", "python"]),
    default="etcdctl",
    show_default=True,
    help="Application whose settings are printed.",
)
@click.option("--days", default=365, show_default=True, type=click.IntRange(1), help="Lifetime of the certificate.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path),
    default=".",
    help="Where the files are written; default: here.",
)
@json_option
def run_client_certificate(
    cluster_name: str, name: str, target: str, days: int, directory: Path, *, as_json: bool
) -> int:
    """Issue a client certificate for an application.

    Writes NAME.crt, NAME.key and ca.crt, and prints the settings that the application needs. To renew the
    certificate, run this again; other files with these names are never replaced.
    If the cluster has etcd users, the application logs in as the user NAME; Patroni needs a user name and password
    instead.
    """
    cluster = work_on_cluster(load_cluster(cluster_name).cluster)
    check_cluster_supports(cluster, "setup", "client-certificate")
    ca, cert, key = _issue_certificate(cluster, name, target, days, directory.resolve(), datetime.now(UTC))
    end = parse_pem_certificates(cert.read_bytes())[0].not_valid_after_utc
    report = ClientCertificateReport(
        certificate=cert,
        key=key,
        ca=ca,
        not_after=end.isoformat(timespec="seconds"),
        user=name,
        application=target,
        hosts=cluster.hosts,
    )
    return print_report(report, as_json=as_json)


def _issue_certificate(
    cluster: Cluster, name: str, target: str, days: int, directory: Path, now: datetime
) -> tuple[Path, Path, Path]:
    if not name or len(name) > MAX_COMMON_NAME_LENGTH or "/" in name:
        raise InputError(
            f"{name!r} can't be the name of a client", remedy=f"use 1-{MAX_COMMON_NAME_LENGTH} characters, no /"
        )
    if name == "ca":
        raise InputError("'ca' can't be the name of a client: ca.crt is the CA's certificate", remedy="use another")
    authority = load_ca(cluster.pki)
    if authority is None:
        raise InputError(
            f"there is no CA in {cluster.pki.state_dir}",
            remedy=Message(
                "run this on the machine that created the cluster, or copy ca.crt and ca.key from there. If the "
                "cluster is not set up yet: ",
                Command("bootstrap-cluster", "--plan", cluster=cluster),
            ),
        )
    # etcd's gateway for HTTP clients, such as Patroni, refuses certificates with a common name if there are etcd users.
    common_name = "" if target == "patroni" else name
    issued = authority.issue(CertificateSpec(name, common_name, name, ("client",), (), cluster.pki.key_type, days), now)
    return write_application_files(directory, name, issued, authority, list_cluster_cas(cluster.pki, authority))
