"""The names of deployments in Prefect. Every name that is registered, looked up or printed comes from here.

Prefect's UI lists deployments by name, ten on a page, and shows their flows in small letters only. So each name
contains that of its flow, and those of rarely used flows come last.
"""

from flows.declarations import FLOWS_BY_NAME

#: The work pool, unless ``deploy`` or ``serve`` is given another one.
DEFAULT_WORK_POOL = "etcd-flows"
#: Sorts after the names of clusters. Punctuation would not: most collations of PostgreSQL put it first, or ignore it.
RARE_FLOW_PREFIX = "zz."
#: Key in a deployment's schema with the schedules as the cluster files had them, by slug. A schedule that differs
#: from this was edited in the UI.
FILE_SCHEDULES_KEY = "x-file-schedules"
#: Start of a run's name from the time that it waits for approval until it runs again, when Prefect names it anew. If it
#: is cancelled with such a name, it was rejected. A tag would not do: events have tags that were cached for minutes.
NOT_APPROVED_PREFIX = "not approved: "


def deployment_name(flow: str, cluster_name: str, pool: str = DEFAULT_WORK_POOL) -> str:
    """Return the deployment that runs a flow for a cluster, as ``FLOW/DEPLOYMENT``.

    Args:
        flow: Name of the flow, such as ``disaster-restore``.
        cluster_name: Name of the cluster file without its suffix; runs need it as their parameter ``cluster``.
        pool: The cluster's work pool; a deployment is shared only by the clusters of one pool.
    """
    kind = FLOWS_BY_NAME[flow].deployment
    if kind == "per cluster":
        return f"{flow}/{cluster_name}-{flow}"
    prefix = RARE_FLOW_PREFIX if kind == "rare" else ""
    suffix = "" if pool == DEFAULT_WORK_POOL else f"@{pool}"
    return f"{flow}/{prefix}{flow}{suffix}"
