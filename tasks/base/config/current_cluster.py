"""The cluster that a flow or a command works on, for code that has none at hand: commands in messages, and retries.

Only :func:`use_cluster` sets it, for one block. Threads see it if they run in the context of their caller, as tasks and
the helpers in :mod:`tasks.machines.parallel` do.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from tasks.base.config.retries import RetrySettings
from tasks.base.messages import name_cluster_in_commands
lazy from tasks.base.config.cluster import Cluster

_cluster: ContextVar[Cluster | None] = ContextVar("cluster", default=None)


@contextmanager
def use_cluster(cluster: Cluster) -> Iterator[Cluster]:
    """Work on this cluster while the block runs; yields the cluster."""
    token = _cluster.set(cluster)
    try:
        with name_cluster_in_commands(cluster):
            yield cluster
    finally:
        _cluster.reset(token)


def get_current_cluster() -> Cluster | None:
    """Return the cluster of the innermost :func:`use_cluster`; None outside of any."""
    return _cluster.get()


def get_retry_settings() -> RetrySettings:
    """Return the current cluster's settings for retries; the defaults if there is no current cluster."""
    cluster = get_current_cluster()
    return cluster.retries if cluster else RetrySettings()
