"""Which etcdutl writes the files of a restored member, and with which options."""

import socket
from urllib.parse import urlsplit

from tasks.base.config.cluster import Cluster, Host
from tasks.data.snapshots.database import MemberFiles
from tasks.machines.install.download import fetch_worker_tools
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS, parse_version
from tasks.operations.restore.model import Restore
from tasks.operations.restore.raft_index import choose_first_index

_FIRST_VERSION_WITHOUT_LOOKUP = (3, 5, 6)  # source: netutil.urlsEqual


def build_member_files(restore: Restore, host: Host) -> MemberFiles:
    """Let the cluster's version of etcdutl write the files of one member."""
    data, tools, first_index = restore.data, _fetch_etcdutl(restore.cluster, host), choose_first_index(restore)
    return MemberFiles.from_excerpt(
        data.file, restore.excerpt, tools, data.timeline, host, bump=data.revision_bump, first_index=first_index
    )


def _fetch_etcdutl(cluster: Cluster, host: Host) -> LocalEtcdBinaries:
    """The cluster's version, unless that insists on resolving the peer's name, and only the hosts can do that."""
    if parse_version(cluster.release.version) < _FIRST_VERSION_WITHOUT_LOOKUP:
        try:
            socket.getaddrinfo(urlsplit(host.peer_url).hostname, None)
        except OSError:
            cluster = cluster.with_version(NEWEST_ETCD_VERSIONS["3.5"])
    return fetch_worker_tools(cluster)
