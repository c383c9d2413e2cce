"""The advice for members that serve: about their alarms, their data and their clients. Pure.

:mod:`tasks.health.advice.diagnoses` has the conditions.
"""

from collections.abc import Sequence
from dataclasses import replace

from tasks.base.messages import Command, Message
from tasks.base.next_steps import NextStep, run_step
from tasks.base.output.units import plural
from tasks.data.cluster.commands import build_confirmation_command, build_key_comparison_command
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import DataCopy, MissingData
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.health.advice.steps import (
    CHOOSE_DATA_STEP,
    bootstrap_step,
    describe_reasons,
    describe_unconfirmed_blame,
    join_names,
    member_restore_step,
    rebuild_step,
    remedy_steps,
    remove_member_step,
)
from tasks.machines.etcd.errors import is_auth_error, list_auth_steps
from tasks.machines.etcd.quota import format_still_full_remedy

COMPARE_KEYS = "on each member, read keys whose correct values you know (with `etcdctl get`)"


def advise_on_corrupt_alarm(evidence: Evidence) -> Advice | None:
    """Advise on a CORRUPT alarm of members without a majority; one about unreachable hosts has to wait for those."""
    state, quorum = evidence.state, evidence.state.quorum
    if quorum is None or not quorum.has_any_corrupt_alarm or evidence.member_to_rebuild:
        return None
    if quorum.agrees_despite_alarm:
        return None
    if quorum.corrupt_members and set(quorum.corrupt_members) <= set(state.unreachable_hosts):
        return None
    comparison = NextStep("fix", COMPARE_KEYS.capitalize(), members=quorum.healthy)
    sources = sorted(quorum.healthy, key=lambda name: name in {*state.damaged, *quorum.blamed_members})
    restores = tuple(member_restore_step(state, name) for name in sources)
    details = describe_unconfirmed_blame(quorum)
    return Advice(
        "no majority of its members agrees.", (comparison, CHOOSE_DATA_STEP), quorum.healthy, restores, details
    )


def advise_on_left_over_alarm(evidence: Evidence) -> Advice | None:
    """Advise to clear a CORRUPT alarm, but only if no voter is left that may have other data."""
    quorum = evidence.state.quorum
    if quorum is None or not quorum.agrees_despite_alarm or evidence.member_to_rebuild:
        return None
    if len(quorum.healthy) < len(quorum.voters) or evidence.data_difference:
        return None
    headline = "all voting members have the same data now."
    if learner := next((member for member in quorum.members if member.learner and member.client_urls), None):
        text = (
            f"Remove the learner {learner.name}: it was not compared, and other data on it would raise the alarm again"
        )
        return Advice(headline, (remove_member_step(evidence.cluster, learner.member_id, text),), quorum.healthy)
    steps = [run_step("Clear the alarm", Command("etcdctl", "--", "alarm", "disarm", cluster=evidence.cluster))]
    if evidence.have_compactions_differed:
        revision = max(member_hash.revision for member_hash in quorum.alarm_hashes.values())
        compaction = Command("etcdctl", "--", "compact", str(revision), cluster=evidence.cluster)
        reason = "The members differed at their last compaction, which etcd compares again: compact right after that"
        steps.append(NextStep("fix", Message(f"{reason}, with ", compaction)))
    rebuilds = tuple(
        rebuild_step(evidence.cluster, name, f"If the alarm returns, rebuild {name}, which it names")
        for name in quorum.blamed_members
    )
    return Advice(headline, tuple(steps), quorum.healthy, rebuilds)


def advise_on_full_database(evidence: Evidence) -> Advice | None:
    """Advise on a NOSPACE alarm. A higher quota is needed only for current keys, and takes all members."""
    state, cluster, alarms = evidence.state, evidence.cluster, evidence.alarms
    if {alarm.kind for alarm in alarms} != {"NOSPACE"} or evidence.member_to_rebuild:
        return None
    if evidence.has_hosts and state.quorum is None:
        return None
    full_ids = {alarm.member_id for alarm in alarms}
    names = tuple(name for name, status in state.statuses.items() if status.member_id in full_ids) or tuple(state.views)
    headline = f"DATABASE FULL on {join_names(names)}: the cluster refuses writes."
    missing_names = [member.name for member in cluster.members if member.name not in state.views]
    can_raise_quota = not missing_names and not cluster.is_externally_managed
    if evidence.is_full_without_history:
        details = ("the current keys fill it; there is no history to compact",)
        if can_raise_quota:
            change = NextStep("fix", "Raise etcd.quota in the cluster file")
            return Advice(headline, (change, bootstrap_step(cluster, "Apply the new quota")), names, details=details)
        full_bytes = max(status.db_bytes for status in state.statuses.values())
        remedy = format_still_full_remedy(cluster, full_bytes, missing_names)
        return Advice(headline, remedy_steps(remedy), names, details=details)
    text = "Free the space of old and deleted values"
    if not cluster.snapshots.stores:
        text += "; they are LOST, since no store for snapshots is configured"
    maintenance = run_step(text, Command("maintain-cluster", cluster=cluster))
    if not can_raise_quota:
        return Advice(headline, (maintenance,), names)
    bootstrap = Command("bootstrap-cluster", cluster=cluster)
    larger_quota = Message("To keep them in etcd, double etcd.quota in the cluster file, then run: ", bootstrap)
    return Advice(headline, (maintenance,), names, remedy_steps(larger_quota))


