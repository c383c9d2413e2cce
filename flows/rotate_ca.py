"""rotate-ca: replace the certificate authority in three stages while the cluster serves.

Manual equivalent: create a CA, let all members trust both, restart them one at a time, issue all certificates from the
new CA, give clients theirs, let the members trust only the new CA, and restart them again.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from functools import partial

from cryptography import x509

from flows.declarations.clusters import RotateCa
from flows.reports.common import PlannedResult
from flows.runtime.approval import check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change, run_with_client
from tasks.cluster.facts import gather_facts
from tasks.cluster.inspect import advise_from_live_state, inspect_members
from tasks.cluster.member_status import get_cluster_views
from tasks.cluster.metrics import publish_host_metrics
from tasks.cluster.quorum import Quorum, find_quorum
from tasks.config.cluster import Cluster
from tasks.errors import Refused, raise_if_errors
from tasks.etcd import bootstrap
from tasks.hosts.facts import HostFacts
from tasks.members.rolling import plan_certificate_rollout, plan_rolling_restart, unlisted_member_errors
from tasks.output.progress import emit
from tasks.pki import rotation
from tasks.pki.plan import plan_certificates
from tasks.pki.renewal import KUBE_APISERVER_CERT_PATH, host_cert_path
from tasks.pki.rotation import CaRotation
from tasks.plans.model import Step, make_plan
from tasks.plans.phases import HostPhase
from tasks.plans.render import publish_plan
from tasks.preflight.run import check_no_host_errors

FLOW = RotateCa.flow.name


@cluster_flow(RotateCa)
def rotate_ca(cluster: Cluster, options: RotateCa) -> PlannedResult:
    spec = cluster
    if not options.plan_only:
        check_confirmation(spec, options.confirm)
    listed, facts, errors = gather_facts(spec)
    known, seen = rotation.read_ca_rotation(spec.pki), find_quorum(listed, get_cluster_views(listed, facts))
    spec = listed if seen else select_hosts_for_ca_stage(listed, facts, known, options.stage)
    check_no_host_errors((), {host.name: errors[host.name] for host in spec.hosts if host.name in errors})
    raise_if_errors(ca_stage_order_errors(spec, facts, known, options.stage, seen))
    known = rotation.prepare_rotation_stage(spec.pki, spec.name, known, options.stage, datetime.now(UTC))
    draft = partial(draft_ca_rotation_stage, spec, known=known, stage=options.stage)
    shown = draft(facts)
    publish_plan(shown.plan)
    if options.plan_only:
        return PlannedResult(shown.plan, applied=False)
    rotation.save_rotation_stage(spec.pki, known, options.stage)
    done = apply_change(Change(spec, shown, draft, run_with_client))
    if options.stage != "issue":
        rotation.write_local_ca_bundle(spec.pki, known, retire=options.stage == "retire")
    if done:
        publish_host_metrics(spec, [*facts])
    return PlannedResult(shown.plan, applied=done is not None)


def select_hosts_for_ca_stage(
    cluster: Cluster, facts: Mapping[str, HostFacts], known: CaRotation, stage: str
) -> Cluster:
    """The cluster with the hosts that a stage changes. If the CA has expired and there is no quorum, new and lost hosts
    are left out.

    They can be removed or replaced only after the cluster serves again. If a host is unreachable, they are left out
    only if a majority has certificates: the unreachable member may still be running, and would refuse the new
    certificates.
    """
    expired = stage == "issue" or (stage == "trust" and known.signer.cert.not_valid_after_utc <= datetime.now(UTC))
    there = [name for name in facts if facts[name].file(host_cert_path(cluster.host(name), "ca")).present]
    if not expired or (len(facts) < len(cluster.hosts) and len(there) < cluster.quorum):
        return cluster
    for host in cluster.hosts:
        if host.name not in there:
            why, back = "has no certificates", ""
            if host.name not in facts:
                why = "is unreachable"
                back = f". If it comes back with its disk, first stop etcd there and move {host.paths.pki_dir} away"
            command = cluster.member_change_command("replace-member", host.name)
            text = f"skipped, since it {why}. After the stage `issue`, run: {command}{back}"
            emit("warning", text, host=host.name)
    return cluster.with_only_hosts(there)


def _stage(cluster: Cluster, stage: str) -> str:
    return cluster.command("rotate-ca", "--stage", stage, "--confirm", cluster.name)


def ca_stage_order_errors(
    cluster: Cluster, facts: Mapping[str, HostFacts], known: CaRotation, stage: str, seen: Quorum | None
) -> list[Refused]:
    """Reasons why this stage can't run yet; empty if it can."""
    why, first, directory = "", "trust", cluster.pki.state_dir
    if seen and seen.unlisted_voters:
        return unlisted_member_errors(cluster, seen, "it would refuse the new certificates of the others")
    if host := rotation.find_host_with_unknown_ca(cluster, facts, known):
        remedy = (
            f"copy the state directory of the machine that ran rotate-ca to {directory}, then run this again. If it is "
            f"lost, copy only {host_cert_path(host, 'ca')} from {host.name} to {directory}, and run: "
            + _stage(cluster, "trust")
        )
        return [Refused(f"{host.name} trusts a newer CA, which is not in {directory}", remedy=remedy)]
    if stage == "issue" and known.next_ca is not None:
        both = (known.signer.cert, known.next_ca)
        names = [
            host.name for host in cluster.hosts if rotation.plan_ca_trust_change(host, facts[host.name], both, None)
        ]
        if names or known.next_ca not in known.signer.trusted:
            why = f"the new CA is not yet trusted by {', '.join(names) or 'this machine'}"
    elif stage == "retire" and known.next_ca is not None:
        why, first = "the new CA does not sign certificates yet", "issue"
    elif (stage == "issue" and not known.is_previous_ca_trusted) or (stage == "retire" and known.previous_ca is None):
        why = "there is no new CA yet"
    elif stage == "retire":
        if known.previous_ca and (clients := rotation.apiserver_hosts_on_old_ca(cluster, facts, known.previous_ca)):
            where = cluster.hosts[0].paths.pki_dir
            remedy = f"replace it and its key with those in {where} on the same host, and restart kube-apiserver"
            message = (
                f"kube-apiserver on {', '.join(clients)} has a certificate from the old CA: {KUBE_APISERVER_CERT_PATH}"
            )
            return [Refused(message, remedy=remedy)]
        old = rotation.certs_signed_by_other_ca(cluster, facts, known.signer.cert)
        why, first = f"certificates from the old CA are still on the hosts: {', '.join(old)}" if old else "", "issue"
    remedy = f"run this stage first: {_stage(cluster, first)}"
    return [Refused(why, remedy=remedy)] if why else []


