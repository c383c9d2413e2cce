"""Decides which certificates and keys are removed from a host together with its member."""

from cryptography import x509

from tasks.base.config.cluster import Cluster, Host
from tasks.errors import PkiError
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.pki.authority import load_ca
from tasks.machines.pki.certificates import (
    HOST_CERT_NAMES,
    is_issued_by,
)
from tasks.machines.pki.renewal import (
    host_cert_path,
    host_key_path,
    loaded_ca_checksum_path,
    parse_pki_write_marker,
    pki_write_marker_path,
    read_host_certificates,
)


def removable_pki_files(cluster: Cluster, host: Host, facts: HostFacts) -> tuple[str, ...]:
    """Files to remove: pairs signed by the host's CA, incomplete pairs of an interrupted run, the marker, and ca.crt.

    ca.crt is the last path. Certificates of other CAs and keys without a certificate are kept. The copy of the CA's key
    from ``pki.ca_key: hosts`` is removed only if the state directory contains the key of that CA. Any other ca.key may
    be the only copy, so it is kept, with its ca.crt.
    """
    trusted = read_host_certificates(host, facts, "ca")
    marker = parse_pki_write_marker(facts.file(pki_write_marker_path(host)).content)
    paths: list[str] = []
    for name in HOST_CERT_NAMES:
        cert, key = facts.file(host_cert_path(host, name)), facts.file(host_key_path(host, name))
        chain = read_host_certificates(host, facts, name)
        is_ours = is_issued_by(chain[0], trusted) if chain else (name in marker and not cert.present)
        if is_ours:
            paths += [fact.path for fact in (key, cert) if fact.kind == "file"]
    paths += [
        path for path in (pki_write_marker_path(host), loaded_ca_checksum_path(host)) if facts.file(path).kind == "file"
    ]
    has_key_copy = facts.file(host_key_path(host, "ca")).present
    if has_key_copy and not (cluster.pki.ca_key == "hosts" and _has_local_ca_key(cluster, trusted)):
        return tuple(paths)
    if has_key_copy:
        paths.append(host_key_path(host, "ca"))
    return (*paths, host_cert_path(host, "ca")) if trusted else tuple(paths)


def _has_local_ca_key(cluster: Cluster, trusted: tuple[x509.Certificate, ...]) -> bool:
    try:
        authority = load_ca(cluster.pki, with_key=False)
    except PkiError:
        return False
    return authority is not None and authority.has_key_file and authority.cert in trusted
