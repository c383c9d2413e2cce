"""What would refuse the flow that the diagnosis advises. The advice shows that as steps before its command."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from datetime import UTC, datetime

from flows.join_member import plan_join
from flows.renew_certificates import plan_renewal
from tasks.base.config.cluster import Host
from tasks.base.findings import Finding
from tasks.data.cluster.authority import find_ca_fingerprints, list_snapshots_with_ca
from tasks.data.cluster.needs import check_needs, collect_error
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.data.snapshots import Keyring
from tasks.errors import EtcdFlowsError, MultipleErrors
from tasks.health.advice.steps import JOIN_FLOWS
from tasks.health.model import Check
from tasks.health.observe import Observation
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.pki.plan import CaKeyMissing, plan_certificates
from tasks.machines.pki.renewal import RENEW_AT_HALF_LIFETIME
from tasks.machines.releases.etcd_tools import locate_etcd_release
from tasks.operations.membership.join import prepare_join
from tasks.operations.restore.checks import predict_restore_errors
from tasks.operations.restore.hooks import check_hook_secrets
from tasks.operations.shared_steps.first_timeline import ClusterIdentity


def list_refusals(observation: Observation, plan: Callable[[], object]) -> list[EtcdFlowsError]:
    """Plan a flow, and return each reason for which it would be refused.

    A missing key of the CA is left out if the flow would recover it from a backup.
    """
    errors = [
        error
        for refusal in collect_error(plan)
        for error in (refusal.errors if isinstance(refusal, MultipleErrors) else (refusal,))
    ]
    return [error for error in errors if not _is_recoverable(observation, error)]


def _is_recoverable(observation: Observation, error: EtcdFlowsError) -> bool:
    if not isinstance(error, CaKeyMissing):
        return False
    fingerprints = find_ca_fingerprints(observation.cluster, observation.facts)
    return any(not entry.is_key_missing for entry in list_snapshots_with_ca(observation.catalogs, fingerprints))


def plan_member_join(flow: str, state: ClusterState, host: Host) -> None:
    """Plan add-member or replace-member; a member that serves counts as one that has lost its data.

    Raises:
        EtcdFlowsError: The flow would be refused.
    """
    state = replace(state, cluster=with_installed_version(state.cluster, state.facts_of_listed_members))
    if host.name in state.serving_members and state.quorum and not state.quorum.has_any_corrupt_alarm:
        state = _assume_data_lost(state, host)  # otherwise, all members would be compared by their hashes
    if join := prepare_join(flow, state, host, load_ca_without_key(state.cluster), ClusterIdentity.generate()):
        check_needs(state.cluster.with_only_hosts(state.facts), plan_join(join), state.facts, plan_only=False)


def _assume_data_lost(state: ClusterState, host: Host) -> ClusterState:
    facts = state.facts[host.name]
    service = replace(facts.service, active="inactive", main_pid=0, environ=None)
    data_dir = replace(facts.data_dir, kind="empty", entries=(), users=(), all=(), ids=None)
    all_facts = {**state.facts, host.name: replace(facts, service=service, data_dir=data_dir)}
    views = {name: view for name, view in state.views.items() if name != host.name}
    return build_cluster_state(state.cluster, all_facts, views=views)


def _advised_join(observation: Observation) -> Iterator[tuple[Observation, ClusterState, Host]]:
    command, state = observation.advice.command, observation.state
    if state and command.name in JOIN_FLOWS and command.words[0] in state.facts:
        yield observation, state, state.cluster.host(command.words[0])


def _join_findings(observation: Observation, state: ClusterState, host: Host) -> list[Finding]:
    return _to_findings(list_refusals(observation, lambda: plan_member_join(observation.advice.flow, state, host)))


def _advised_restore(observation: Observation) -> Iterator[tuple[Observation, ClusterState]]:
    """The restore gives up the hosts that do not respond."""
    if observation.state and observation.facts and "disaster-restore" in observation.advice.flows:
        yield observation, replace(observation.state, cluster=observation.cluster.with_only_hosts(observation.facts))


def _restore_findings(observation: Observation, state: ClusterState) -> list[Finding]:
    """Only what refuses a restore of any data: which data it takes shows when it has read all copies."""
    cluster = state.cluster
    errors = predict_restore_errors(state, "the data", "", 0)
    for check in (
        lambda: plan_certificates(cluster, state.facts, load_ca_without_key(cluster), now=datetime.now(UTC)),
        lambda: Keyring(cluster).check_can_store() if cluster.snapshots.stores else None,
        lambda: check_hook_secrets(cluster),
        lambda: locate_etcd_release(cluster.release),
    ):
        errors += list_refusals(observation, check)
    return _to_findings(errors)


def _advised_renewal(observation: Observation) -> Iterator[tuple[Observation, ClusterState]]:
    if observation.state and observation.advice.flow == "renew-certificates":
        yield observation, observation.state


def _renewal_findings(observation: Observation, state: ClusterState) -> list[Finding]:
    def check_renewal() -> None:
        plan = plan_renewal(state, RENEW_AT_HALF_LIFETIME, datetime.now(UTC))
        check_needs(state.cluster, plan, state.facts, plan_only=False)

    return _to_findings(list_refusals(observation, check_renewal))


def _to_findings(errors: Iterable[EtcdFlowsError]) -> list[Finding]:
    """Leave out the refusals that are a diagnosis: the advice is one already."""
    return [Finding.from_error("error", error, host=error.host) for error in errors if not error.diagnosis]


def _is_in_advice(*_: object) -> bool:
    return True


CHECKS = (
    Check(
        "replacement/advised",
        _advised_join,
        _join_findings,
        predicts_refusal_of=JOIN_FLOWS,
        repeats_advice=_is_in_advice,
    ),
    Check(
        "restore/advised",
        _advised_restore,
        _restore_findings,
        predicts_refusal_of=("disaster-restore",),
        repeats_advice=_is_in_advice,
    ),
    Check(
        "certificates/advised",
        _advised_renewal,
        _renewal_findings,
        predicts_refusal_of=("renew-certificates",),
        repeats_advice=_is_in_advice,
    ),
)
