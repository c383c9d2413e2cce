"""What has to be done before an advised command can succeed. Pure; each function adds steps to the advice."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from statistics import mode

from tasks.advice.faults import describe_reasons, with_quorum_prefix, with_store_to_bring_back
from tasks.advice.model import Advice
from tasks.cluster import faults
from tasks.cluster.disk_space import required_bytes_to_join, required_bytes_to_restore
from tasks.cluster.failed_runs import FailedRun
from tasks.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError
from tasks.findings import Finding
from tasks.messages import Command, Message
from tasks.next_steps import NextStep, run_step
from tasks.output.units import format_size, format_time
from tasks.overrides import Override

#: Steps that correct a fault which was observed, and which is the likely reason why a command has failed.
_CORRECTION_KINDS = ("mount", "disk", "space", "fix")


def advise_on_blocked_connections(state: ClusterState, blocked: Sequence[Finding]) -> Advice:
    """Advise to restore the connections between members, without which no command can succeed.

    Args:
        blocked: One finding for each host and member that it does not reach; at least one.
    """
    headline = with_quorum_prefix(state, "Members are cut off from each other.")
    advice = Advice("connect", headline, members=_list_blocked_hosts(blocked))
    return with_blocked_connections(with_causes(state, advice), blocked)


def with_blocked_connections(advice: Advice, blocked: Sequence[Finding]) -> Advice:
    """Return the advice, with the connections that its commands check first."""
    names = _list_blocked_hosts(blocked)
    most_isolated = mode(finding.host for finding in blocked if finding.host)
    details = [Message(f"{most_isolated} ", finding.text) for finding in blocked if finding.host == most_isolated]
    text = f"Restore the connections from {', '.join(names)} (firewall, routes, addresses in the cluster file)"
    return advice.with_details(*details).with_steps(NextStep("connect", text, members=names))


def _list_blocked_hosts(blocked: Sequence[Finding]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(finding.host for finding in blocked if finding.host))


def with_separated_clusters(advice: Advice, blocked: Sequence[Finding]) -> Advice:
    """Return the advice on two clusters that are cut off from each other, with what its commands need first.

    They must not be connected while both run: after ``--force-new-cluster``, one makes the members of the other exit.
    """
    stop = NextStep("stop", "Stop etcd on the side whose data you give up; the sides must not meet while both run")
    return with_blocked_connections(advice.with_steps(stop), blocked)


def with_required_disk_space(state: ClusterState, advice: Advice, flows: Collection[str], backup_bytes: int) -> Advice:
    """Return the advice; for each flow that would be refused for lack of disk space, with how much is needed.

    Args:
        flows: Names of those among the flows of the advice that are to be considered.
        backup_bytes: Size of the database in the newest backup; 0 if unknown.
    """
    for flow in sorted(flows):
        if flow == "disaster-restore":
            db_bytes = max([backup_bytes, *(facts.data_dir.database_bytes for facts in state.facts.values())])
            names, required_bytes = set(state.facts), required_bytes_to_restore(db_bytes)
        elif flow in ("add-member", "replace-member") and state.quorum:
            names, required_bytes = set(advice.members[:1]), required_bytes_to_join(state.quorum.db_bytes)
        else:
            continue
        if shortages := _find_disk_shortages(state, names, required_bytes):
            text = f"Free up disk space on {', '.join(shortages)}: {flow} needs {format_size(required_bytes)}"
            advice = advice.with_details(*describe_reasons(shortages))
            advice = advice.with_steps(NextStep("space", text, members=tuple(shortages)))
    return advice


def _find_disk_shortages(state: ClusterState, names: Collection[str], required_bytes: int) -> dict[str, str]:
    return {
        name: f"{state.cluster.host(name).paths.data_dir} has {format_size(free_bytes)} free"
        for name, facts in state.facts.items()
        if name in names and (free_bytes := facts.data_dir.free_bytes) is not None and free_bytes < required_bytes
    }


def with_restore_options(state: ClusterState, advice: Advice, unreadable: Sequence[EtcdFlowsError]) -> Advice:
    """Return the advice; if it is to restore the newest data, with the options without which that would be refused.

    Args:
        unreadable: Why stores, which may have newer data, can't be used; empty if all were read.
    """
    cluster = state.cluster
    if (advice.command.name, advice.command.words) != ("disaster-restore", ("--plan",)):
        return advice
    options = ("--accept", Override.FAILED_START) if faults.depends_on_failed_start(state) else ()
    restore = replace(advice.steps[-1], command=Command("disaster-restore", *options, "--plan", cluster=cluster))
    advice = replace(advice, steps=(*advice.steps[:-1], restore))
    if not unreadable:
        return advice
    without_store = run_step(
        "Only if the store can't be brought back, restore without it",
        Command("disaster-restore", *options, "--accept", Override.OLDER_DATA, "--plan", cluster=cluster),
    )
    return with_store_to_bring_back(advice, unreadable, "it may have newer data").with_alternatives(without_store)


def with_required_store(state: ClusterState, advice: Advice, errors: Sequence[EtcdFlowsError]) -> Advice:
    """Return the advice while no store can be used; if one of its commands needs a store, with that first.

    Args:
        errors: Why no store can be used.
    """
    data_dirs = [state.facts[name].data_dir for name in advice.members if name in state.facts]
    replaces_data = bool(advice.alternatives) or any(data_dir.has_wal for data_dir in data_dirs)
    if advice.action in ("choose", "finish") or (advice.action == "replace" and replaces_data):
        return with_store_to_bring_back(advice, errors, "the data that is replaced is stored there")
    if advice.action == "respond" and "disaster-restore" in advice.flows:
        return with_store_to_bring_back(advice, errors, "a restore may need its backups")
    return advice


def with_causes(state: ClusterState, advice: Advice) -> Advice:
    """Return the advice, with what is known about the members that do not serve before all other details."""
    causes = describe_reasons(faults.list_causes(state))
    failed_start = state.last_failure_of("bootstrap-cluster")
    if failed_start and faults.depends_on_failed_start(state):  # only that run has read the log of a running member
        causes = (_describe_failed_run(failed_start), *causes)
    return replace(advice, details=(*causes, *advice.details))


def _describe_failed_run(run: FailedRun) -> Message:
    return Message(f"{run.flow} failed at {format_time(run.ended)}: ", run.summary)


def with_last_failure(state: ClusterState, advice: Advice) -> Advice:
    """Return the advice; if its command has just failed, with what has to change before it is run again."""
    run = state.last_failure_of(advice.flow)
    if run is None:
        return advice
    advice = advice.with_details(_describe_failed_run(run))
    if run.choices:
        choice = NextStep("choose", "Choose the data to restore")
        return replace(advice, steps=(*advice.steps[:-1], choice), alternatives=run.choices)
    if any(step.kind in _CORRECTION_KINDS for step in advice.steps):
        return advice
    return advice.with_remedy(run.remedy, task=f"Correct what made {run.flow} fail")


def without_damaged_sources(state: ClusterState, advice: Advice) -> Advice:
    """Return the advice without the alternatives to restore data that has just been found to be damaged."""
    for source, summary in state.damaged_sources.items():
        failed_commands = {state.restore_command(option, source) for option in ("--from-data-dir", "--snapshot")}
        alternatives = tuple(step for step in advice.alternatives if step.command not in failed_commands)
        if alternatives != advice.alternatives:
            advice = replace(
                advice.with_details(Message(f"{source} can't be restored: ", summary)), alternatives=alternatives
            )
    return advice
