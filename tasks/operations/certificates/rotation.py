"""The checks, restarts and notes of rotate-ca; :mod:`tasks.machines.pki.rotation_files` has the CAs' files."""

from datetime import datetime

from cryptography import x509

from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import build_member_command
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.output.progress import emit
from tasks.data.cluster.state import ClusterState
from tasks.errors import Refused
from tasks.health.advice.live import diagnose_cluster
from tasks.machines.hosts.static_pods import KUBE_APISERVER_CERT_PATH
from tasks.machines.install import host_steps
from tasks.machines.pki.renewal import host_cert_path
from tasks.machines.pki.rotation_files import (
    CaRotation,
    apiserver_hosts_on_old_ca,
    certs_signed_by_other_ca,
    find_host_with_unknown_ca,
    plan_ca_trust_change,
)
from tasks.machines.plans.model import Phase, Step
from tasks.machines.plans.phases import host_phase
from tasks.operations.shared_steps.rolling import plan_rolling_restart, unlisted_member_errors


def has_expired_ca(rotation: CaRotation, now: datetime) -> bool:
    """Whether the CA that signs has expired."""
    return rotation.signer.cert.not_valid_after_utc <= now


def select_hosts_for_ca_stage(state: ClusterState, rotation: CaRotation, stage: str, now: datetime) -> Cluster:
    """The cluster with the hosts that a stage changes; warns about each host that is left out.

    New hosts are left out if the CA has expired or its key is lost: they can join only with certificates of the new CA.
    Without a quorum, so are unreachable hosts, which can be removed or replaced only after the cluster serves again;
    but only if a majority has certificates: their members may still be running, and would refuse the new certificates.
    """
    cluster, facts = state.cluster, state.facts
    if stage == "retire" or (stage == "trust" and rotation.signer.can_issue and not has_expired_ca(rotation, now)):
        return cluster
    hosts_with_ca = [name for name in facts if facts[name].file(host_cert_path(cluster.host(name), "ca")).present]
    if len(facts) < len(cluster.hosts) and (state.quorum or len(hosts_with_ca) < cluster.quorum):
        return cluster
    if not {*state.serving_members} <= {*hosts_with_ca}:
        return cluster
    for host in cluster.hosts:
        if host.name in hosts_with_ca:
            continue
        repair = build_member_command(cluster, "replace-member", host.name)
        if len(hosts_with_ca) < cluster.quorum:
            repair = Command("check-cluster", cluster=cluster)
        next_step = Message("After the stage `issue`, run: ", repair)
        if host.name in facts:
            emit("warning", Message("skipped, since it has no certificates. ", next_step), host=host.name)
        else:
            if_back = f"If it comes back with its disk, first stop etcd there and move {host.paths.pki_dir} away"
            emit("warning", Message("skipped, since it is unreachable. ", next_step, f". {if_back}"), host=host.name)
    return cluster.with_only_hosts(hosts_with_ca)


def has_hosts_for_quorum(state: ClusterState) -> bool:
    """Whether the hosts that a stage changes, which are those of the state's cluster, are a majority of all."""
    return 2 * len(state.cluster.hosts) > len(state.observed.hosts)


def _build_stage_command(cluster: Cluster, stage: str) -> Command:
    return Command("rotate-ca", "--stage", stage, "--confirm", cluster.name, cluster=cluster)


def ca_stage_order_errors(state: ClusterState, rotation: CaRotation, stage: str) -> list[Refused]:
    """Reasons why this stage can't run yet; empty if it can.

    Raises:
        Refused: The ca.crt of a host can't be read.
    """
    cluster, state_dir = state.cluster, state.cluster.pki.state_dir
    if state.quorum and state.quorum.unlisted_voters:
        return unlisted_member_errors(cluster, state.quorum, "it would refuse the new certificates of the others")
    if host := find_host_with_unknown_ca(cluster, state.facts, rotation):
        remedy = (
            f"copy the state directory of the machine that ran rotate-ca to {state_dir}, then run this again. If it is "
            f"lost, copy only {host_cert_path(host, 'ca')} from {host.name} to {state_dir}, and run: "
            + _build_stage_command(cluster, "trust")
        )
        return [Refused(f"{host.name} trusts a newer CA, which is not in {state_dir}", remedy=remedy)]
    if stage == "issue":
        return _issue_stage_errors(state, rotation)
    if stage == "retire":
        return _retire_stage_errors(state, rotation)
    return []


def _issue_stage_errors(state: ClusterState, rotation: CaRotation) -> list[Refused]:
    cluster = state.cluster
    if rotation.next_ca is None:
        if rotation.is_previous_ca_trusted:  # the stage is repeated
            return []
        return [_earlier_stage_error(cluster, "there is no new CA yet", "trust")]
    both_cas = (rotation.signer.cert, rotation.next_ca)
    names = [host.name for host in cluster.hosts if plan_ca_trust_change(host, state.facts[host.name], both_cas, None)]
    if names or rotation.next_ca not in rotation.signer.trusted:
        message = f"the new CA is not yet trusted by {', '.join(names) or 'this machine'}"
        return [_earlier_stage_error(cluster, message, "trust")]
    return []


