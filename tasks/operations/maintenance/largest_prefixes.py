"""Which prefixes fill a cluster's database."""

from collections import Counter

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message
from tasks.base.output.keys import format_key
from tasks.base.output.progress import emit, report_phase
from tasks.base.output.report import NamedKeys, ReportPart
from tasks.base.run import task
from tasks.data.cluster.keyspace import current_keyspace, iter_key_prefixes, prefix_key_range
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.connect import connect_to_members

#: How many prefixes are listed for their size, and how many for their writes.
PREFIXES_PER_RANKING = 5
#: Number of parts of a prefix: /registry/events/ has two.
PREFIX_DEPTH = 2


class PrefixUsage(ReportPart):
    """The keys below a prefix."""

    prefix: str
    key_count: NamedKeys[int]
    bytes: int
    """The size of the keys and their current values."""
    writes: int
    """How often the keys were written since they were created."""


@task("find-largest-prefixes")
@report_phase("read all keys")
def find_largest_prefixes(cluster: Cluster) -> list[PrefixUsage]:
    """The prefixes with the most data and those with the most writes, the largest first. It reads all keys.

    Raises:
        EtcdFlowsError: No member's client port can be reached.
    """
    keys, sizes, writes = Counter[bytes](), Counter[bytes](), Counter[bytes]()
    with connect_to_members(cluster) as members:
        for item in current_keyspace(members).items([prefix_key_range(b"")]):
            *_, prefix = (item.key, *iter_key_prefixes(item.key, b"", PREFIX_DEPTH))
            keys[prefix] += 1
            sizes[prefix] += len(item.key) + len(item.value)
            writes[prefix] += item.version
    listed_prefixes = dict(sizes.most_common(PREFIXES_PER_RANKING) + writes.most_common(PREFIXES_PER_RANKING))
    return [
        PrefixUsage(prefix=format_key(prefix), key_count=keys[prefix], bytes=size, writes=writes[prefix])
        for prefix, size in sizes.most_common()
        if prefix in listed_prefixes
    ]


def find_largest_prefixes_or_warn(cluster: Cluster) -> list[PrefixUsage]:
    """The largest prefixes after a maintenance; empty if they can't be read.

    Only this needs the client ports, so its failure must not hide that the maintenance has succeeded.
    """
    try:
        return find_largest_prefixes(cluster)
    except EtcdFlowsError as error:
        emit("warning", Message("the maintenance is done, but the largest prefixes are unknown: ", error.message))
        return []
