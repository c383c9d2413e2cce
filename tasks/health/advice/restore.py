"""The advice for a cluster that only a restore, or a bootstrap, gives a quorum. Pure.

:mod:`tasks.health.advice.diagnoses` has the conditions.
"""

from dataclasses import replace

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.next_steps import NextStep, run_step
from tasks.base.output.units import plural
from tasks.base.overrides import Override
from tasks.data.cluster import faults
from tasks.data.cluster.commands import build_salvage_command
from tasks.data.cluster.fencing import describe_fencing, list_addresses, members_outside_cluster_file
from tasks.data.cluster.state import ClusterState
from tasks.errors import StoreElsewhere, join_remedies
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.advice.model import Advice
from tasks.health.advice.steps import (
    bootstrap_step,
    describe_newest_backup,
    describe_reasons,
    join_names,
    list_store_options,
    member_restore_step,
    recheck_step,
    require_store,
)
from tasks.machines.hosts.service_logs import is_database_outdated, is_publish_timeout

_FILE_OPTION = Options("--file", "PATH")
_RESTORE_WITHOUT_LOG = (
    "The write-ahead log can't be used: restore the newest data, which may be a database without it. That has no "
    "checksum, and lacks writes that were only in the log"
)


def advise_on_changed_addresses(evidence: Evidence) -> Advice | None:
    """Advise to restore the members' own data at the addresses in the cluster file."""
    if not faults.have_all_addresses_changed(evidence.state):
        return None
    headline = "All members have other addresses in the cluster file than they know of each other."
    advice = Advice(headline, members=tuple(evidence.state.facts), details=("only a quorum could update those",))
    text = "If the cluster file is right, restore the members' own newest data at the new addresses"
    return _add_restore(evidence, advice, text)


def advise_on_blocking_voters(evidence: Evidence) -> Advice | None:
    """Advise on voters that were added and have never started, without which there is no quorum."""
    state = evidence.state
    voters = faults.find_blocking_voters(state)
    if not voters or state.unreachable_hosts or len(_list_members_with_data(evidence)) < state.cluster.quorum:
        return None
    names = "; ".join(f"{voter.member_id} at {', '.join(voter.peer_urls)}" for voter in voters)
    headline = f"The member {names} was added, but has never started, and its vote is missing."
    start = NextStep("fix", "If that address is right, start that member there, and add it to the cluster file")
    advice = Advice(headline, alternatives=(start,), details=("only a quorum could remove it",))
    return _add_restore(evidence, advice, "Restore the members' own newest data, which lists only them")


def advise_on_log_behind_database(evidence: Evidence) -> Advice | None:
    """Advise to restore the only member if it skips its own writes.

    etcd cuts a torn log off, and then ignores each new entry whose index its database has already seen.
    """
    names = evidence.silent_members
    probe = evidence.probes.get(names[0]) if names and len(evidence.cluster.hosts) == 1 else None
    if probe is None or probe.metrics is None or not is_publish_timeout(probe.last_error):
        return None
    if not probe.metrics.has_leader or probe.metrics.is_applying:
        return None
    headline = (
        f"etcd on {names[0]} ignores its own writes, as it does if its log has lost entries that its database has."
    )
    advice = Advice(headline, members=names, details=describe_reasons(evidence.last_errors))
    options = ("--accept", Override.FAILED_START, "--accept", Override.NO_CHECKSUM)
    return _add_restore(evidence, advice, _RESTORE_WITHOUT_LOG, *options)


def _needs_restore(evidence: Evidence) -> bool:
    return evidence.recovery in ("restore", "bring the store back")


def _list_members_with_data(evidence: Evidence) -> tuple[str, ...]:
    """Return the members with undamaged data of the current timeline, on their disk or in their running process."""
    current = evidence.state.current_timeline_number
    return tuple(
        host.name
        for host in evidence.state.observed.hosts
        if host.name not in evidence.damaged_members and (dict(host.data).get(current) or host.unsaved)
    )


