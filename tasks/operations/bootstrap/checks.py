"""Reasons not to bootstrap a cluster, or to do less than that. All are checked before any host is changed."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress

from tasks.base.config.setting_history import MEMBER_SECTIONS
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Options
from tasks.base.overrides import Override
from tasks.base.run import task
from tasks.data.clients.live_users import is_auth_enabled
from tasks.data.clients.metrics_access import check_prometheus_cannot_write
from tasks.data.cluster.facts import add_lost_host_remedies, gather_all_facts
from tasks.data.cluster.faults import find_silent_members, is_member_list_unusable
from tasks.data.cluster.inspect import check_not_running_elsewhere, refresh_state
from tasks.data.cluster.state import ClusterState
from tasks.data.kubernetes.api_server import find_failing_api_servers
from tasks.data.kubernetes.certificates import find_outdated_control_planes
from tasks.data.snapshots import advise_on_outdated_file
from tasks.errors import EtcdFlowsError, HealthCheckFailed, MultipleErrors, Refused
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.live import diagnose_cluster, find_lock_owner
from tasks.health.advice.newest_backup import find_newest_backup
from tasks.health.preflight import check_preflight_passed, log_preflight_findings, run_preflight_checks
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.plans.model import Plan
from tasks.machines.timelines import rules
from tasks.operations.shared_steps.users import UserPlan


def check_bootstrap_can_help(state: ClusterState) -> None:
    """Refuse if only the tool that has set up etcd can create the cluster, or if its member list allows no quorum."""
    needs_other_tool = state.cluster.is_externally_managed and not state.current_timeline_number
    if needs_other_tool or is_member_list_unusable(state):
        raise diagnose_cluster(state).to_error()


def check_file_has_all_voters(state: ClusterState, plan: Plan) -> None:
    """Refuse to say that the cluster matches its file while a member that is not in it still votes.

    A plan that changes something is not refused: it may be what the cluster needs before that member can be removed.
    """
    changes_nothing = all(step.name == "gate" for step in plan.steps)
    if changes_nothing and state.quorum and state.quorum.unlisted_voters:
        raise diagnose_cluster(state).to_error()


def can_only_start_members(state: ClusterState, *, has_due_hooks: bool = False) -> bool:
    """Whether members or clients can be started or waited for, but the cluster is not healthy afterwards: other hosts
    are lost or broken.

    Raises:
        Refused: One of these members already runs at another address.
    """
    steps, after_start = rules.sequence(state.observed, rules.next_start_step)
    if not (steps or has_due_hooks or find_silent_members(state)):
        return False
    if rules.advise_recovery(after_start) == "healthy" or state.blocking_errors or state.unmounted:
        return False
    check_not_running_elsewhere(state, [step.host.name for step in steps])
    return True


@task("inspect-cluster")
def check_no_work_remains(state: ClusterState, start_plan: Plan) -> None:
    """After a plan that has only started members: refuse with what the other hosts need, unless they have recovered."""
    facts = gather_all_facts(state.cluster.with_only_hosts(state.facts))
    advice = diagnose_cluster(refresh_state(state, facts))
    if not advice.is_healthy:
        has_hooks = start_plan.has_role("start-clients")
        names = [name for phase in start_plan.phases if phase.role != "start-clients" for name in phase.hosts]
        raise advice.to_error(f"started: {', '.join([*dict.fromkeys(names), *['the clients'] * has_hooks])}")


@contextmanager
def advising_if_members_fail(state: ClusterState) -> Iterator[None]:
    """Wrap the block that applies a plan: if members are not ready, the error says what to do if they never are."""
    try:
        yield
    except EtcdFlowsError as error:
        errors = error.errors if isinstance(error, MultipleErrors) else (error,)
        if any(isinstance(cause, HealthCheckFailed) and cause.host for cause in errors):
            with suppress(EtcdFlowsError):  # the first error matters more
                _add_next_step(error, state)
        raise


@task("inspect-cluster")
def _add_next_step(error: EtcdFlowsError, previous_state: ClusterState) -> None:
    facts = gather_all_facts(previous_state.cluster.with_only_hosts(previous_state.facts))
    advice = diagnose_cluster(refresh_state(previous_state, facts))
    is_only_this_flow = advice.step_kinds == {"run"} and advice.flow == "bootstrap-cluster"
    if not advice.is_healthy and not is_only_this_flow:
        error.with_steps(advice.steps, advice.alternatives)
        error.diagnosis = advice.diagnosis


def check_all_hosts_reachable(state: ClusterState, waived_checks: Iterable[str]) -> None:
    """Raise the errors of all hosts that could not be read, together with what the others' preflight checks find."""
    errors = dict(state.host_errors)
    if errors:
        findings = run_preflight_checks(state.cluster, state.facts, errors, waived_checks)
        log_preflight_findings(state.cluster, findings)
        check_preflight_passed(findings, add_lost_host_remedies(state.cluster, state.facts, errors).values())