def _retire_stage_errors(state: ClusterState, rotation: CaRotation) -> list[Refused]:
    cluster = state.cluster
    if rotation.next_ca is not None:
        return [_earlier_stage_error(cluster, "the new CA does not sign certificates yet", "issue")]
    if rotation.previous_ca is None:
        return [_earlier_stage_error(cluster, "there is no new CA yet", "trust")]
    if names := apiserver_hosts_on_old_ca(cluster, state.facts, rotation.previous_ca):
        message = f"kube-apiserver on {', '.join(names)} has a certificate from the old CA: {KUBE_APISERVER_CERT_PATH}"
        pki_dir = cluster.hosts[0].paths.pki_dir
        remedy = f"replace it and its key with those in {pki_dir} on the same host, and restart kube-apiserver"
        return [Refused(message, remedy=remedy)]
    if old_certificates := certs_signed_by_other_ca(cluster, state.facts, rotation.signer.cert):
        message = f"certificates from the old CA are still on the hosts: {', '.join(old_certificates)}"
        return [_earlier_stage_error(cluster, message, "issue")]
    return []


def _earlier_stage_error(cluster: Cluster, message: str, stage: str) -> Refused:
    return Refused(message, remedy=Message("run this stage first: ", _build_stage_command(cluster, stage)))


def plan_trust_steps(
    state: ClusterState, add: tuple[x509.Certificate, ...], drop: x509.Certificate | None = None
) -> dict[str, list[Step]]:
    """Return the steps that write ca.crt, restart the member and record that, for each member that needs them."""
    steps = dict[str, list[Step]]()
    for host in state.cluster.hosts:
        facts = state.facts[host.name]
        if change := plan_ca_trust_change(host, facts, add, drop):
            reason = "etcd reads its trusted CAs only when it starts"
            restart = host_steps.plan_restart_member(state.cluster, host, facts, (reason,))
            steps[host.name] = [step for step in (change.write, restart, change.record) if step]
    return steps


def plan_restarts_one_by_one(state: ClusterState, steps: dict[str, list[Step]]) -> list[Phase]:
    """Apply the steps of one member after the other, the leader last.

    Raises:
        Refused: There is no quorum, or a member is not healthy.
    """
    if state.quorum is None:
        raise diagnose_cluster(state).to_error()
    leader = next((name for name, status in state.statuses.items() if status.is_leader), "")
    return plan_rolling_restart(state.cluster, state.facts, state.quorum, leader, steps)


def plan_restarts_in_parallel(steps: dict[str, list[Step]]) -> Phase:
    """Apply the steps of all members at the same time; for a cluster that does not serve anyway."""
    return host_phase("restart-member", "restart the members", (step for name in steps for step in steps[name]))


def trust_stage_notes(cluster: Cluster, rotation: CaRotation) -> list[Wording]:
    """What the operator has to do between the stages ``trust`` and ``issue``."""
    state_dir = cluster.pki.state_dir
    notes: list[Wording] = [
        Message(
            f"afterwards give {state_dir / 'ca.crt'}, which has both CAs, to all clients, and restart those that read "
            "it only when they start, such as kube-apiserver; then run: ",
            _build_stage_command(cluster, "issue"),
        ),
        *_state_dir_notes(cluster),
    ]
    current_ca = rotation.signer.cert
    if rotation.next_ca_key and current_ca.issuer != current_ca.subject:
        notes.append(
            f"the current CA was signed by {current_ca.issuer.rfc4514_string()}, but the new one is self-signed. "
            f"To use another intermediate CA instead, first put it into {state_dir} as ca-next.crt and ca-next.key"
        )
    if not rotation.signer.has_key_file:
        notes.append(f"the current CA's key is not in {state_dir}: if another machine has it, run this there instead")
    return notes


def issue_stage_notes(cluster: Cluster) -> list[Wording]:
    """What the operator has to do between the stages ``issue`` and ``retire``."""
    notes: list[Wording] = [
        "afterwards give all clients new certificates (those for kube-apiserver are on the members: "
        "apiserver-etcd-client.crt and .key)"
    ]
    if cluster.monitoring_host:
        notes.append(Message("then run: ", Command("enable-monitoring", cluster=cluster)))
    notes.append(
        "then restart clients that keep their connections open, such as kube-apiserver, one at a time. A client that "
        "can't connect again does not trust the new CA. Only after all have connected again, run: "
        + _build_stage_command(cluster, "retire")
    )
    return [*notes, *_state_dir_notes(cluster)]


def retire_stage_notes(cluster: Cluster) -> list[Wording]:
    """What the stage ``retire`` means for clients."""
    return [
        "clients with certificates from the old CA will be refused",
        Message(
            "clients that have not connected again since ",
            Options("--stage", "issue"),
            " may not trust the new CA: restart them before this stage, one at a time",
        ),
        *_state_dir_notes(cluster),
    ]


def _state_dir_notes(cluster: Cluster) -> list[str]:
    if cluster.pki.shared:
        return []
    return [f"copy {cluster.pki.state_dir} to all other machines that run etcd-flows for this cluster"]
