"""A member's own certificate, with which this machine logs in once its copy of a client certificate has expired.

It is the one that etcdctl uses on the hosts. Its key stays in the memory of this process.
"""

import os
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.hosts import ClientCertificate
from tasks.base.local.memory_file import create_memory_file
from tasks.base.output.progress import emit
from tasks.errors import EtcdFlowsError
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.pki.certificates import certificate_to_pem, is_issued_by, parse_pem_certificates
from tasks.machines.ssh.shell import Shell


class _KeyPair(NamedTuple):
    cert: Path
    key: Path
    expiry: datetime


#: The members' key pairs, by the path of the expired copy.
_key_pairs: dict[Path | None, _KeyPair] = {}


def replace_with_member_key_pair(cluster: Cluster, copy: ClientCertificate) -> ClientCertificate:
    """Return ``copy`` with certificate and key of the first host that has valid ones; unchanged if none has."""
    pair = _key_pairs.get(copy.cert)
    if pair is None or pair.expiry <= datetime.now(UTC):
        pair = next(filter(None, (_fetch_key_pair(host, copy.ca) for host in cluster.hosts)), None)
    if pair is None:
        return copy
    _key_pairs[copy.cert] = pair
    return copy.model_copy(update={"cert": pair.cert, "key": pair.key})


def _fetch_key_pair(host: Host, ca: Path) -> _KeyPair | None:
    """Fetch a member's key pair.

    It is None if the host or its member is down, or if the other members would refuse its certificate.
    """
    script = get_host_kind(host).read_key_pair_script("client")
    with suppress(EtcdFlowsError, OSError, ValueError, TypeError, UnsupportedAlgorithm):
        pem = Shell(host).run(script, what="reading the member's certificate").stdout
        chain, key = parse_pem_certificates(pem), load_pem_private_key(pem, None)
        authorities = parse_pem_certificates(ca.read_bytes())
        expiry = min(certificate.not_valid_after_utc for certificate in chain)
        is_trusted = any(is_issued_by(certificate, authorities) for certificate in chain)
        if is_trusted and expiry > datetime.now(UTC) and key.public_key() == chain[0].public_key():
            emit("detail", "its certificate is used instead of the expired client_certificate", host=host.name)
            cert_file = _create_file_in_memory(b"".join(map(certificate_to_pem, chain)))
            key_file = _create_file_in_memory(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
            return _KeyPair(cert_file, key_file, expiry)
    return None


def _create_file_in_memory(content: bytes) -> Path:
    """It stays open, also for etcdctl when that replaces this process; ``subprocess`` closes it for other programs."""
    descriptor = create_memory_file(content)
    os.set_inheritable(descriptor, True)
    return Path(f"/proc/self/fd/{descriptor}")
