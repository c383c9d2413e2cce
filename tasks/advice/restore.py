"""The advice for a cluster that has no quorum, and no host to wait for: a restore, or a bootstrap. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace

from tasks.advice.faults import (
    CHOOSE_DATA_STEP,
    member_restore_step,
    review_step,
    with_quorum_prefix,
    with_store_to_bring_back,
)
from tasks.advice.model import Advice
from tasks.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError
from tasks.messages import NO_CLUSTER, Command, Message, Options
from tasks.next_steps import NextStep, run_step
from tasks.output.units import format_time, plural
from tasks.overrides import Override
from tasks.timelines import rules


@dataclass(frozen=True)
class NewestBackup:
    """The newest backup.

    Args:
        name: Its name, as a value for ``--snapshot``; empty if there is none.
        as_of: Unix time of its data.
        verified: Whether it was opened or restored, and found valid.
        data_position: Timeline and revision of its data.
        problems: Why no backup is known: the stores do not respond, or have none.
        stores_empty: Whether all stores were read, and never had a snapshot.
        unreadable: Why stores, which may have newer data, can't be read; empty if all were.
        db_bytes: Size of its database.
        head_name: Name of the newest stored data, which a restore reads; that may be a safety snapshot.
    """

    name: str = ""
    as_of: float = 0.0
    verified: bool = False
    data_position: rules.DataVersion = (0, 0)
    problems: tuple[EtcdFlowsError, ...] = ()
    stores_empty: bool = False
    unreadable: tuple[EtcdFlowsError, ...] = ()
    db_bytes: int = 0
    head_name: str = ""

    @property
    def text(self) -> str:
        """Its time, whether it is verified, and whether there may be a newer one."""
        verification = "verified" if self.verified else "not verified yet"
        text = f"from {format_time(self.as_of)}, {verification}"
        return f"{text}; there may be a newer one" if self.unreadable else text


def advise_restore(state: ClusterState, backup: NewestBackup | None) -> Advice:
    """Advise a restore or a bootstrap.

    Args:
        state: In which the members that do not start on their data are ``damaged``.
        backup: None if no store is configured, or if it was not read.
    """
    hosts = state.observed.hosts
    with_data = tuple(host.name for host in hosts if _has_usable_data(state, host))
    without_data = tuple(host.name for host in hosts if host.name not in with_data)
    if not without_data:
        headline = f"A restore was interrupted while it held {', '.join(with_data)}; their data is still there."
        steps = _list_restore_steps(state, "the newest data")
        return Advice("restore", with_quorum_prefix(state, headline), steps, with_data)
    if with_data:
        count = f"{len(without_data)} of {plural(len(hosts), 'member')}"
        headline = f"No usable data on {count} ({', '.join(without_data)})."
        steps = _list_restore_steps(state, f"the newest data, from {', '.join(with_data)} or a backup")
        return Advice("restore", with_quorum_prefix(state, headline), steps, without_data)
    if state.damaged:
        steps = _list_restore_steps(state, "the newest data that can be read")
        headline = "QUORUM LOST: No member serves its data."
        return Advice("restore", headline, steps, without_data, details=_describe_newest_backup(backup))
    if state.has_used_data and any(host.ready for host in hosts):
        headline = "QUORUM LOST: A restore was interrupted before any member had started on its data."
        steps = _list_restore_steps(state, "the newest data, from the hosts or a backup")
        return Advice("restore", headline, steps, without_data)
    if with_older_data := [host.name for host in hosts if host.data]:
        details = (
            f"{', '.join(with_older_data)}: has data from before the last restore",
            *_describe_newest_backup(backup),
        )
        steps = _list_restore_steps(state, "the newest data, from the hosts or a backup")
        return Advice("restore", "QUORUM LOST: No member has current data.", steps, without_data, details=details)
    return _advise_on_empty_hosts(state, backup)


def _list_restore_steps(state: ClusterState, data: str | Message) -> tuple[NextStep, ...]:
    command = Command("disaster-restore", "--plan", cluster=state.cluster)
    if state.damaged:
        return review_step(state.damaged), run_step(Message("Otherwise restore ", data), command)
    return (run_step(Message("Restore ", data), command),)


def _advise_on_empty_hosts(state: ClusterState, backup: NewestBackup | None) -> Advice:
    cluster, names = state.cluster, tuple(host.name for host in state.cluster.hosts)
    is_new = not (cluster.is_externally_managed or any(host.runs for host in state.observed.hosts))
    if backup is None or backup.stores_empty:
        if is_new:
            creation = run_step("Create it", Command("bootstrap-cluster", "--plan", cluster=cluster))
            return Advice("bootstrap", "There is no cluster yet.", (creation,))
        steps = _list_restore_steps(state, Message("a snapshot from elsewhere, with ", Options("--file", "PATH")))
        return Advice("restore", "QUORUM LOST: No member has data, and there are no backups.", steps, names)
    if backup.problems:
        listing = run_step("List its backups", Command("snapshots list", cluster=cluster))
        advice = Advice("restore", "No member has data, and the backups can't be used now.", (listing,), names)
        return with_store_to_bring_back(advice, backup.problems)
    details = _describe_newest_backup(backup)
    if is_new:
        restore = run_step(
            "Create the cluster from the newest backup",
            Command("bootstrap-cluster", "--from-snapshot", "latest", "--plan", cluster=cluster),
        )
        creation = run_step(
            "To create an empty cluster instead",
            Command("bootstrap-cluster", "--accept", Override.EMPTY_CLUSTER, "--plan", cluster=cluster),
        )
        advice = Advice("restore", "No member has data.", (restore,), names, (creation,), details)
        if backup.unreadable:
            return with_store_to_bring_back(advice, backup.unreadable, "it may have newer data")
        return advice
    steps = _list_restore_steps(state, "the newest backup")
    return Advice("restore", "QUORUM LOST: No member has data.", steps, names, details=details)


def _describe_newest_backup(backup: NewestBackup | None) -> tuple[str | Message, ...]:
    if backup is None or not backup.name:
        return ()
    return (f"newest backup: {backup.text}", *(error.message for error in backup.unreadable))


def avoid_damaged_backup(state: ClusterState, advice: Advice, head_name: str) -> Advice:
    """Return the advice to restore the newest data; if its backup was just found damaged, with other data named.

    Args:
        head_name: Name of the newest stored data; empty if there is none.
    """
    failed_runs = {run.damaged_source: run for run in state.failed_runs if run.damaged_source}
    if head_name not in failed_runs or advice.flow not in ("disaster-restore", "bootstrap-cluster"):
        return advice
    name, damage = head_name, list[str | Message]()
    while run := failed_runs.pop(name, None):
        damage.append(Message(f"{name} can't be restored: ", run.summary))
        name = run.fallback
    restores = [member_restore_step(state, host.name) for host in state.observed.hosts if _has_usable_data(state, host)]
    if name and advice.flow == "bootstrap-cluster":
        command = Command("bootstrap-cluster", "--from-snapshot", name, "--plan", cluster=state.cluster)
        restores.append(run_step("Create the cluster from the backup before the damaged one", command))
    elif name:
        command = state.restore_command("--snapshot", name)
        restores.append(run_step("Restore the backup before the damaged one", command))
    advice = replace(advice, steps=advice.steps[:-1], details=tuple(damage))
    if len(restores) > 1:
        return advice.with_steps(CHOOSE_DATA_STEP).with_alternatives(*restores)
    from_file = NextStep("fix", Message("Restore a snapshot from elsewhere, with ", Options("--file", "PATH")))
    return advice.with_steps(restores[0] if restores else from_file)


def with_salvage(state: ClusterState, advice: Advice, backup: NewestBackup | None) -> Advice:
    """Return the advice to restore; with the last resort for each database that is newer than all intact copies.

    Args:
        state: In which the members that do not start on their data are ``damaged``.
    """
    if any(_has_usable_data(state, host) for host in state.observed.hosts):
        return advice
    has_backup = backup and backup.name and backup.head_name not in state.damaged_sources
    # Hosts report whole seconds: a write in the backup's own second may be later than the backup.
    backup_time = int(backup.as_of) if backup and has_backup else 0
    need = " and you need the writes after the backup" if has_backup else ""
    steps = [
        run_step(
            f"As the last resort, if the database of {name} is damaged{need}, salvage what can be read",
            build_salvage_command(state, name),
        )
        for name, facts in state.facts.items()
        if name in state.damaged and facts.data_dir.database_bytes and facts.data_dir.database_written >= backup_time
    ]
    return advice.with_alternatives(*steps)


def build_salvage_command(state: ClusterState, name: str) -> Command:
    """Return the command that salvages the data directory which a member uses."""
    source, cluster = f"{name}:{state.facts[name].data_dir.path}", state.cluster
    target = f"{cluster.name}-{name}-salvaged.db"
    return Command("salvage", source, target, "--cluster", cluster.cli_argument, cluster=NO_CLUSTER)


def _has_usable_data(state: ClusterState, host: rules.HostTimelineState) -> bool:
    """Whether the host has data of the current timeline, on its disk or in its running member."""
    return bool(dict(host.data).get(state.current_timeline_number) or host.unsaved)
