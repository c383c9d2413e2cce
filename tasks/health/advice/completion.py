"""What is added to the advice of every row: what clients see, and what its commands need in order to succeed. Pure."""

import shlex
from dataclasses import replace

from tasks.base.messages import Message, Wording
from tasks.base.next_steps import NextStep
from tasks.base.output.units import format_size, format_time
from tasks.data.cluster.disk_space import required_bytes_for_data
from tasks.health.advice.data import list_missing_data_restores
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.membership import stop_members_left_behind
from tasks.health.advice.model import Advice
from tasks.health.advice.steps import (
    JOIN_FLOWS,
    bring_back_steps,
    describe_reasons,
    join_names,
    remedy_steps,
    require_store,
)
from tasks.machines.pki.plan import missing_ca_key_remedy
from tasks.machines.pki.renewal import host_cert_path

#: They need all hosts, or give up those that do not respond.
_FLOWS_ON_ALL_HOSTS = frozenset({"adopt-cluster", "destroy-cluster", "disaster-restore"})


def complete_advice(evidence: Evidence, advice: Advice) -> Advice:
    """Add what is the same for all rows."""
    headline = advice.headline
    if evidence.is_quorum_lost:
        headline = Message("QUORUM LOST: ", headline)
    elif evidence.is_seen_down:
        headline = Message("THE CLUSTER SEEMS TO BE DOWN. ", headline)
    elif any(alarm.kind == "CORRUPT" for alarm in evidence.alarms):
        headline = Message("The cluster refuses writes (alarm CORRUPT): ", headline)
    advice = replace(advice, headline=headline, stake=advice.stake or _describe_stake(evidence))
    advice = advice.with_details(*describe_reasons(evidence.failures))
    # Unless a copy is newer, a member is rebuilt first, which loses nothing; that must not hide missing writes.
    rebuilds_member = not advice.flows.isdisjoint(JOIN_FLOWS)
    if (missing := evidence.missing_data) and rebuilds_member and not evidence.newer_copies:
        advice = advice.with_details(missing.description)
        advice = advice.with_alternatives(*list_missing_data_restores(evidence, missing))
    return _add_prerequisites(evidence, stop_members_left_behind(evidence, advice))


def _add_prerequisites(evidence: Evidence, advice: Advice) -> Advice:
    """Return the advice, with the hosts, the store and the disk space without which its commands would be refused."""
    if advice.flows & _FLOWS_ON_ALL_HOSTS and "bring-back" not in advice.step_kinds:
        advice = advice.with_steps(*bring_back_steps(evidence.state))
    backup = evidence.backup
    if backup and backup.stores_missing and "store" not in advice.step_kinds and _stores_data(evidence, advice):
        advice = require_store(advice, backup.problems, "the data that is replaced is stored there")
    advice = _require_ca_key(evidence, advice)
    for flow in sorted(advice.flows):
        advice = _require_disk_space(evidence, advice, flow)
    return _mention_failed_runs(evidence, _remove_blockers(evidence, advice))


def _remove_blockers(evidence: Evidence, advice: Advice) -> Advice:
    """Name each error of a check that blocks an advised flow; add its remedy, unless a step may deal with it."""
    manual_steps = [step for step in advice.steps if step.kind not in ("run", "choose")]
    given_remedies = advice.remedies.union(str(step.text) for step in manual_steps)
    for flow in sorted(advice.flows):
        hosts_by_remedy = dict[Wording, dict[str, Wording]]()
        for error in evidence.blockers.get(flow, ()):
            hosts_by_remedy.setdefault(error.remedy or "correct that", {})[error.host or ""] = error.text
        for remedy, problems in hosts_by_remedy.items():
            reasons = (line.lstrip(": ") for line in describe_reasons(problems))
            advice = advice.with_details(*(Message(f"{flow} would be refused: ", reason) for reason in reasons))
            names = [name for name in problems if not any(name in step.members for step in manual_steps)]
            if names and str(remedy) not in given_remedies:
                advice = advice.with_steps(*remedy_steps(Message(f"For {flow}: ", remedy), filter(None, names)))
    return advice


def _mention_failed_runs(evidence: Evidence, advice: Advice) -> Advice:
    """A command that has just failed would fail again, unless the operator has removed the cause since."""
    for run in evidence.failed_runs:
        if any(run.is_repeated_by(step.command, evidence.cluster) for step in (*advice.steps, *advice.alternatives)):
            advice = advice.with_details(Message(f"{run.flow} failed at {format_time(run.ended_at)}: ", run.problem))
            if run.is_repeated_by(advice.command, evidence.cluster) and advice.step_kinds == {"run"}:
                text = Message(f"Deal with the failure of {run.flow} first: ", run.remedy or "correct the cause")
                advice = advice.with_steps(NextStep("fix", text))
    return advice


def _require_ca_key(evidence: Evidence, advice: Advice) -> Advice:
    """Reinstalled hosts need certificates. A new cluster would otherwise get a new CA, which no client trusts."""
    cluster, facts = evidence.cluster, evidence.state.facts
    creates_cluster = "--from-snapshot" in advice.command.words
    if not evidence.lacks_ca_key or not (creates_cluster or advice.flows & {*JOIN_FLOWS, "disaster-restore"}):
        return advice
    reachable = cluster.with_only_hosts(facts)
    if all(facts[host.name].file(host_cert_path(host, "peer")).present for host in reachable.hosts):
        return advice
    if not creates_cluster:
        remedy = missing_ca_key_remedy(reachable, facts)
        return advice.with_steps(NextStep("fix", Message("A host needs certificates, so ", remedy))).with_remedies(
            remedy
        )
    directory = shlex.quote(str(cluster.pki.state_dir))
    copy = f"install -d -m 700 {directory} && install -m 600 ca.crt ca.key {directory}"
    text = f"In the directory with your copy of the CA, run `{copy}`; without it, all clients need new certificates"
    return advice.with_steps(NextStep("fix", text))


def _stores_data(evidence: Evidence, advice: Advice) -> bool:
    if "disaster-restore" in advice.flows:
        return True
    if advice.flow == "bootstrap-cluster":
        return bool(evidence.hosts_with_unstored_data) and advice.members == evidence.hosts_with_unstored_data
    facts = evidence.state.facts
    return advice.flow in JOIN_FLOWS and any(facts[name].data_dir.has_wal for name in advice.members if name in facts)


def _require_disk_space(evidence: Evidence, advice: Advice, flow: str) -> Advice:
    state = evidence.state
    if flow == "disaster-restore":
        backup_bytes = evidence.backup.db_bytes if evidence.backup else 0
        db_bytes = max([backup_bytes, *(facts.data_dir.database_bytes for facts in state.facts.values())])
        names, required_bytes = set(state.facts), required_bytes_for_data(db_bytes)
    elif flow in JOIN_FLOWS and state.quorum:
        names, required_bytes = set(advice.members[:1]), required_bytes_for_data(state.quorum.db_bytes)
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


def _describe_stake(evidence: Evidence) -> str:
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
