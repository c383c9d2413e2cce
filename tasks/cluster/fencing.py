"""Whether members of the cluster run at addresses that the cluster file does not have.

A cluster that is created again from its own snapshot keeps its name, its CA and its identity. If its previous members
were still running, clients could not tell the two clusters apart.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

from tasks.config.cluster import Cluster
from tasks.errors import Refused
from tasks.snapshots.format.manifest import ManifestMember

_PATIENCE = 3.0  # seconds for a member to respond


def members_outside_cluster_file(cluster: Cluster, members: Iterable[ManifestMember]) -> tuple[ManifestMember, ...]:
    """The members that are not on any host of the cluster file. Pure."""
    here = {urlsplit(url).hostname for host in cluster.hosts for url in (host.peer_url, host.client_url)}
    here |= {host.ssh.address for host in cluster.hosts}
    urls = {one: {urlsplit(url).hostname for url in (*one.peer_urls, *one.client_urls)} for one in members}
    return tuple(one for one, machines in urls.items() if here.isdisjoint(machines))


def find_responding_urls(urls: Collection[str], ca: Path) -> tuple[str, ...]:
    """The client URLs at which something responds with a certificate of the cluster's CA.

    Args:
        ca: File with the cluster's CA; it need not exist.
    """
    with ThreadPoolExecutor(max(1, len(urls)), thread_name_prefix="elsewhere") as pool:
        answers = pool.map(lambda url: _is_ours(url, ca), urls)
        return tuple(url for url, ours in zip(urls, answers, strict=True) if ours)


def _is_ours(url: str, ca: Path) -> bool:
    parts = urlsplit(url)
    with contextlib.suppress(OSError, ValueError):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False  # only the CA matters: the certificate may not contain this address
        context.load_verify_locations(ca)
        with (
            socket.create_connection((parts.hostname or "", parts.port or 2379), timeout=_PATIENCE) as connection,
            context.wrap_socket(connection),
        ):
            return True
    return False


def check_old_members_fenced(cluster: Cluster, members: Iterable[ManifestMember], ca: Path, *, fenced: bool) -> None:
    """Refuse to create or restore a cluster while its members run elsewhere, or could run there again.

    Args:
        members: As the newest backup lists them.
        fenced: Whether members that do not respond can't return with their data.

    Raises:
        Refused: One responds, or may return.
    """
    others = members_outside_cluster_file(cluster, members)
    if found := find_responding_urls([url for one in others for url in one.client_urls], ca):
        raise Refused(
            f"members of this cluster are running elsewhere ({', '.join(found)}): there would be two clusters with the "
            "same identity",
            remedy="switch them off permanently; to create a separate copy: "
            f"{cluster.command('bootstrap-cluster', '--from-snapshot', 'latest', '--clone', '--plan')}",
        )
    if others and not fenced:
        raise unfenced_members_error(", ".join(one.name for one in others))


def unfenced_members_error(others: str) -> Refused:
    """The question about lost machines."""
    return Refused(
        f"{others} may still have newer data, and could serve clients with it",
        remedy="make sure that these machines are wiped or fenced (switched off is not enough: they would return "
        "with their disks), then confirm it: --accept old-members-off",
    )