def draft_ca_rotation_stage(cluster: Cluster, facts: Mapping[str, HostFacts], known: CaRotation, stage: str) -> Draft:
    """Plan what is left to do on the hosts. Each stage can be run again at any time."""
    directory, signer, now = cluster.pki.state_dir, known.signer, datetime.now(UTC)
    copy = f"copy {directory} to all other machines that run etcd-flows for this cluster"
    others = () if cluster.pki.shared else (copy,)
    views = get_cluster_views(cluster, facts)
    seen = find_quorum(cluster, views)
    if stage == "issue":
        pki = plan_certificates(cluster, facts, signer, now=now, renew_at=0.01)
        phases = plan_certificate_rollout(cluster, facts, pki.steps, quorum=seen is not None)
        notes = [
            "afterwards give all clients new certificates (those for kube-apiserver are on the members: "
            "apiserver-etcd-client.crt and .key)",
            *([f"then run: {cluster.command('enable-monitoring')}"] if cluster.monitoring_host else []),
            "then restart clients that keep their connections open, such as kube-apiserver, one at a time. A client "
            "that can't connect again does not trust the new CA. Only after all have connected again, run: "
            + _stage(cluster, "retire"),
            *others,
            *pki.notes,
        ]
        return Draft(make_plan(FLOW, cluster.name, phases, notes), pki)
    if stage == "retire":
        notes = [
            "clients with certificates from the old CA will be refused",
            "clients that have not connected again since `--stage issue` may not trust the new CA: restart them before "
            "this stage, one at a time",
            *others,
        ]
        steps = _restarts(cluster, facts, (signer.cert,), known.previous_ca)
    elif known.next_ca is None:
        return Draft(
            make_plan(FLOW, cluster.name, (), ["the new CA already signs certificates; the next stage is retire"])
        )
    else:
        both = (
            f"afterwards give {directory / 'ca.crt'}, which has both CAs, to all clients, and restart those that read "
            f"it only when they start, such as kube-apiserver; then run: {_stage(cluster, 'issue')}"
        )
        notes = [both, *others]
        if not signer.has_key_file:
            notes.append(
                f"the current CA's key is not in {directory}: if another machine has it, run this there instead"
            )
        steps = _restarts(cluster, facts, (signer.cert, known.next_ca), None)
    if seen:
        leader = next((name for name, view in views.items() if view.status.is_leader), "")
        phases = plan_rolling_restart(cluster, facts, seen, leader, steps)
    elif stage == "trust" and signer.cert.not_valid_after_utc <= now:
        notes = ["the CA has expired, so the members serve clients only after `--stage issue`", *notes]
        phases = [
            HostPhase("restart-member", "restart the members", tuple(step for host in steps.values() for step in host))
        ]
    else:
        raise advise_from_live_state(inspect_members(cluster, facts, views=views)).to_error()
    return Draft(make_plan(FLOW, cluster.name, phases, notes))


def _restarts(
    cluster: Cluster, facts: Mapping[str, HostFacts], add: tuple[x509.Certificate, ...], drop: x509.Certificate | None
) -> dict[str, tuple[Step, ...]]:
    """Steps by member that change which CAs it trusts, including the restart that this requires."""
    steps: dict[str, tuple[Step, ...]] = {}
    for host in cluster.hosts:
        if change := rotation.plan_ca_trust_change(host, facts[host.name], add, drop):
            why = "etcd reads its trusted CAs only when it starts"
            restart = bootstrap.plan_restart_member(cluster, host, facts[host.name], (why,))
            steps[host.name] = (*((change.write,) if change.write else ()), restart, change.record)
    return steps