def advise_on_different_data(evidence: Evidence) -> Advice | None:
    """Advise on members whose hashes differ, although etcd has raised no alarm about them."""
    if evidence.data_difference is None:
        return None
    state, (finding, sides) = evidence.state, evidence.data_difference
    headline = Message("DATA DIFFERS: ", finding.text, ".")
    if state.quorum is None:
        return Advice(headline, remedy_steps(finding.remedy))
    details = tuple(side.description for side in sides)
    if not finding.host:
        steps = (NextStep("fix", COMPARE_KEYS.capitalize(), members=state.serving_members), CHOOSE_DATA_STEP)
        restores = tuple(member_restore_step(state, side.names[0]) for side in sides)
        return Advice(headline, steps, alternatives=restores, details=details)
    # etcd allows only one learner, and that can't be finished while the others disagree.
    learner = next((member for member in state.quorum.members if member.learner), None)
    if learner and learner != state.quorum.membership_by_host.get(finding.host):
        text = f"Remove the learner, since {finding.host} can't be rebuilt while one is listed"
        return Advice(headline, (remove_member_step(state.cluster, learner.member_id, text),), (finding.host,))
    rebuild = rebuild_step(state.cluster, finding.host, f"Rebuild {finding.host}; its data stays on its host")
    minorities = [side for side in sides if len(side.names) < state.quorum.majority]
    restores = tuple(_outvoted_restore_step(state, side.names[0]) for side in minorities)
    return Advice(headline, (rebuild,), (finding.host,), restores, details)


def _outvoted_restore_step(state: ClusterState, name: str) -> NextStep:
    text = f"If the others were reset, keep the OUTVOTED data of {name}, and restore it on all members"
    return replace(member_restore_step(state, name), text=text)


def advise_on_missing_data(evidence: Evidence) -> Advice | None:
    """Offer both ways out: to restore the writes that the cluster lacks, or to keep its data.

    The data with the higher revision comes first: a copy may be only what an emptied member has written on its own.
    """
    missing = evidence.missing_data
    if missing is None or not (restores := list_missing_data_restores(evidence, missing)):
        return None
    cluster, heads, serving = evidence.cluster, missing.heads, missing.serving
    confirmation = run_step("If the cluster's data is right, confirm that", build_confirmation_command(cluster))
    headline = f"{'DATA MISSING' if missing.is_certain else 'DATA NOT VERIFIED'}: {missing.description}."
    comparisons = tuple(
        f"to see which keys of {head.name} the cluster lacks, without changing any: "
        + build_key_comparison_command(cluster, head.name)
        for head in (*heads, *missing.outvoted)
        if head.is_stored
    )
    alternatives = (*restores, confirmation)
    if serving and all(head.revision < serving.revision for head in heads):
        alternatives = (confirmation, *restores)
    alternatives += tuple(_list_restores(evidence, missing.outvoted, missing))
    return Advice(headline, (CHOOSE_DATA_STEP,), alternatives=alternatives, details=comparisons)


def list_missing_data_restores(evidence: Evidence, missing: MissingData) -> list[NextStep]:
    """Return one step for each copy with writes that the cluster lacks."""
    return _list_restores(evidence, missing.heads, missing)


def _list_restores(evidence: Evidence, copies: Sequence[DataCopy], missing: MissingData) -> list[NextStep]:
    steps = []
    for copy in copies:
        subject = f"{copy.name} ({missing.explain(copy)})"
        if evidence.has_hosts:
            text = f"To REPLACE all of the cluster's data, which is stored first, with {subject}"
            steps.append(run_step(text, evidence.state.restore_command(*copy.restore_options)))
        elif copy.is_stored:
            text = f"To fetch {subject}, which you then restore on all members with etcdutl"
            steps.append(run_step(text, Command("snapshots fetch", copy.name, cluster=evidence.cluster)))
    return steps


def advise_on_health_errors(evidence: Evidence) -> Advice | None:
    """Advise the first remedy of the errors about members that no other diagnosis explains."""
    errors = evidence.health_errors
    if not errors:
        return None
    first = next((error for error in errors if error.remedy), errors[0])
    names = (first.host,) if first.host else ()
    headline = Message(first.summary, ".")
    view = evidence.state.views.get(first.host or "")
    if first.check == "access" and view and is_auth_error(view.refused):
        step, *alternatives = list_auth_steps(names)
        return Advice(headline, (step,), names, tuple(alternatives))
    return Advice(headline, remedy_steps(first.remedy, names), names)


def advise_on_unknown_state(evidence: Evidence) -> Advice | None:
    """Say that the cluster is not healthy, if nothing explains why."""
    state = evidence.state
    names = tuple(host.name for host in state.observed.hosts if host.name not in state.serving_members)
    if not evidence.has_hosts or (state.quorum and evidence.recovery == "healthy"):
        return None
    details = describe_reasons({name: error.message for name, error in state.member_errors.items()})
    step = NextStep("review", "Check again; if it stays so, find the cause in the logs of the members", members=names)
    return Advice("The members are no healthy cluster, and nothing shows why.", (step,), names, details=details)


def describe_healthy_cluster(evidence: Evidence) -> Advice:
    """Say that nothing has to be done."""
    return Advice(f"healthy ({len(evidence.state.views)}/{plural(evidence.member_count, 'member')})")
