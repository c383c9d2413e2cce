"""Gathers the evidence that a diagnosis needs beyond the state of a cluster; only if something is wrong with it."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace

from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.base.overrides import Override
from tasks.base.run import current_run, task
from tasks.data.cluster.facts import add_lost_host_remedies, raise_host_errors
from tasks.data.cluster.hashes import get_compaction_hashes
from tasks.data.cluster.member_probe import find_closed_members, probe_members, source_address_findings, try_handshakes
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import ClusterComparison, CopySurvey
from tasks.data.snapshots import Catalog
from tasks.errors import EtcdFlowsError, join_reasons
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import HEALTHY, Advice
from tasks.health.advice.newest_backup import find_newest_backup, read_backups
from tasks.health.advice.renewal import lacks_ca_key, read_next_rotation_stage
from tasks.machines.etcd.members import cluster_with_running_settings
from tasks.machines.etcd.quota import get_running_quota, is_database_full
from tasks.machines.etcd.tasks import get_member_metrics, has_revision
from tasks.machines.hosts.lock import BACKUP_FLOW_NAMES, LockOwner, read_lock_owners
from tasks.machines.parallel import ErrorsByHost
from tasks.machines.preflight.run import blocked_peer_findings


def diagnose_cluster(state: ClusterState) -> Advice:
    """Return what to do next with a cluster, after a closer look at what does not work."""
    return diagnose(_add_missing_data(look_closer(Evidence(state))))


@task("compare-data")
def check_has_newest_data(state: ClusterState, accept: Collection[str]) -> None:
    """Refuse to change the members of a cluster that serves, unless it has the newest data that is known.

    Args:
        accept: With ``current-data``, the operator has chosen the data that is served.

    Raises:
        Refused: A host or a backup has newer data, or may have; the error offers to restore that.
    """
    if Override.CURRENT_DATA in accept:
        return
    evidence = _add_missing_data(Evidence(state))
    if evidence.backup and evidence.backup.unreadable:
        reasons = join_reasons(evidence.backup.unreadable)
        emit("warning", Message("not checked whether a backup has newer data than the cluster: ", reasons))
    if evidence.needs_choice_of_data:
        raise diagnose(look_closer(evidence)).to_error()


def _add_missing_data(evidence: Evidence) -> Evidence:
    if evidence.state.quorum is None or evidence.lock_owner:
        return evidence
    backup, catalogs = read_backups(evidence)
    comparison = compare_with_heads(evidence, catalogs)
    for error in comparison.recording_errors:
        emit("warning", error.message)
    return replace(evidence, backup=backup, missing_data=comparison.missing)


def compare_with_heads(
    evidence: Evidence, catalogs: Sequence[Catalog], *, deep: bool = False, do_members_agree: bool = False
) -> ClusterComparison:
    """Ask the members, and compare them with all other copies; not if none serves, or if a run is changing them.

    Args:
        catalogs: The catalogs from :func:`~tasks.health.advice.newest_backup.read_backups`.
        deep: See :meth:`~tasks.data.copies.ClusterComparison.compare`.
        do_members_agree: Whether they were just seen to have the same data.
    """
    if not evidence.state.views or evidence.lock_owner:
        return ClusterComparison()
    survey = CopySurvey.start(evidence.state, catalogs, has_hosts=evidence.has_hosts)
    survey.members = replace(survey.members, do_members_agree=do_members_agree)
    return ClusterComparison.compare(survey, deep=deep)


def look_closer(evidence: Evidence) -> Evidence:
    """Add the lock, the members that do not serve, the network and the backups, as far as a diagnosis needs them."""
    state = evidence.state
    evidence = add_lock_owner(evidence)
    if evidence.lock_owner:
        return evidence
    if not state.views:
        evidence = replace(evidence, closed_members=find_closed_members(state))
    if not state.facts:
        return evidence
    evidence = replace(evidence, lacks_ca_key=lacks_ca_key(state.cluster))
    if state.facts.keys() - set(state.serving_members):
        evidence = _add_probes(evidence)
    if state.quorum and state.quorum.agrees_despite_alarm:
        evidence = replace(evidence, have_compactions_differed=_have_compactions_differed(state, state.quorum))
    if state.quorum:
        evidence = add_cause_of_full_database(evidence)
    else:
        rotation_stage = read_next_rotation_stage(state.cluster)
        evidence = replace(evidence, rotation_stage=rotation_stage)
    if evidence.recovery in ("restore", "bring the store back"):
        evidence = replace(evidence, backup=find_newest_backup(state.cluster))
    return evidence


def _have_compactions_differed(state: ClusterState, quorum: Quorum) -> bool:
    hosts = cluster_with_running_settings(state.cluster, state.facts).with_only_hosts(quorum.healthy).hosts
    with suppress(EtcdFlowsError):  # the advice says what to do if the alarm returns
        return len(set(get_compaction_hashes(hosts).values())) > 1
    return False


def add_cause_of_full_database(evidence: Evidence) -> Evidence:
    """During a NOSPACE alarm, add whether the current keys fill the database."""
    if not any(alarm.kind == "NOSPACE" for alarm in evidence.alarms):
        return evidence
    return replace(evidence, is_full_without_history=_is_full_without_history(evidence.state))


def _is_full_without_history(state: ClusterState) -> bool:
    # With `endpoints`, members without a leader are among those that respond; a read from one would wait in vain.
    name = next((name for name in state.serving_members if state.statuses[name].has_leader), None)
    if name is None:
        return False
    status = state.statuses[name]
    member = cluster_with_running_settings(state.cluster, state.facts).member(name)
    configured_quota = get_running_quota(state.facts[name]) if name in state.facts else 0
    with suppress(EtcdFlowsError):  # maintain-cluster then finds out, and says so
        # For another tool's etcd 3.5, only the metrics may have the quota.
        quota_bytes = status.quota_bytes or configured_quota or get_member_metrics(member).quota
        if quota_bytes and is_database_full(status.db_in_use_bytes, quota_bytes):
            return not has_revision(member, status.revision - 1)
    return False


def _add_probes(evidence: Evidence) -> Evidence:
    state, silent_names = evidence.state, evidence.silent_members
    if state.blocking_errors or state.unmounted:  # these come first, whatever else would be found
        return evidence
    probes = probe_members(state, silent_names)
    blocked_connections = tuple(blocked_peer_findings(state.cluster, state.facts))
    if not blocked_connections and (name := evidence.member_to_rebuild) and name in probes:
        host = state.cluster.host(name)
        blocked_connections = tuple(source_address_findings(state.cluster, host, state.facts[name]))
    # One that serves on any port has a quorum.
    lonely_names = [name for name in silent_names if name in probes and not probes[name].serves_anywhere]
    handshakes = try_handshakes(state, lonely_names) if lonely_names and not blocked_connections else ()
    return replace(evidence, probes=probes, blocked_connections=blocked_connections, handshakes=handshakes)


def add_lock_owner(evidence: Evidence) -> Evidence:
    """Add the other run that is changing the hosts, unless the cluster is healthy anyway."""
    if evidence.lock_owner or diagnose(evidence).is_healthy:
        return evidence
    owner = _read_other_owner(evidence.state)
    if owner is None:
        return evidence
    return replace(evidence, lock_owner=owner.description, planned_outage_seconds=owner.outage_seconds)


def find_lock_owner(state: ClusterState) -> str:
    """Describe the other run that is changing the hosts; empty if there is none."""
    owner = _read_other_owner(state)
    return owner.description if owner else ""


def _read_other_owner(state: ClusterState) -> LockOwner | None:
    owners, _ = read_lock_owners(state.cluster.with_only_hosts(state.facts).hosts)
    for owner in owners.values():
        if owner and owner.flow not in BACKUP_FLOW_NAMES and owner.run != current_run().id:
            return owner
    return None


def require_healthy_cluster(state: ClusterState) -> Quorum:
    """The quorum of a cluster whose members may be restarted.

    Raises:
        EtcdFlowsError: A host is unreachable, or the cluster needs a repair first; the error says which.
    """
    raise_host_errors(host_errors_with_remedies(state))
    # A restart is what corrects a wrong name.
    if state.quorum is None or diagnose(Evidence(state)).diagnosis not in (HEALTHY, "member-misnamed"):
        raise diagnose_cluster(state).to_error()
    return state.quorum


def host_errors_with_remedies(state: ClusterState) -> ErrorsByHost:
    """The errors of unreachable hosts, each with what to do if the host is permanently lost."""
    return add_lost_host_remedies(state.cluster, state.facts, dict(state.host_errors))
