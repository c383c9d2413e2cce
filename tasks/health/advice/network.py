"""The advice for members that can't talk to each other. Pure; :mod:`.diagnoses` has the conditions."""

from collections.abc import Sequence
from datetime import UTC, datetime
from statistics import mode

from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.base.next_steps import NextStep, run_step
from tasks.data.cluster.member_probe import describe_refused_handshakes
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.kubeadm import list_renewal_steps
from tasks.health.advice.model import Advice
from tasks.health.advice.other_tools import describe_certificate_renewal
from tasks.health.advice.renewal import advise_renewal
from tasks.health.advice.steps import describe_reasons, join_names, start_steps
from tasks.machines.pki.renewal import host_cert_expiries, missing_sans_by_cert


def advise_on_invalid_certificates(evidence: Evidence) -> Advice | None:
    """Advise on members that run without a quorum because their certificates have expired, or are of other hosts."""
    cluster, now = evidence.cluster, datetime.now(UTC)
    if evidence.state.quorum or not evidence.has_hosts:
        return None
    reasons = dict[str, str]()
    is_ca_expired = False
    running = {name: facts for name, facts in evidence.state.facts.items() if facts.service.running}
    for name, facts in running.items():
        expiries = host_cert_expiries(cluster.host(name), facts)
        expired_certs = [cert for cert in ("ca", "server", "peer") if (expiry := expiries.get(cert)) and expiry <= now]
        if expired_certs:
            is_ca_expired |= "ca" in expired_certs
            reasons[name] = "have expired"
        elif missing_sans_by_cert(cluster.host(name), facts):
            reasons[name] = "are for other hosts"
    # If those that run would be a quorum, they need no other member for it, which may be permanently lost.
    candidate_count = len(running) if len(running) >= cluster.quorum else len(cluster.hosts)
    if candidate_count - len(reasons) >= cluster.quorum:
        return None
    why = " or ".join(dict.fromkeys(reasons.values()))
    headline = f"The certificates on {join_names(reasons)} {why}, so the members refuse each other."
    if cluster.hosts[0].is_kubeadm_node and not is_ca_expired:  # kubeadm renews no CA
        return Advice(headline, list_renewal_steps(evidence, reasons), tuple(reasons))
    if cluster.is_externally_managed and not is_ca_expired:
        texts = (describe_certificate_renewal(evidence.state, cluster.host(name)) for name in reasons)
        steps = tuple(NextStep("fix", text) for text in dict.fromkeys(texts))
        return Advice(headline, steps, tuple(reasons), details=("the data needs no restore",))
    if cluster.is_externally_managed:
        text = "Create a new CA, issue the certificates of all members and clients with it, and restart etcd"
        step = NextStep("fix", f"{text}. The data needs no restore", members=tuple(reasons))
    else:
        renewal = advise_renewal(cluster, "ca" if is_ca_expired else "peer", evidence.rotation_stage)
        step = run_step("Replace the CA" if is_ca_expired else "Renew them", renewal.command)
    return Advice(headline, (step,), tuple(reasons))


def advise_on_blocked_connections(evidence: Evidence) -> Advice | None:
    """Advise to restore the connections between members, without which no command can succeed."""
    if not evidence.blocked_connections:
        return None
    step, details = describe_blocked_connections(evidence.blocked_connections)
    return Advice("Members are cut off from each other.", (step, *start_steps(evidence)), step.members, details=details)


def describe_blocked_connections(findings: Sequence[Finding]) -> tuple[NextStep, tuple[Message, ...]]:
    """Return the step that restores these connections, and one line for each one of the most isolated host."""
    names = tuple(dict.fromkeys(finding.host for finding in findings if finding.host))
    most_isolated = mode(finding.host for finding in findings if finding.host)
    own_findings = [finding for finding in findings if finding.host == most_isolated]
    text = Message(f"Repair the connections from {join_names(names)}; to begin with, ", own_findings[0].remedy)
    details = tuple(Message(f"{most_isolated} ", finding.text) for finding in own_findings)
    return NextStep("connect", text, members=names), details


def advise_on_refused_handshakes(evidence: Evidence) -> Advice | None:
    """Advise on members that reach each other, but do not accept each other's certificates."""
    refusals = describe_refused_handshakes(evidence.handshakes)
    if not refusals:
        return None
    names = evidence.silent_members
    text = (
        "Correct what the errors name: the clocks of the hosts, the peer certificates and their CA, or the address "
        "from which a host connects, which has to be in its certificate"
    )
    headline = f"The members reach each other, but the TLS handshakes of {join_names(names)} are refused."
    details = (*refusals, *describe_reasons(evidence.last_errors))
    return Advice(headline, (NextStep("fix", text, members=names),), names, details=details)
