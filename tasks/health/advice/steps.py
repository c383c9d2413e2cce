"""The steps that several diagnoses have in common, and what has to be done before a command can succeed. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence

from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import build_member_command
from tasks.base.messages import Command, Message, Wording
from tasks.base.next_steps import NextStep, run_step
from tasks.base.output.units import format_size
from tasks.base.overrides import Override
from tasks.data.cluster.disk_space import required_bytes_to_join, required_bytes_to_restore
from tasks.data.cluster.member_ids import find_unstarted_founders
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState, from_data_dir_args
from tasks.data.snapshots.catalog import UnusableNewerData
from tasks.errors import EtcdFlowsError, StoreElsewhere, join_remedies
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.advice.model import Advice
from tasks.machines.install.static_pod_checks import other_manifest_errors
from tasks.machines.pki.plan import missing_ca_key_remedy
from tasks.machines.pki.renewal import host_cert_path

CHOOSE_DATA_STEP = NextStep("choose", "Choose the data to keep")
_JOIN_FLOWS = frozenset({"add-member", "replace-member"})
#: They need all hosts, or give up those that do not respond.
_FLOWS_ON_ALL_HOSTS = frozenset({"adopt-cluster", "destroy-cluster", "disaster-restore"})


def join_names(names: Iterable[str]) -> str:
    """Return the names of members, for a sentence."""
    return ", ".join(names)


def describe_reasons(reasons: Mapping[str, Wording]) -> tuple[Wording, ...]:
    """Return one line for each different reason, after the names of the members that it applies to."""
    names_by_reason = dict[Wording, list[str]]()
    for name, reason in reasons.items():
        names_by_reason.setdefault(reason.rstrip("."), []).append(name)
    return tuple(Message(f"{join_names(names)}: ", reason) for reason, names in names_by_reason.items())


def remedy_steps(remedy: Wording | None, names: Iterable[str] = ()) -> tuple[NextStep, ...]:
    """Return the remedy of an error or a finding as a manual step for these members; none if there is no remedy."""
    return (NextStep("fix", remedy, members=tuple(names)),) if remedy else ()


def bootstrap_step(cluster: Cluster, text: str) -> NextStep:
    """Return a step that runs bootstrap-cluster, which repairs hosts and starts their members."""
    return run_step(text, Command("bootstrap-cluster", cluster=cluster))


def recheck_step(cluster: Cluster) -> NextStep:
    """Return the step after a correction that lets this machine see more."""
    return run_step("Check again", Command("check-cluster", cluster=cluster))


def start_steps(evidence: Evidence) -> tuple[NextStep, ...]:
    """Return the step that follows a manual repair; none unless a member can be started on its data."""
    return (bootstrap_step(evidence.cluster, "Start etcd"),) if evidence.members_to_start else ()


def rebuild_step(cluster: Cluster, name: str, text: str) -> NextStep:
    """Return the step that replaces a member with a new one, which copies the data of the others."""
    return run_step(text, build_member_command(cluster, "replace-member", name))


def join_command(state: ClusterState, name: str, *options: str) -> Command:
    """Return the command that gives a host a new member of the serving cluster, whether that lists it or not."""
    is_listed = state.quorum is not None and name in state.quorum.membership_by_host
    return build_member_command(state.cluster, "replace-member" if is_listed else "add-member", name, *options)


def remove_member_step(cluster: Cluster, member_id: str, text: str) -> NextStep:
    """Return the step that removes an entry from the member list, given by its hexadecimal id."""
    return run_step(text, Command("etcdctl", "--", "member", "remove", member_id, cluster=cluster))


def describe_unconfirmed_blame(quorum: Quorum) -> tuple[str, ...]:
    """Explain why the advice is not to rebuild the members that a CORRUPT alarm names; one line for each."""
    names = [name for name in quorum.blamed_members if name not in quorum.corrupt_members]
    return tuple(f"etcd's alarm names {name}, but no majority of the members disagrees with it" for name in names)


def member_restore_step(state: ClusterState, name: str) -> NextStep:
    """Return the step that keeps the data of one member. During a CORRUPT alarm, that data has the alarm, too."""
    options = from_data_dir_args(name, state.facts[name].data_dir.path)
    overrides = ("--accept", Override.CORRUPT) if state.quorum and state.quorum.has_any_corrupt_alarm else ()
    return run_step(
        f"To keep the data of {name}, restore it on all members", state.restore_command(*options, *overrides)
    )


def list_hosts_to_keep_apart(state: ClusterState) -> list[str]:
    """Return the unreachable hosts whose members may be left behind by a majority that has started empty."""
    return [name for name in find_unstarted_founders(state.cluster, state.quorum) if name in state.unreachable_hosts]


def bring_back_steps(state: ClusterState) -> tuple[NextStep, ...]:
    """Return the step that brings the unreachable hosts back before a command; none if all respond."""
    if not state.unreachable_hosts:
        return ()
    text = f"Bring {join_names(state.unreachable_hosts)} back, if possible, and check again"
    if names := list_hosts_to_keep_apart(state):
        text += (
            f". Stop etcd on {join_names(names)} before it can reach the other members: these may have started empty, "
            "and etcd would merge the old data with theirs"
        )
    return (NextStep("bring-back", text, members=state.unreachable_hosts),)


def describe_newest_backup(backup: NewestBackup | None) -> tuple[Wording, ...]:
    """Return the details about what a restore could start from; none if there is no backup."""
    if backup is None or not backup.name:
        return ()
    return (f"newest backup: {backup.text}", *(error.message for error in backup.unreadable))


def list_store_options(backup: NewestBackup | None) -> tuple[str, ...]:
    """Return the options that restore without the stores that are not on this machine, if nothing else is unread."""
    errors = backup.unreadable if backup else ()
    if not backup or not backup.name or not errors or not all(isinstance(error, StoreElsewhere) for error in errors):
        return ()
    if len(backup.stores) == 1:
        return "--store", backup.stores[0]
    return "--accept", Override.OLDER_DATA  # so that a damaged copy can be fetched from another store


def require_store(advice: Advice, errors: Sequence[EtcdFlowsError], purpose: str = "") -> Advice:
    """Return the advice, with the errors of stores as details, and a step with their remedies.

    Args:
        purpose: Why the store is needed; it follows the word "since".
    """
    task = f"Bring the store back, since {purpose}" if purpose else "Bring the store back"
    if all(isinstance(error, UnusableNewerData) for error in errors):
        task = "Make the newer data in the store usable, if you can"
    # A store that can be reached from here is the better chance, and the next check leads to it.
    remedies = join_remedies([error for error in errors if not isinstance(error, StoreElsewhere)] or errors)
    step = NextStep("store", Message(f"{task}: ", remedies) if remedies else task)
    return advice.with_details(*(error.message for error in errors)).with_steps(step)


def add_prerequisites(evidence: Evidence, advice: Advice) -> Advice:
    """Return the advice, with the hosts, the store and the disk space without which its commands would be refused."""
    if advice.flows & _FLOWS_ON_ALL_HOSTS and "bring-back" not in advice.step_kinds:
        advice = advice.with_steps(*bring_back_steps(evidence.state))
    backup = evidence.backup
    if backup and backup.stores_missing and "store" not in advice.step_kinds and _stores_data(evidence, advice):
        advice = require_store(advice, backup.problems, "the data that is replaced is stored there")
    advice = _require_ca_key(evidence, advice)
    for flow in sorted(advice.flows):
        advice = _require_disk_space(evidence, advice, flow)
    return _require_stoppable_pods(evidence, advice)


def _require_ca_key(evidence: Evidence, advice: Advice) -> Advice:
    """Reinstalled hosts need certificates. A new cluster would otherwise get a new CA, which no client trusts."""
    cluster, facts = evidence.cluster, evidence.state.facts
    creates_cluster = "--from-snapshot" in advice.command.words
    if not evidence.lacks_ca_key or not (creates_cluster or advice.flows & {*_JOIN_FLOWS, "disaster-restore"}):
        return advice
    reachable = cluster.with_only_hosts(facts)
    if all(facts[host.name].file(host_cert_path(host, "peer")).present for host in reachable.hosts):
        return advice
    if not creates_cluster:
        remedy = missing_ca_key_remedy(reachable, facts)
        return advice.with_steps(NextStep("fix", Message("A host needs certificates, so ", remedy)))
    directory = shlex.quote(str(cluster.pki.state_dir))
    copy = f"install -d -m 700 {directory} && install -m 600 ca.crt ca.key {directory}"
    text = f"In the directory with your copy of the CA, run `{copy}`; without it, all clients need new certificates"
    return advice.with_steps(NextStep("fix", text))


def _require_stoppable_pods(evidence: Evidence, advice: Advice) -> Advice:
    """Add steps against other manifests of etcd, on the hosts whose members the advised command stops anyway."""
    state = evidence.state
    names = advice.members[:1] if advice.flow in _JOIN_FLOWS else ()
    if advice.flow == "disaster-restore":
        names = tuple(state.facts)
    for host in state.cluster.with_only_hosts(state.facts.keys() & names).hosts:
        for error in other_manifest_errors(host, state.facts[host.name]):
            advice = advice.with_details(*describe_reasons({host.name: error.message}))
            advice = advice.with_steps(*remedy_steps(error.remedy, [host.name]))
    return advice


def _stores_data(evidence: Evidence, advice: Advice) -> bool:
    if "disaster-restore" in advice.flows:
        return True
    if advice.flow == "bootstrap-cluster":
        return bool(evidence.hosts_with_unstored_data) and advice.members == evidence.hosts_with_unstored_data
    facts = evidence.state.facts
    return advice.flow in _JOIN_FLOWS and any(facts[name].data_dir.has_wal for name in advice.members if name in facts)


def _require_disk_space(evidence: Evidence, advice: Advice, flow: str) -> Advice:
    state = evidence.state
    if flow == "disaster-restore":
        backup_bytes = evidence.backup.db_bytes if evidence.backup else 0
        db_bytes = max([backup_bytes, *(facts.data_dir.database_bytes for facts in state.facts.values())])
        names, required_bytes = set(state.facts), required_bytes_to_restore(db_bytes)
    elif flow in _JOIN_FLOWS and state.quorum:
        names, required_bytes = set(advice.members[:1]), required_bytes_to_join(state.quorum.db_bytes)
    else:
        return advice
    shortages = {
        name: f"{state.cluster.host(name).paths.data_dir} has {format_size(free_bytes)} free"
        for name, facts in state.facts.items()
        if name in names and (free_bytes := facts.data_dir.free_bytes) is not None and free_bytes < required_bytes
    }
    if not shortages:
        return advice
    text = f"Free up disk space on {join_names(shortages)}: {flow} needs {format_size(required_bytes)}"
    step = NextStep("space", text, members=tuple(shortages))
    return advice.with_details(*describe_reasons(shortages)).with_steps(step)


def describe_stake(evidence: Evidence) -> str:
    """Say what the quorum means for clients; empty if it has not changed, or if that is unknown."""
    if evidence.is_quorum_lost:
        return "clients can't write until a majority of the members serves again"
    if evidence.is_seen_down:
        return f"{join_names(evidence.closed_members)}: connections from this machine to the client port are refused"
    unread_names = evidence.state.blocking_errors.keys() - evidence.state.facts.keys()
    if unread_names and not evidence.state.views:
        return "it is unknown whether the cluster serves, since hosts could not be checked"
    quorum = evidence.state.quorum
    if quorum is None or quorum.unlisted_voters or evidence.alarms:
        return ""
    absent_count = len(quorum.voters) - len(quorum.healthy)
    if not absent_count or evidence.state.views.keys() - quorum.healthy:  # a learner, or another cluster
        return ""
    # A member that we can't ask may serve nevertheless.
    serving = f"{len(quorum.healthy)} of {len(quorum.voters)} members are seen to serve"
    if quorum.tolerates_failures(absent_count + 1):
        return f"{serving}; the cluster would survive one more failure"
    return f"{serving}; one more failure may stop the cluster"
