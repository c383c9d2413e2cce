"""When certificates expire, and whether those of the members are valid for their hosts."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding, worst_finding_level
from tasks.base.messages import Wording
from tasks.base.output.promises import SURVIVES
from tasks.data.cluster.state import ClusterState
from tasks.data.kubernetes.certificates import KUBELET_CONFIG
from tasks.health.advice.other_tools import describe_certificate_renewal
from tasks.health.advice.renewal import advise_renewal, read_next_rotation_stage
from tasks.health.model import Check, doctor_check
from tasks.health.observe import Observation, everything
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.pki.authority import load_ca
from tasks.machines.pki.client import is_configured_cert_needed, read_client_cert_expiry
from tasks.machines.pki.renewal import host_cert_expiries, missing_sans_by_cert


class ExpiryLimits(NamedTuple):
    """The remaining validity below which checks and alerts report a certificate."""

    warning: timedelta
    error: timedelta

    def judge(self, subject: str, expiry: datetime, remedy: Wording) -> Finding:
        """Say when a certificate expires, with the remedy if that is soon.

        Args:
            subject: The start of the sentence: ``peer.crt``.
        """
        time_left = expiry - datetime.now(UTC)
        text = f"{subject} {'expires' if time_left > timedelta() else 'expired'} on {expiry:%Y-%m-%d}"
        if time_left >= self.warning:
            return Finding.ok(text)
        return Finding.of("error" if time_left < self.error else "warning", text, remedy)


#: Days before a certificate expires at which it is a warning, and an error.
CERTIFICATE_WARNING_DAYS, CERTIFICATE_ERROR_DAYS = 30, 7


def get_expiry_limits(cluster: Cluster, *, is_ca: bool = False) -> ExpiryLimits:
    """Return the limits; shorter if certificates are issued for a short time. A new CA has to reach all clients."""
    pki = cluster.pki
    if is_ca:
        return ExpiryLimits(timedelta(days=min(180, pki.ca_days / 5)), timedelta(days=min(30, pki.ca_days / 20)))
    return ExpiryLimits(
        timedelta(days=min(CERTIFICATE_WARNING_DAYS, pki.leaf_days / 3)),
        timedelta(days=min(CERTIFICATE_ERROR_DAYS, pki.leaf_days / 10)),
    )


def _select_most_urgent(findings: Sequence[Finding]) -> Finding:
    """The first of those with the worst level."""
    return next(finding for finding in findings if finding.level == worst_finding_level(findings))


def certificate_findings(observation: Observation) -> list[Finding]:
    """Check the certificates of this machine and of all members; of another tool's, only when they expire."""
    if observation.advice.diagnosis == "clock-wrong":
        return [Finding.skipped("their dates can't be judged while the clocks disagree")]
    if observation.state is None or observation.cluster.is_externally_managed:
        member_findings = endpoint_expiry_findings(
            observation.cluster, _list_external_expiries(observation), observation.state
        )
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
    limits = ExpiryLimits(timedelta(days=CERTIFICATE_WARNING_DAYS), timedelta(days=CERTIFICATE_ERROR_DAYS))
    finding = limits.judge(subject, expiry, _advise_on_client_certificate(cluster))
    if not is_configured_cert_needed(cluster):
        finding = Finding.ok(finding.text + "; from then on, that of a member is read over SSH")
    yield finding


def _advise_on_client_certificate(cluster: Cluster) -> str:
    if cluster.is_externally_managed:
        remedy = "copy the current one and its key from a member's host; if that expires, too, renew it there first"
    else:
        remedy = "replace it and its key; with the CA's key on this machine, you can remove client_certificate instead"
    # This is not given as a command: only the operator knows the directory and the options of that export.
    if cluster.monitoring and any(member.metrics_scheme == "https" for member in cluster.members):
        remedy += "; if you have exported files for your own Prometheus, they contain a copy: then export them again"
    return remedy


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
    """Report the certificate of a host whose expiry is the most urgent.

    Args:
        expiries: The expiries, by file name without ``.crt``; at least one.
        rotation_stage: The next stage of rotate-ca, for the remedy if the CA expires first.
    """
    # No certificate is valid longer than its CA: if both expire at the same time, report the CA.
    findings = []
    for name in sorted(expiries, key=lambda name: (expiries[name], name != "ca")):
        remedy = advise_renewal(cluster, name, rotation_stage).remedy
        findings.append(get_expiry_limits(cluster, is_ca=name == "ca").judge(f"{name}.crt", expiries[name], remedy))
    finding = replace(_select_most_urgent(findings), host=host_name)
    return finding if finding.is_problem else replace(finding, text="the first to expire: " + finding.text)


def endpoint_expiry_findings(
    cluster: Cluster, expiries: Mapping[str, Mapping[str, datetime]], state: ClusterState | None
) -> Iterator[Finding]:
    """Yield one finding about the certificate whose expiry is the most urgent; none if there are no certificates.

    Args:
        expiries: The expiries from :func:`tasks.machines.etcd.endpoints.read_endpoint_cert_expiries`, by member.
        state: Shows which tool renews them; None without SSH.
    """
    certificates = [(expiry, kind, member) for member, by_kind in expiries.items() for kind, expiry in by_kind.items()]
    findings = list[Finding]()
    for expiry, kind, member in sorted(certificates):
        subject = f"the {kind} certificate" if findings else f"the first to expire on the members: {kind} certificate,"
        remedy = _advise_on_foreign_certificate(None if kind == "ca" else state, member)
        limits = get_expiry_limits(cluster, is_ca=kind == "ca")
        findings.append(replace(limits.judge(subject, expiry, remedy), host=member))
    if findings:
        yield _select_most_urgent(findings)


def _advise_on_foreign_certificate(state: ClusterState | None, member: str) -> str:
    if state is None:
        return "renew it with the tool that manages the cluster (kubeadm: `kubeadm certs renew all`), and check again"
    if state.quorum and member in state.quorum.healthy and len(state.quorum.healthy) < len(state.quorum.voters):
        return "repair the other members first, since a renewal restarts this one; then check again"
    return f"{describe_certificate_renewal(state, state.cluster.host(member))}; then check again"


def _cluster_with_hosts(observation: Observation) -> Iterator[tuple[Cluster]]:
    if observation.cluster.hosts:
        yield (observation.cluster,)


def local_ca_finding(cluster: Cluster) -> Finding:
    """Say whether the CA is on this machine, complete, and valid for long enough.

    Raises:
        PkiError: The state directory can't be used.
    """
    state_dir, authority = cluster.pki.state_dir, load_ca(cluster.pki, with_key=False)
    if authority is None:
        return Finding.ok(
            f"no CA in {state_dir}: bootstrap-cluster creates one; check-cluster shows whether an existing one is safe"
        )
    rotation = advise_renewal(cluster, "ca", read_next_rotation_stage(cluster)).remedy
    limits = get_expiry_limits(cluster, is_ca=True)
    finding = limits.judge(f"the CA in {state_dir}", authority.cert.not_valid_after_utc, rotation)
    if finding.is_problem or authority.can_issue:
        return finding
    remedy = "copy ca.key (0600) here for runs that issue certificates; all others need only ca.crt"
    return Finding.warning(finding.text + "; its key is not here", remedy)


CHECKS = (
    Check("certificates", everything, certificate_findings, error_breaks=(SURVIVES,)),
    doctor_check("state directory", _cluster_with_hosts, local_ca_finding),
)
