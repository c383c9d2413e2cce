"""What check-cluster reads from hosts and members, once for all checks, and the advice that follows from it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from tasks.advice.live import advise_from_live_state
from tasks.advice.model import Advice
from tasks.advice.next_step import advise_from_endpoints
from tasks.advice.prerequisites import with_last_failure
from tasks.checks.hooks import restart_hook_findings
from tasks.checks.renewal import advise_renewal, describe_external_renewal, read_next_rotation_stage
from tasks.cluster.facts import gather_facts
from tasks.cluster.failed_runs import forget_failed_runs, note_advised_flow
from tasks.cluster.inspect import inspect_members
from tasks.cluster.member_status import get_member_reports
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.control_plane.record import advise_on_unfinished_nodes
from tasks.errors import EtcdFlowsError
from tasks.etcd.connect import list_member_endpoints
from tasks.etcd.errors import LoginFailed, LoginTimedOut, is_auth_error
from tasks.etcd.members import ClusterView
from tasks.etcd.tasks import get_cluster_view, get_endpoint_cert_expiries
from tasks.findings import Finding
from tasks.hosts.facts import HostFacts
from tasks.messages import Command, Message
from tasks.next_steps import NextStep, run_step
from tasks.output.progress import emit
from tasks.parallel import run_on_hosts
from tasks.pki.renewal import host_cert_expiries, missing_sans_by_cert
from tasks.restore.hooks import advise_on_pending_hooks
from tasks.restore.previous_data import advise_on_unstored_data
from tasks.run import task


@dataclass(frozen=True)
class HealthInspection:
    """What hosts and members have reported. All mappings are by the member's name.

    Args:
        cluster: With its version of etcd determined.
        state: None if the cluster file has only endpoints, and no hosts.
        views: Of the members that have responded.
        member_errors: Of the running members that have not.
        cert_expiries: When each certificate expires, by its file name without ``.crt``; None if it can't be read.
        advice: What to do next.
        restart_hook_findings: Read together with the facts, since a run that is restarting members may end soon.
    """

    cluster: Cluster
    state: ClusterState | None
    views: Mapping[str, ClusterView]
    member_errors: Mapping[str, EtcdFlowsError]
    cert_expiries: Mapping[str, Mapping[str, datetime | None]]
    advice: Advice
    restart_hook_findings: tuple[Finding, ...] = ()

    @property
    def facts(self) -> Mapping[str, HostFacts]:
        """Facts of the hosts that have responded."""
        return self.state.facts if self.state else {}

    @property
    def readable_cert_expiries(self) -> dict[str, dict[str, datetime]]:
        """Like ``cert_expiries``, without the certificates that can't be read."""
        return {
            member_name: {cert_name: expiry for cert_name, expiry in expiries.items() if expiry}
            for member_name, expiries in self.cert_expiries.items()
        }


@task("inspect-cluster")
def inspect_health(cluster: Cluster) -> HealthInspection:
    """Read the state of hosts and members. Those that do not respond are part of the result.

    Raises:
        InputError: ``etcd.extra`` is invalid for the etcd version of the cluster.
        Refused: Two hosts are the same machine.
    """
    return _inspect_hosts(cluster) if cluster.hosts else _inspect_endpoints(cluster)


def note_final_advice(inspection: HealthInspection) -> None:
    """Note the advised flow, so that its refusal is remembered; forget failed repairs once nothing is advised.

    For the advice after all checks: healthy members may still have different data, or lack that of a backup.
    """
    if not inspection.cluster.hosts:  # no flow repairs a cluster with `endpoints`
        return
    if inspection.advice.action == "none":
        forget_failed_runs(inspection.cluster)
    note_advised_flow(inspection.cluster, inspection.advice.flow)


def _inspect_endpoints(cluster: Cluster) -> HealthInspection:
    """Query members that another tool manages, through their client ports."""
    emit("phase", "check the members")
    endpoints = list_member_endpoints(cluster)
    views, errors = run_on_hosts(endpoints, get_cluster_view.submit)
    tls_endpoints = [member for member in endpoints if member.certificate]
    expiries, _ = run_on_hosts(tls_endpoints, get_endpoint_cert_expiries.submit)
    login_advice = None if views else _advise_on_failed_login(errors)
    advice = login_advice or advise_from_endpoints(cluster, views, errors)
    return HealthInspection(cluster, None, views, errors, expiries, advice)


