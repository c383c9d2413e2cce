"""``etcd-flows client-certificate``: a certificate for an application, with the settings that it needs."""

import secrets
import shlex
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

import click
from cryptography import x509

from deployments.cli.cluster_files import work_on_cluster
from deployments.cli.command_builder import (
    CommandWithProgress,
    cluster_argument,
    json_option,
)
from deployments.cli.output import print_report
from tasks.base.config.clients import ClientSettings
from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.commands import check_cluster_supports
from tasks.base.config.etcd import MAX_COMMON_NAME_LENGTH
from tasks.base.config.load import load_cluster
from tasks.base.local.invoking_user import as_invoking_user
from tasks.base.messages import Command, Message
from tasks.base.output.blocks import Block, CommandLine, Headline, Text, Verbatim
from tasks.base.output.progress import emit
from tasks.base.output.report import RenderOnly, Report
from tasks.data.clients.issued_certificates import (
    DEFAULT_CERTIFICATE_DAYS,
    Application,
    CertificateRecord,
    describe_issued_certificate,
    read_issued_certificates,
    record_certificate,
)
from tasks.data.cluster.authority import recover_ca_if_missing
from tasks.errors import InputError, raise_if_errors
from tasks.machines.pki.application_files import read_application_certificate, write_application_files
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
    clients: RenderOnly[Mapping[str, ClientSettings] | None]  # those of the cluster file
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
        if warning := self._describe_access():
            yield Text(warning, "warning")

    def _describe_access(self) -> str:
        """A warning if the certificate can do everything, or nothing."""
        full_access = "Whoever has this key can read and delete all data in the cluster"
        if self.user == "root":
            return f"{full_access}."
        if self.clients is None:
            return f"{full_access}, unless etcd's authentication is enabled."
        client = self.clients.get(self.user)
        if self.application == "patroni":
            return "" if client and client.password else f"Add {self.user} to `clients`, with a password."
        if client is None:
            return (
                f"It gives no access until you add {self.user} to `clients`, and `bootstrap-cluster` has applied that."
            )
        return f"{full_access}." if client.admin else ""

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
                client = (self.clients or {}).get(self.user)
                if client and client.password:
                    yield Verbatim(f"    username: {self.user}\n    password: ...    # the value of {client.password}")
                else:
                    yield Text("If the cluster has etcd users, Patroni also needs username and password there.")
            case "python":
                host = self.hosts[0]
                yield Text("With the package etcd3:")
                yield Verbatim(
                    f"  etcd3.client(host={host.address!r}, port={host.client_port}, ca_cert={str(ca)!r},\n"
                    f"               cert_cert={str(cert)!r}, cert_key={str(key)!r})"
                )


class DismissedCertificateReport(Report):
    """Output of ``client-certificate --dismiss``."""

    dismissed: str
    """The name of the certificate."""
    not_after: str
    """End of the certificate, ISO 8601."""
    has_others: RenderOnly[bool]  # whether another certificate with this name is still in use

    def render(self) -> Iterator[Block]:
        """Yield what was done, and what was not."""
        end = format_utc_minute(datetime.fromisoformat(self.not_after))
        yield Headline(f"{self.dismissed}: no more warnings about this certificate")
        yield Text(
            f"It is not revoked: its end is still {end}. To take a client's access away, remove it from `clients`."
        )
        if self.has_others:
            yield Text("Other certificates with this name, which expire later, are still reported.")


ClientCertificateReports = ClientCertificateReport | DismissedCertificateReport


@click.command(
    "client-certificate",
    cls=CommandWithProgress,
    examples=("prod-a billing", "prod-a patroni --for patroni --days 90 --dir certs", "prod-a billing --dismiss"),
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
@click.option(
    "--days",
    default=DEFAULT_CERTIFICATE_DAYS,
    show_default=True,
    type=click.IntRange(1),
    help="Lifetime of the certificate.",
)
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path),
    default=".",
    help="Where the files are written; default: here.",
)
@click.option(
    "--dismiss",
    is_flag=True,
    help="Issue nothing, but end the warnings about an unused certificate; of several, the one that expires first.",
)
@json_option
def run_client_certificate(
    cluster_name: str, name: str, target: Application, days: int, directory: Path, *, dismiss: bool, as_json: bool
) -> int:
    """Issue a client certificate for an application.

    Writes NAME.crt, NAME.key and ca.crt, and prints the settings that the application needs. To renew the
    certificate, run this again with the same directory; other files with these names are never replaced. check-cluster
    warns 30 days before it expires. NAME is also the application's name in the cluster file's `clients`.
    """
    cluster = work_on_cluster(load_cluster(cluster_name).cluster)
    check_cluster_supports(cluster, "setup", "client-certificate")
    if dismiss:
        return print_report(_dismiss_certificate(cluster, name), as_json=as_json)
    ca, cert, key = _issue_certificate(cluster, name, target, days, directory.resolve(), datetime.now(UTC))
    with as_invoking_user():
        end = parse_pem_certificates(cert.read_bytes())[0].not_valid_after_utc
    report = ClientCertificateReport(
        certificate=cert,
        key=key,
        ca=ca,
        not_after=end.isoformat(timespec="seconds"),
        user=name,
        clients=cluster.clients,
        application=target,
        hosts=cluster.hosts,
    )
    return print_report(report, as_json=as_json)


def _dismiss_certificate(cluster: Cluster, name: str) -> DismissedCertificateReport:
    known = read_issued_certificates(cluster)
    records = [record for record in known.in_use if record.name == name]
    record = next((record for record in (*records, *known.records.values()) if record.name == name), None)
    if record is None:
        raise_if_errors(known.errors)
        names = ", ".join(known.first_in_use) or "none"
        raise InputError(f"no certificate with the name {name!r} is recorded", remedy=f"name one of these: {names}")
    record_certificate(cluster, record.model_copy(update={"dismissed": True}), known)
    end = record.expiry.isoformat(timespec="seconds")
    return DismissedCertificateReport(dismissed=name, not_after=end, has_others=len(records) > 1)


def _issue_certificate(
    cluster: Cluster, name: str, target: Application, days: int, directory: Path, now: datetime
) -> tuple[Path, Path, Path]:
    if not name or len(name) > MAX_COMMON_NAME_LENGTH or "/" in name or not name.isprintable():
        raise InputError(
            f"{name!r} can't be the name of a client", remedy=f"use 1-{MAX_COMMON_NAME_LENGTH} characters, no /"
        )
    if name == "ca":
        raise InputError("'ca' can't be the name of a client: ca.crt is the CA's certificate", remedy="use another")
    recover_ca_if_missing(cluster)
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
    replaced = read_application_certificate(directory, name)
    files = write_application_files(directory, name, issued, authority, list_cluster_cas(cluster.pki, authority))
    record = describe_issued_certificate(name, target, days, parse_pem_certificates(issued.cert_pem)[0], authority.cert)
    _record_in_series(cluster, record, replaced)
    return files


def _record_in_series(cluster: Cluster, record: CertificateRecord, replaced: x509.Certificate | None) -> None:
    """Record a certificate as the renewal of the one whose file it has replaced, or else as an additional one."""
    known = read_issued_certificates(cluster)
    series = known.find_series(record.name, replaced)
    if series is None:
        series = secrets.token_hex(8)
        if (other := known.first_in_use.get(record.name)) and other.not_after <= record.not_after:
            text = f"another certificate of {record.name} expires on {other.expiry:%Y-%m-%d}; if this one replaces it: "
            emit("warning", Message(text, other.build_dismissal_command(cluster)))
    record_certificate(cluster, record.model_copy(update={"series": series}), known)
