"""When this machine has last replaced each member. Prefect does not know all runs of the command line."""

from contextlib import suppress
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.local.state_dir import cluster_state_dir, write_file_atomically
from tasks.errors import EtcdFlowsError
from tasks.health.repair import PastReplacement

#: Start of the name of a record: an empty file, whose time counts.
_PREFIX = "replaced-member-"


def record_replacement(cluster: Cluster, member: str) -> None:
    """Record that a member has just been replaced, if the state directory can be written."""
    with suppress(OSError, EtcdFlowsError):
        write_file_atomically(cluster_state_dir(cluster) / f"{_PREFIX}{member}", b"", 0o600)


def read_replacements(cluster: Cluster) -> list[PastReplacement]:
    """Return the last replacement of each member."""
    with suppress(OSError, EtcdFlowsError):  # a check also works without a state directory
        return [
            PastReplacement(path.name.removeprefix(_PREFIX), datetime.fromtimestamp(path.stat().st_mtime, UTC), True)
            for path in cluster_state_dir(cluster).glob(f"{_PREFIX}*")
        ]
    return []