def _inspect_hosts(cluster: Cluster) -> HealthInspection:
    emit("phase", "check the hosts")
    cluster, facts, host_errors = gather_facts(cluster)
    hook_findings = tuple(restart_hook_findings(cluster, facts))
    emit("phase", "check the members")
    reports = get_member_reports(cluster, facts)
    views, member_errors = reports
    state = inspect_members(cluster, facts, host_errors, reports)
    expiries = {name: host_cert_expiries(cluster.host(name), host_facts) for name, host_facts in facts.items()}
    advice = _advise(state, views, member_errors)
    return HealthInspection(cluster, state, views, member_errors, expiries, advice, hook_findings)


def _advise(
    state: ClusterState, views: Mapping[str, ClusterView], member_errors: Mapping[str, EtcdFlowsError]
) -> Advice:
    cluster = state.cluster
    if not views and (
        advice := _advise_on_failed_login(member_errors) or advise_on_refused_status(cluster, member_errors)
    ):
        return advice
    if state.quorum is None and (advice := _advise_on_invalid_certificates(cluster, state.facts)):
        return with_last_failure(state, advice)
    advice = advise_from_live_state(state)
    is_explained_by_restore = advice.action == "none" or (advice.action == "restore" and not state.has_used_data)
    if is_explained_by_restore and (unfinished := advise_on_unfinished_nodes(state)):
        return with_last_failure(state, unfinished)
    if advice.action == "none":
        return advise_on_pending_hooks(state) or advise_on_unstored_data(state) or advice
    return advice


def _advise_on_failed_login(member_errors: Mapping[str, EtcdFlowsError]) -> Advice | None:
    """Advice if members respond, but report nothing without a login, which has failed."""
    for error in member_errors.values():
        if isinstance(error, LoginFailed):
            headline: str | Message = Message("The state of the cluster is unknown, since ", error.message, ".")
            return Advice("fix", headline, members=tuple(member_errors)).with_remedy(error.remedy)
    running = tuple(name for name, error in member_errors.items() if isinstance(error, LoginTimedOut))
    if not running:
        return None
    others = tuple(name for name in member_errors if name not in running)
    headline = f"QUORUM LOST, most likely: the login on {', '.join(running)} times out, as it does without a quorum."
    step = NextStep("bring-back", "Start the other members, and check the network between all of them", members=others)
    return Advice("respond", headline, (step,), others)


def advise_on_refused_status(cluster: Cluster, member_errors: Mapping[str, EtcdFlowsError]) -> Advice | None:
    """Advice if etcd's authentication refuses even the status, as in etcd 3.5.28 to 3.5.31 and 3.6.9 to 3.6.11."""
    names = tuple(name for name, error in member_errors.items() if is_auth_error(error.message))
    if not names:
        return None
    creation = NextStep("fix", "Create its users; check-cluster shows how", members=names)
    restore = run_step(
        "If that times out, there is no quorum; then restore the newest data",
        Command("disaster-restore", "--plan", cluster=cluster),
    )
    return Advice("fix", "etcd's authentication refuses etcd-flows.", (creation,), names, (restore,))


def _advise_on_invalid_certificates(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Advice | None:
    """Advice if the members run without a quorum because their certificates have expired, or are of other hosts."""
    now = datetime.now(UTC)
    reasons = dict[str, str]()
    is_ca_expired = False
    running = {name: host_facts for name, host_facts in facts.items() if host_facts.service.running}
    for name, host_facts in running.items():
        expiries = host_cert_expiries(cluster.host(name), host_facts)
        expired_certs = [cert for cert in ("ca", "server", "peer") if (expiry := expiries.get(cert)) and expiry <= now]
        if expired_certs:
            is_ca_expired |= "ca" in expired_certs
            reasons[name] = "have expired"
        elif missing_sans_by_cert(cluster.host(name), host_facts):
            reasons[name] = "are for other hosts"
    # If those that run would be a quorum, they need no other member for it, which may be permanently lost.
    candidate_count = len(running) if len(running) >= cluster.quorum else len(cluster.hosts)
    if candidate_count - len(reasons) >= cluster.quorum:
        return None
    why = " or ".join(dict.fromkeys(reasons.values()))
    headline = f"QUORUM LOST: the certificates on {', '.join(reasons)} {why}, so the members refuse each other."
    if cluster.is_externally_managed:
        step = NextStep("fix", describe_external_renewal(cluster, is_ca_expired=is_ca_expired), members=tuple(reasons))
    else:
        renewal = advise_renewal(cluster, "ca" if is_ca_expired else "peer", read_next_rotation_stage(cluster))
        step = run_step("Replace the CA" if is_ca_expired else "Renew them", renewal.command)
    return Advice("fix", headline, (step,), tuple(reasons))
