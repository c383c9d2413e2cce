"""The advice for what has to be corrected by hand before any flow can help. Pure."""

from __future__ import annotations

from dataclasses import replace

from tasks.advice.faults import bootstrap_step, describe_reasons, with_hosts_to_bring_back
from tasks.advice.model import Advice
from tasks.cluster.quorum import Quorum
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.etcd.errors import EtcdctlUnusable
from tasks.messages import Command, Message
from tasks.next_steps import NextStep, run_step
from tasks.output.units import plural


def advise_manual_fix(state: ClusterState) -> Advice | None:
    """Advise on hosts that no flow may change, unlisted members and unmounted disks; None if there are none."""
    if state.blocking_errors:
        return _advise_on_blocking_errors(state)
    if state.quorum and state.quorum.unlisted_voters:
        return _advise_on_unlisted_voters(state.cluster, state.quorum)
    if state.unmounted:
        names, mount_points = tuple(state.unmounted), ", ".join(dict.fromkeys(state.unmounted.values()))
        text = "Mount it: its data may be the newest. If the disk is broken, mount a new, empty one there"
        steps = (NextStep("mount", text, members=names), bootstrap_step(state, "Start etcd"))
        return Advice("mount", f"DATA DISK NOT MOUNTED on {', '.join(names)} ({mount_points}).", steps, names)
    return None


def remove_member_step(cluster: Cluster, member_id: str, text: str) -> NextStep:
    """Return the step that removes an entry from the member list, given by its hexadecimal id."""
    return run_step(text, Command("etcdctl", "--", "member", "remove", member_id, cluster=cluster))


def _advise_on_blocking_errors(state: ClusterState) -> Advice:
    errors = state.blocking_errors
    problems = describe_reasons({name: error.message for name, error in errors.items()})
    advice = Advice("fix", f"{', '.join(errors)} can't be managed now.", members=tuple(errors), details=problems)
    if all(isinstance(error, EtcdctlUnusable) for error in errors.values()):
        advice = replace(
            advice, headline=f"{', '.join(errors)} could not be asked, so the state of etcd there is unknown."
        )
    elif len(problems) == 1:
        advice = replace(advice, headline=Message(problems[0], "."), details=())
    names_by_remedy = dict[str | Message | None, tuple[str, ...]]()
    for name, error in errors.items():
        if not error.steps:
            names_by_remedy[error.remedy] = (*names_by_remedy.get(error.remedy, ()), name)
    for remedy, names in reversed(names_by_remedy.items()):
        on_hosts = Message(f"for {', '.join(names)}: ", remedy) if remedy and len(problems) > 1 else remedy
        advice = advice.with_remedy(on_hosts, names)
    if error_with_steps := _select_error_with_steps(state):
        advice = advice.with_steps(*error_with_steps.steps).with_alternatives(*error_with_steps.alternatives)
    return with_hosts_to_bring_back(state, advice) if advice.command else advice


def _select_error_with_steps(state: ClusterState) -> EtcdFlowsError | None:
    """Their commands are for the whole cluster. A host without data decides: it keeps the others from continuing."""
    names = [name for name, error in state.blocking_errors.items() if error.steps]
    names.sort(key=lambda name: name in state.facts and state.facts[name].data_dir.has_wal)
    return state.blocking_errors[names[0]] if names else None


def _advise_on_unlisted_voters(cluster: Cluster, quorum: Quorum) -> Advice:
    if never_started := [voter.member_id for voter in quorum.unlisted_voters if not voter.client_urls]:
        tolerated_failures = max(0, len(quorum.voters) - len(never_started) - quorum.majority)
        headline = (
            f"{', '.join(never_started)} has a vote, but has never started: the cluster tolerates "
            f"{plural(tolerated_failures, 'failure')} now."
        )
        keeping = NextStep("fix", "To keep it, add its host to the cluster file, and replace it")
        return Advice("fix", headline, (remove_member_step(cluster, never_started[0], "Remove it"),), (), (keeping,))
    others = ", ".join(voter.name or voter.member_id for voter in quorum.unlisted_voters)
    headline = f"The cluster has members that are not in the cluster file: {others}."
    advice = Advice("fix", headline, (NextStep("fix", "Add them to the file"),))
    if name := quorum.unlisted_voters[0].name:
        command = cluster.member_change_command("remove-member", name)
        return advice.with_alternatives(NextStep("fix", f"To remove {name}, add it to the file, then run", command))
    return advice
