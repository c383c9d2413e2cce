"""``etcd-flows client-certificate``: a certificate for an application, with the settings that it needs."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, TypedDict

from deployments.cli.output import print_result
from tasks.config.cluster import Cluster
from tasks.config.etcd import MAX_COMMON_NAME_LENGTH
from tasks.config.load import load_cluster
from tasks.errors import InputError
from tasks.pki import state_dir
from tasks.pki.authority import load_ca
from tasks.pki.certificates import CertificateSpec, format_utc_minute, parse_pem_certificates


class CertificateJson(TypedDict):
    """Output of ``client-certificate``."""

    certificate: str
    key: str
    ca: str
    not_after: Annotated[str, "End of the certificate, ISO 8601."]


def run_client_certificate(cluster: str, name: str, target: str, days: int, directory: Path, *, as_json: bool) -> int:
    """Issue the certificate, valid for ``days`` but no longer than the CA, and print how to use it."""
    now = datetime.now(UTC)
    spec = load_cluster(cluster).cluster
    spec.check_supports("setup", "client-certificate")
    files = _issue(spec, name, target, days, directory.resolve(), now)
    ca, cert, key = files
    end = parse_pem_certificates(cert.read_bytes())[0].not_valid_after_utc
    written: CertificateJson = {
        "certificate": str(cert),
        "key": str(key),
        "ca": str(ca),
        "not_after": end.isoformat(timespec="seconds"),
    }
    unless = "" if name == "root" else ", unless etcd's authentication is enabled"
    text = (
        f"{cert}, {key.name} and {ca.name}: valid until {format_utc_minute(end)}. Copy them to the "
        "application's machine.\n\n"
        f"{_settings(spec, target, *files)}\n\n"
        f"Whoever has this key can read and delete all data in the cluster{unless}."
    )
    return print_result(written, text, as_json=as_json)


def _issue(spec: Cluster, name: str, target: str, days: int, directory: Path, now: datetime) -> tuple[Path, Path, Path]:
    if not name or len(name) > MAX_COMMON_NAME_LENGTH or "/" in name:
        raise InputError(
            f"{name!r} can't be the name of a client", remedy=f"use 1-{MAX_COMMON_NAME_LENGTH} characters, no /"
        )
    authority = load_ca(spec.pki)
    if authority is None:
        raise InputError(
            f"there is no CA in {spec.pki.state_dir}",
            remedy="run this on the machine that created the cluster, or copy ca.crt and ca.key from there",
        )
    # etcd's gateway for HTTP clients, such as Patroni, refuses certificates with a common name if there are etcd users.
    common_name = "" if target == "patroni" else name
    made = authority.issue(CertificateSpec(name, common_name, name, ("client",), (), spec.pki.key_type, days), now)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    ca, cert, key = (directory / file for file in ("ca.crt", f"{name}.crt", f"{name}.key"))
    state_dir.write_file_atomically(key, made.key_pem, 0o600)
    state_dir.write_file_atomically(cert, made.cert_pem, 0o644)
    state_dir.write_file_atomically(ca, authority.cert_pem, 0o644)
    return ca, cert, key


def _settings(spec: Cluster, target: str, ca: Path, cert: Path, key: Path) -> str:
    """The application's settings."""
    urls = ",".join(host.client_url for host in spec.hosts)
    places = ",".join(host.client_url.removeprefix("https://") for host in spec.hosts)
    first = spec.hosts[0]
    return {
        "etcdctl": (
            f"export ETCDCTL_ENDPOINTS={urls}\nexport ETCDCTL_CACERT={ca} ETCDCTL_CERT={cert} ETCDCTL_KEY={key}"
        ),
        "kubernetes": (
            "Options of kube-apiserver:\n"
            f"  --etcd-servers={urls}\n  --etcd-cafile={ca}\n  --etcd-certfile={cert}\n  --etcd-keyfile={key}"
        ),
        "patroni": (
            "In patroni.yml:\n"
            f"  etcd3:\n    hosts: {places}\n    protocol: https\n    cacert: {ca}\n    cert: {cert}\n    key: {key}\n"
            "If the cluster has etcd users, Patroni also needs username and password there."
        ),
        "python": (
            "With the package etcd3:\n"
            f"  etcd3.client(host={first.address!r}, port={first.client_port}, ca_cert={str(ca)!r},\n"
            f"               cert_cert={str(cert)!r}, cert_key={str(key)!r})"
        ),
    }[target]