def advise_on_unfinished_control_plane(evidence: Evidence) -> Advice | None:
    """Advise to resume the restore of a control plane, unless its members need something else first."""
    names, cluster = evidence.unfinished_nodes, evidence.cluster
    if not names:
        return None
    headline = f"The restore of the control plane is unfinished on {join_names(names)}."
    if evidence.recovery == "healthy":
        return Advice(headline, (bootstrap_step(cluster, "Finish it"),), names)
    if evidence.state.has_used_data:
        return None
    command = Command("bootstrap-cluster", "--from-snapshot", "latest", "--plan", cluster=cluster)
    return Advice(headline, (run_step("No member was started: run it again, with the same options", command),), names)


def advise_on_held_members(evidence: Evidence) -> Advice | None:
    """Advise to repeat a restore that has stopped the members, and has started none."""
    state, hosts = evidence.state, evidence.timelines.hosts
    if not _needs_restore(evidence):
        return None
    names, with_data = tuple(host.name for host in hosts), _list_members_with_data(evidence)
    if with_data == names:
        held_names = join_names(host.name for host in hosts if host.held)
        headline = f"A restore was interrupted while it held {held_names}; their data is still there."
        return _add_restore(evidence, Advice(headline, members=names), "Restore the newest data")
    has_only_prepared_data = any(host.ready for host in hosts) and not with_data and not evidence.damaged_members
    if not has_only_prepared_data or not state.has_used_data:
        return None
    advice = Advice("A restore was interrupted before any member had started on its data.", members=names)
    return _add_restore(evidence, advice, "Restore the newest data, from the hosts or a backup")


def advise_on_lost_majority(evidence: Evidence) -> Advice | None:
    """Advise to restore if some members have their data, but too few for a quorum."""
    hosts, with_data = evidence.timelines.hosts, _list_members_with_data(evidence)
    if not _needs_restore(evidence) or not with_data:
        return None
    names = tuple(host.name for host in hosts if host.name not in with_data)
    headline = f"No usable data on {len(names)} of {plural(len(hosts), 'member')} ({join_names(names)})."
    text = f"Restore the newest data, from {join_names(with_data)} or a backup"
    advice = Advice(headline, members=names, details=describe_newest_backup(evidence.backup))
    return _add_restore(evidence, advice, text)


def advise_on_unusable_data(evidence: Evidence) -> Advice | None:
    """Advise to restore if hosts have data, but none that a member can serve."""
    if not _needs_restore(evidence):
        return None
    hosts, details = evidence.timelines.hosts, describe_newest_backup(evidence.backup)
    names = tuple(host.name for host in hosts)
    has_only_databases = _has_only_databases(evidence.state)
    if evidence.damaged_members or has_only_databases:
        details = (*describe_reasons(evidence.failures), *details)
        advice = Advice("No member can serve its data.", members=names, details=details)
        if has_only_databases:
            advice = _add_restore(evidence, advice, _RESTORE_WITHOUT_LOG, "--accept", Override.NO_CHECKSUM)
        else:
            advice = _add_restore(evidence, advice, "Restore the newest data that can be read")
        return advice.with_alternatives(*_list_salvage_steps(evidence))
    if with_older_data := [host.name for host in hosts if host.data]:
        details = (f"{join_names(with_older_data)}: has data from before the last restore", *details)
        advice = Advice("No member has current data.", members=names, details=details)
        return _add_restore(evidence, advice, "Restore the newest data, from the hosts or a backup")
    return None


def _has_only_databases(state: ClusterState) -> bool:
    """Whether all data that members use is a database whose log is unusable; such a database has no checksum."""
    with_data = [facts for facts in state.facts.values() if facts.data_dir.has_data]
    return bool(with_data) and all(map(faults.has_only_database, with_data))


def _is_new(evidence: Evidence) -> bool:
    """Whether no host has ever been a member."""
    if evidence.cluster.is_externally_managed or _list_hosts_with_left_data(evidence):
        return False
    return not any(host.runs for host in evidence.timelines.hosts)


def _list_hosts_with_left_data(evidence: Evidence) -> list[str]:
    """Return the hosts that still have the data of a member that was replaced or removed."""
    return [
        name
        for name, facts in evidence.state.facts.items()
        if any(directory.replaced and directory.has_data for directory in facts.data_dir.all)
    ]


