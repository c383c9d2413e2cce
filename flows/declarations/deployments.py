"""The names of deployments in Prefect. Every name that is registered, looked up or printed comes from here."""

#: The work pool, unless ``deploy`` or ``serve`` is given another one.
DEFAULT_WORK_POOL = "etcd-flows"


def deployment_name(flow: str, cluster: str, pool: str = DEFAULT_WORK_POOL) -> str:
    """Return the deployment that runs a flow for a cluster on demand, as ``FLOW/DEPLOYMENT``.

    Args:
        flow: Name of the flow, such as ``disaster-restore``.
        cluster: Name of the cluster file without its suffix; runs need it as their parameter ``cluster``.
        pool: The cluster's work pool.
    """
    return f"{flow}/{cluster}-{flow}"