def check_no_backups_ignored(state: ClusterState, accept: Collection[str]) -> None:
    """Refuse to create an empty cluster if all hosts are new, but there are backups of this cluster.

    Clients would use the empty cluster immediately. If the stores can't be read, a CA on this machine shows that the
    cluster has existed.
    """
    if state.current_timeline_number or Override.EMPTY_CLUSTER in accept:
        return
    backup = find_newest_backup(state.cluster)
    if backup is None or backup.stores_empty:
        return
    if backup.name or backup.has_snapshots or load_ca_without_key(state.cluster):
        raise diagnose(Evidence(state, backup=backup)).to_error()


@contextmanager
def checking_live_state(state: ClusterState) -> Iterator[None]:
    """Wrap a block that computes a plan in the checks that need more than the state.

    Raises:
        Refused: A stopped member runs at another address. Or the block has raised an error while another run is
            changing the hosts: what they report is then true only for a moment.
    """
    check_not_running_elsewhere(state, state.facts)
    try:
        yield
    except EtcdFlowsError as error:
        if lock_owner := find_lock_owner(state):
            raise diagnose(Evidence(state, lock_owner=lock_owner)).to_error() from error
        raise


def run_preflight_for_plan(state: ClusterState, plan: Plan, waived_checks: Iterable[str]) -> tuple[Finding, ...]:
    """Run the preflight checks, unless the plan is empty, and log their findings."""
    if plan.empty:
        return ()
    findings = run_preflight_checks(state.cluster, state.facts, {}, waived_checks)
    if findings:
        log_preflight_findings(state.cluster, findings)
    return findings


def find_control_planes_to_restart(state: ClusterState) -> list[str]:
    """With kubeadm, the hosts whose API server does not work, or whose certificates were renewed."""
    failing_api_servers = find_failing_api_servers(state.cluster, state.facts, state.serving_members)
    return sorted({*failing_api_servers, *find_outdated_control_planes(state.cluster, state.facts)})


def check_metrics_are_safe(state: ClusterState) -> None:
    """Refuse metrics over TLS if authentication stays off, unless the run is needed to repair a member."""
    is_repair = state.current_timeline_number and len(state.views) < len(state.cluster.hosts)
    if state.cluster.clients is None and not is_repair:
        check_prometheus_cannot_write(state.cluster, is_auth_enabled=is_auth_enabled(state))


def list_risks(state: ClusterState, plan: Plan, users: UserPlan, *, is_confirmed: bool) -> list[Refused]:
    """Return the reasons to refuse a plan that is not confirmed, and all else that a confirmation would cover."""
    risks, confirm = list[Refused](), Options("--confirm", state.cluster.name)
    status = state.cluster.file_status
    applies_outdated_settings = not plan.empty and status.is_outdated_in(*MEMBER_SECTIONS)
    if applies_outdated_settings or (status.outdated and (is_confirmed or users.lockouts)):
        risks.append(Refused(status.describe(), remedy=advise_on_outdated_file(state.cluster, status)))
    if users.lockouts:
        steps = "; ".join(step.summary for step in users.lockouts)
        remedy = Message("see who is affected (", Options("--plan"), "), then run again with ", confirm)
        risks.append(Refused(f"access may end or return: this run would {steps}", remedy=remedy))
    return risks


def note_kept_version(plan: Plan, state: ClusterState, file_version: str, *, plan_only: bool) -> Plan:
    """Add a note if the members keep another version of etcd than the cluster file has.

    Raises:
        Refused: The version is all that the cluster file changes, and the plan is to be applied.
    """
    cluster = state.cluster
    if cluster.is_externally_managed or cluster.release.version == file_version:
        return plan
    difference = f"the members have etcd {cluster.release.version}, the cluster file {file_version}"
    upgrade = Command("upgrade-cluster", cluster=cluster)
    if plan.empty and not plan_only:
        raise Refused(difference, state="nothing was changed", remedy=upgrade)
    return plan.with_notes(Message(f"{difference}; to change that: ", upgrade))
