"""When certificates expire, and whether those of the members are valid for their hosts."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta

from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import CERTIFICATE_ERROR_DAYS, CERTIFICATE_WARNING_DAYS
from tasks.base.findings import Finding, FindingLevel
from tasks.base.output.promises import SURVIVES
from tasks.data.cluster.state import ClusterState
from tasks.data.kubernetes.certificates import KUBELET_CONFIG
from tasks.health.advice.other_tools import describe_certificate_renewal
from tasks.health.advice.renewal import advise_renewal, read_next_rotation_stage
from tasks.health.model import Check
from tasks.health.observe import Observation, everything
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.pki.client import is_configured_cert_needed, read_client_cert_expiry
from tasks.machines.pki.renewal import host_cert_expiries, missing_sans_by_cert


def certificate_findings(observation: Observation) -> list[Finding]:
    """Check the certificates of this machine and of all members; of another tool's, only when they expire."""
    if observation.advice.diagnosis == "clock-wrong":
        return [Finding.skipped("their dates can't be judged while the clocks disagree")]
    if observation.state is None or observation.cluster.is_externally_managed:
        member_findings = endpoint_expiry_findings(_list_external_expiries(observation), observation.state)
    else:
        member_findings = host_certificate_findings(observation.cluster, observation.facts)
    return [*member_findings, *client_certificate_findings(observation.cluster)]


def client_certificate_findings(cluster: Cluster) -> Iterator[Finding]:
    """Yield when the cluster file's ``client_certificate`` expires, if it has one; no flow renews it."""
    if cluster.client_certificate is None or cluster.client_certificate.cert is None:
        return
    subject = f"the client certificate {cluster.client_certificate.cert}"
    expiry = read_client_cert_expiry(cluster.client_certificate)
    if expiry is None:
        remedy = "check that file and its permissions, or correct client_certificate in the cluster file"
        yield Finding.warning(f"{subject} can't be read", remedy)
        return
    if not is_configured_cert_needed(cluster):
        text = f"{subject} {_describe_expiry(expiry)}; from then on, that of a member is read over SSH"
        yield Finding.ok(text)
        return
    level = _rate_expiry(expiry)
    remedy = "" if level == "ok" else _advise_on_client_certificate(cluster)
    yield Finding.of(level, f"{subject} {_describe_expiry(expiry)}", remedy)


def _advise_on_client_certificate(cluster: Cluster) -> str:
    if cluster.is_externally_managed:
        remedy = "copy the current one and its key from a member's host; if that expires, too, renew it there first"
    else:
        remedy = "replace it and its key; with the CA's key on this machine, you can remove client_certificate instead"
    # This is not given as a command: only the operator knows the directory and the options of that export.
    if cluster.monitoring and any(member.metrics_scheme == "https" for member in cluster.members):
        remedy += "; if you have exported files for your own Prometheus, they contain a copy: then export them again"
    return remedy


def _rate_expiry(expiry: datetime) -> FindingLevel:
    days_left = (expiry - datetime.now(UTC)) / timedelta(days=1)
    if days_left >= CERTIFICATE_WARNING_DAYS:
        return "ok"
    return "error" if days_left < CERTIFICATE_ERROR_DAYS else "warning"


def _describe_expiry(expiry: datetime) -> str:
    verb = "expires" if expiry > datetime.now(UTC) else "expired"
    return f"{verb} on {expiry:%Y-%m-%d}"


def _list_external_expiries(observation: Observation) -> dict[str, dict[str, datetime]]:
    """With kubeadm, also those of Kubernetes, except that of the kubelet, which renews it."""
    expiries = observation.readable_cert_expiries
    for member_expiries in expiries.values():
        member_expiries.pop("client", None)  # it is on this machine, and has a finding of its own
    for name, node in observation.evidence.kubernetes_certificates.items():
        expiries[name] |= {file: expiry for file, expiry in node.expiries.items() if file != KUBELET_CONFIG}
    return expiries


def host_certificate_findings(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Iterator[Finding]:
    """Yield, for each host, its certificates that are for other hosts, and the certificate that expires first."""
    rotation_stage = read_next_rotation_stage(cluster)
    for host in cluster.with_only_hosts(facts).hosts:
        expiries = {name: expiry for name, expiry in host_cert_expiries(host, facts[host.name]).items() if expiry}
        if not expiries:
            yield Finding.warning("no certificate could be read", host=host.name)
            continue
        missing_addresses = missing_sans_by_cert(host, facts[host.name])
        for cert_name, addresses in missing_addresses.items():
            text = f"{cert_name}.crt is not valid for {', '.join(addresses)}: it may have been copied from another host"
            remedy = advise_renewal(cluster, cert_name, rotation_stage).remedy
            yield Finding.error(text, remedy, host=host.name)
        expiry_finding = first_expiry_finding(cluster, host.name, expiries, rotation_stage)
        if expiry_finding.level != "ok" or not missing_addresses:
            yield expiry_finding


def first_expiry_finding(
    cluster: Cluster, host_name: str, expiries: Mapping[str, datetime], rotation_stage: str
) -> Finding:
    """Report the certificate of a host that expires first.

    Args:
        expiries: The expiries, by file name without ``.crt``; at least one.
        rotation_stage: The next stage of rotate-ca, for the remedy if the CA expires first.
    """
    # No certificate is valid longer than its CA: if both expire at the same time, report the CA.
    cert_name = min(expiries, key=lambda name: (expiries[name], name != "ca"))
    text = f"{cert_name}.crt {_describe_expiry(expiries[cert_name])}"
    level = _rate_expiry(expiries[cert_name])
    if level == "ok":
        return Finding.ok(f"the first to expire: {text}", host=host_name)
    return Finding.of(level, text, advise_renewal(cluster, cert_name, rotation_stage).remedy, host=host_name)


def endpoint_expiry_findings(
    expiries: Mapping[str, Mapping[str, datetime]], state: ClusterState | None = None
) -> Iterator[Finding]:
    """Yield one finding about the certificate that expires first; none if there are no certificates.

    Args:
        expiries: The expiries from :func:`tasks.machines.etcd.endpoints.read_endpoint_cert_expiries`, by member.
        state: Shows which tool renews them; None without SSH.
    """
    certificates = [(expiry, kind, member) for member, by_kind in expiries.items() for kind, expiry in by_kind.items()]
    if not certificates:
        return
    expiry, kind, member = min(certificates)
    text = f"the first to expire on the members: {kind} certificate, {_describe_expiry(expiry)}"
    level = _rate_expiry(expiry)
    if level == "ok":
        yield Finding.ok(text, host=member)
        return
    remedy = "renew it with the tool that manages the cluster (kubeadm: `kubeadm certs renew all`), and check again"
    if state and kind != "ca":
        remedy = f"{describe_certificate_renewal(state, state.cluster.host(member))}; then check again"
        if state.quorum and member in state.quorum.healthy and len(state.quorum.healthy) < len(state.quorum.voters):
            remedy = "repair the other members first, since a renewal restarts this one; then check again"
    yield Finding.of(level, text, remedy, host=member)


CHECKS = (Check("certificates", everything, certificate_findings, error_breaks=(SURVIVES,)),)
