"""What renew-certificates needs to know about the members' certificates, and their metrics after a change."""

from collections.abc import Collection, Iterable
from datetime import datetime

from tasks.base.config.cluster import Cluster
from tasks.base.run import task
from tasks.data.cluster.state import ClusterState
from tasks.machines.pki.certificates import EXTERNAL_CLIENT_CERT_NAMES, format_utc_minute
from tasks.machines.pki.renewal import host_cert_expiries
from tasks.machines.pki.writing import WriteCertificates
from tasks.machines.plans.model import Step
from tasks.operations.monitoring.publishing import publish_host_metrics
from tasks.operations.shared_steps.rolling import select_hosts_with_certificates


def has_expired_certificates(state: ClusterState, now: datetime) -> bool:
    """Whether a certificate on one of the hosts that :func:`select_hosts_with_certificates` selects has expired."""
    for host in select_hosts_with_certificates(state).hosts:
        if any(expiry and expiry <= now for expiry in host_cert_expiries(host, state.facts[host.name]).values()):
            return True
    return False


def external_copy_notes(state: ClusterState, steps: Iterable[Step]) -> list[str]:
    """Notes on when copies of the client certificates that these steps renew expire: this run can't reach them."""
    first_expiries = dict[str, datetime]()
    for step in steps:
        if not isinstance(step.action, WriteCertificates):
            continue
        copied_names = {leaf.name for leaf in step.action.leaves} & EXTERNAL_CLIENT_CERT_NAMES
        for name, expiry in host_cert_expiries(state.cluster.host(step.host), state.facts[step.host]).items():
            if name in copied_names and expiry:
                first_expiries[name] = min(expiry, first_expiries.get(name, expiry))
    return [
        f"copies of {name}.crt on other machines expire from {format_utc_minute(expiry)} on; replace them before then"
        for name, expiry in first_expiries.items()
    ]


@task("publish-metrics")
def publish_certificate_metrics(cluster: Cluster, host_names: Collection[str]) -> None:
    """Publish when the certificates of these hosts expire, so that alerts about the old ones end immediately."""
    publish_host_metrics(cluster, host_names)
