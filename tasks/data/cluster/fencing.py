"""Whether members of the cluster run at addresses that the cluster file does not have.

A cluster that is created again from its own snapshot keeps its name, its CA and its identity. If its previous members
were still running, clients could not tell the two clusters apart.
"""

import contextlib
import socket
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

from tasks.base.config.cluster import Cluster, is_loopback_address
from tasks.base.messages import Message, Options
from tasks.base.overrides import Override
from tasks.errors import Refused
from tasks.machines.etcd.members import ManifestMember
from tasks.machines.pki.client import create_tls_context

_CONNECT_TIMEOUT_SECONDS = 3.0


def members_outside_cluster_file(cluster: Cluster, members: Iterable[ManifestMember]) -> tuple[ManifestMember, ...]:
    """The members that are not on any host of the cluster file. Pure."""
    known_addresses = {urlsplit(url).hostname for host in cluster.hosts for url in (host.peer_url, host.client_url)}
    known_addresses |= {host.ssh.address for host in cluster.hosts}
    addresses_by_member = {
        member: {urlsplit(url).hostname for url in (*member.peer_urls, *member.client_urls)} for member in members
    }
    return tuple(member for member, addresses in addresses_by_member.items() if known_addresses.isdisjoint(addresses))


def list_addresses(members: Iterable[ManifestMember]) -> list[str]:
    """The addresses by which an operator can find the members' machines, since new hosts may have the same names.

    A single member often has etcd's default peer URL, on localhost, which names no machine. Pure.
    """
    addresses = (urlsplit(url).hostname or url for member in members for url in member.peer_urls)
    return [address for address in dict.fromkeys(addresses) if not is_loopback_address(address)]


def find_responding_urls(urls: Collection[str], ca: Path) -> tuple[str, ...]:
    """The client URLs at which something responds with a certificate of the cluster's CA.

    Args:
        ca: File with the cluster's CA; it need not exist.
    """
    with ThreadPoolExecutor(max(1, len(urls)), thread_name_prefix="fencing") as pool:
        answers = pool.map(lambda url: _has_cluster_certificate(url, ca), urls)
        return tuple(url for url, is_ours in zip(urls, answers, strict=True) if is_ours)


def _has_cluster_certificate(url: str, ca: Path) -> bool:
    parts = urlsplit(url)
    with contextlib.suppress(OSError, ValueError):
        context = create_tls_context(ca)
        context.check_hostname = False  # only the CA matters: the certificate may not contain this address
        with (
            socket.create_connection(
                (parts.hostname or "", parts.port or 2379), timeout=_CONNECT_TIMEOUT_SECONDS
            ) as connection,
            context.wrap_socket(connection),
        ):
            return True
    return False


def describe_fencing(machines: str) -> str:
    """Say what makes ``--accept old-members-off`` true. It spares the disks, since the backup may turn out damaged."""
    return (
        f"remove {machines} from the network for good, since switching off is not enough, and keep the disks until "
        "the restore has succeeded"
    )


def check_old_members_fenced(
    cluster: Cluster, members: Iterable[ManifestMember], ca: Path, *, fenced: bool, can_clone: bool
) -> None:
    """Refuse to create or restore a cluster while its members run elsewhere, or could run there again.

    Args:
        members: The members as the newest backup lists them.
        fenced: Whether members that do not respond can't return with their data.
        can_clone: Whether ``--clone`` would create a separate cluster, which may run next to them.

    Raises:
        Refused: One responds, or may return.
    """
    others = members_outside_cluster_file(cluster, members)
    if responding_urls := find_responding_urls([url for member in others for url in member.client_urls], ca):
        raise Refused(
            f"members of this cluster are running elsewhere ({', '.join(responding_urls)}): there would be "
            "two clusters with the same identity",
            remedy=describe_fencing("these machines"),
        )
    if others and not fenced:
        error = unfenced_members_error(", ".join(member.name for member in others), ", ".join(list_addresses(others)))
        if can_clone:
            error.remedy = Message(
                error.remedy or "", "; or leave them running, and create a separate copy: ", Options("--clone")
            )
        raise error


def unfenced_members_error(others: str, addresses: str = "") -> Refused:
    """Return the refusal that asks the operator to confirm that these members (comma-separated) are fenced.

    Args:
        addresses: Their addresses (comma-separated), if the cluster file does not have them.
    """
    return Refused(
        f"{others} may still have newer data, and could serve clients with it",
        remedy=Message(
            describe_fencing(addresses or "these machines"),
            "; then confirm that: ",
            Options("--accept", Override.OLD_MEMBERS_OFF),
        ),
    )
