"""Keeps Prometheus from getting a certificate that can use the keys.

etcd has one TLS configuration for its client port and its metrics port (embed/etcd.go, ``createMetricsListener``). So
only its authentication can refuse a certificate on the first that it accepts on the second.
"""

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message
from tasks.errors import Refused
from tasks.machines.etcd.connect import connect_member, find_reachable_members


def needs_auth_for_metrics(cluster: Cluster) -> bool:
    """Whether members that etcd-flows has set up serve metrics only to certificates of their CA."""
    return not cluster.is_externally_managed and any(host.metrics_scheme == "https" for host in cluster.hosts)


def check_certificate_can_be_exported(cluster: Cluster) -> None:
    """As :func:`check_prometheus_cannot_write`. Without ``clients``, a member says if authentication is enabled."""
    if needs_auth_for_metrics(cluster) and cluster.clients is None:
        with connect_member(find_reachable_members(cluster).best_address) as connection:
            check_prometheus_cannot_write(cluster, is_auth_enabled=connection.view().auth_enabled)


def check_prometheus_cannot_write(cluster: Cluster, *, is_auth_enabled: bool) -> None:
    """Refuse metrics over TLS in a cluster without authentication."""
    if is_auth_enabled or not needs_auth_for_metrics(cluster):
        return
    enable = Command("bootstrap-cluster", "--confirm", cluster.name, cluster=cluster)
    declare = "set monitoring.metrics.scheme: http; or list your applications under `clients`, and "
    raise Refused(
        "with metrics over https, Prometheus's certificate can read and write all keys, since etcd's authentication "
        "is not enabled",
        remedy=Message(declare if cluster.clients is None else "", "enable it: ", enable),
    )