def advise_on_new_hosts(evidence: Evidence) -> Advice | None:
    """Advise to create a cluster of which there is no trace."""
    if not _needs_restore(evidence) or not _is_new(evidence) or (evidence.backup and not evidence.backup.stores_empty):
        return None
    creation = run_step("Create it", Command("bootstrap-cluster", "--plan", cluster=evidence.cluster))
    return Advice("There is no cluster yet.", (creation,))


def advise_on_empty_hosts(evidence: Evidence) -> Advice | None:
    """Advise on a cluster whose data is only in its backups, if anywhere."""
    if not _needs_restore(evidence):
        return None
    cluster, backup = evidence.cluster, evidence.backup
    names = tuple(host.name for host in cluster.hosts)
    if backup is None or backup.stores_empty:
        advice = Advice("No member has data, and there are no backups.", members=names)
        if left_names := _list_hosts_with_left_data(evidence):
            text = f"Restore the data that a replaced or removed member has left on {join_names(left_names)}"
            return _add_restore(evidence, advice, text)
        return _add_restore(evidence, advice, Message("Restore a snapshot from elsewhere, with ", _FILE_OPTION))
    if backup.problems:
        listing = run_step("List its backups", Command("snapshots list", cluster=cluster))
        next_step = recheck_step(cluster) if backup.unreadable else listing
        advice = Advice("No member has data, and the backups can't be used now.", (next_step,), names)
        from_file = NextStep("fix", Message("If they are lost, restore a snapshot from elsewhere, with ", _FILE_OPTION))
        advice = require_store(advice, backup.problems).with_alternatives(from_file)
        return _offer_empty_cluster(cluster, advice) if backup.has_snapshots and _is_new(evidence) else advice
    advice = Advice("No member has data.", members=names, details=describe_newest_backup(backup))
    # A restore also reads databases that have no log.
    has_files = any(directory.has_data for facts in evidence.state.facts.values() for directory in facts.data_dir.all)
    if not has_files and not backup.unreadable:
        advice = replace(advice, stake="no client is served; whatever was written after the newest backup is lost")
    if not _is_new(evidence):
        return _add_restore(evidence, advice, "Restore the newest backup")
    return _add_bootstrap_from_backup(evidence, advice, backup)


def _add_bootstrap_from_backup(evidence: Evidence, advice: Advice, backup: NewestBackup) -> Advice:
    """Advise on hosts that were reinstalled, or that take the place of others."""
    cluster, source = evidence.cluster, ("--from-snapshot", "latest")
    text = "Create the cluster from the newest backup"
    if old_members := members_outside_cluster_file(cluster, backup.members):
        machines = join_names(list_addresses(old_members)) or "those machines"
        fencing = f"The backup is of other machines. If these hosts replace them: {describe_fencing(machines)}"
        advice = advice.with_steps(NextStep("stop", fencing))
        options = (*source, "--accept", Override.OLD_MEMBERS_OFF)
        advice = _add_restore(evidence, advice, text, *options, flow="bootstrap-cluster")
    else:
        advice = replace(advice, headline="THE CLUSTER IS DOWN. No member has data.")
        advice = _add_restore(evidence, advice, text, *source, flow="bootstrap-cluster")
    return _offer_empty_cluster(cluster, advice)


def _offer_empty_cluster(cluster: Cluster, advice: Advice) -> Advice:
    creation = Command("bootstrap-cluster", "--accept", Override.EMPTY_CLUSTER, "--plan", cluster=cluster)
    return advice.with_alternatives(run_step("To create an empty cluster instead", creation))


def _add_restore(
    evidence: Evidence, advice: Advice, text: Wording, *options: str, flow: str = "disaster-restore"
) -> Advice:
    """Add the step that restores the newest data, and what it needs if a store that may have that can't be read."""
    cluster, backup = evidence.cluster, evidence.backup
    store_options = list_store_options(backup)
    restore = Command(flow, *options, *store_options, "--plan", cluster=cluster)
    if backup is None or not backup.unreadable:
        return advice.with_steps(run_step(text, restore))
    if store_options:
        risk = f"; backups that never reached the store {' or '.join(backup.stores)} are missed"
        search = NextStep("store", Message("To look for such backups first: ", join_remedies(backup.unreadable)))
        return advice.with_steps(run_step(Message(text, risk), restore)).with_alternatives(search)
    # If a store stays away, the restore needs an option, which the next check knows.
    is_any_elsewhere = any(isinstance(error, StoreElsewhere) for error in backup.unreadable)
    advice = advice.with_steps(recheck_step(cluster) if is_any_elsewhere else run_step(text, restore))
    advice = require_store(advice, backup.unreadable, "it may have newer data")
    without_stores = Command(flow, *options, "--accept", Override.OLDER_DATA, "--plan", cluster=cluster)
    return advice.with_alternatives(_give_up_stores_step(backup, without_stores))


def _give_up_stores_step(backup: NewestBackup, restore: Command) -> NextStep:
    lost_stores = [error for error in backup.unreadable if isinstance(error, StoreElsewhere)]
    if backup.stores_missing and len(lost_stores) == len(backup.unreadable):  # the previous data needs a store
        return NextStep("fix", f"Only {lost_stores[0].new_start}; then restore without its backups", restore)
    return run_step("Only if the store can't be brought back, restore without it", restore)


def _list_salvage_steps(evidence: Evidence) -> list[NextStep]:
    """The last resort for each database that is newer than the newest backup."""
    backup = evidence.backup or NewestBackup()
    need = " and you need the writes after the backup" if backup.name else ""
    return [
        run_step(
            f"As the last resort, if the database of {name} is damaged{need}, salvage what can be read",
            build_salvage_command(evidence.state, name),
        )
        for name, facts in evidence.state.facts.items()
        if name in evidence.damaged_members
        and facts.data_dir.database_bytes
        and not is_database_outdated(facts.service.failure)  # such as the empty one that etcd creates for a lost one
        # Hosts report whole seconds: a write in the backup's own second may be later than the backup.
        and facts.data_dir.database_written >= int(backup.as_of)
    ]


def list_other_sources(state: ClusterState, fallback: str) -> tuple[list[NextStep], list[NextStep]]:
    """Return the steps and the alternatives for a restore that has found the newest backup damaged.

    A check does not verify backups, so only that restore knows of the damage.

    Args:
        fallback: Name of the newest stored state that does not need that backup; empty if there is none.
    """
    evidence = Evidence(state)
    restores = [member_restore_step(state, name) for name in _list_members_with_data(evidence)]
    if fallback:
        command = state.restore_command("--snapshot", fallback)
        restores.append(run_step("Restore the backup before the damaged one", command))
    if len(restores) > 1:
        return [NextStep("choose", "Choose the data to restore")], restores
    from_file = NextStep("fix", Message("Restore a snapshot from elsewhere, with ", _FILE_OPTION))
    return restores or [from_file], _list_salvage_steps(evidence)


def advise_on_stopped_clients(evidence: Evidence) -> Advice | None:
    """Advise to start the clients before a member is rebuilt, which may take long."""
    if not evidence.are_hooks_due or evidence.recovery != "replace":
        return None
    headline = "A majority of the members serves, but their clients may still be stopped after a restore."
    return Advice(headline, (bootstrap_step(evidence.cluster, "Start the clients; that says what to repair next"),))


def advise_on_unfinished_restore(evidence: Evidence) -> Advice | None:
    """Advise to finish a restore whose members serve."""
    if evidence.recovery != "healthy":
        return None
    if evidence.pending_hooks:
        headline = "The members are healthy, but their clients may still be stopped after a restore."
        return Advice(headline, (bootstrap_step(evidence.cluster, "Start the clients"),))
    if names := evidence.hosts_with_unstored_data:
        headline = (
            "The members serve, but a restore is unfinished: the last writes before it may be only on "
            f"{join_names(names)}."
        )
        step = bootstrap_step(evidence.cluster, "Store them as a snapshot, which restarts no member")
        return Advice(headline, (step,), names)
    return None
