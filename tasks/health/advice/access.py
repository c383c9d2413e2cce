"""The advice if this machine can't see the cluster as it is. Pure; :mod:`.diagnoses` has the conditions."""

from tasks.base.messages import Message
from tasks.base.next_steps import NextStep
from tasks.errors import AccessDenied, TransientHostError
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.health.advice.steps import describe_reasons, join_names, remedy_steps
from tasks.machines.etcd.errors import EtcdctlUnusable, LoginFailed, list_auth_steps
from tasks.machines.hosts.lock import UNTIL_LOCK_IS_FREE
from tasks.machines.hosts.programs import describe_missing_programs, format_install_remedy


def advise_on_lock(evidence: Evidence) -> Advice | None:
    """Advise to wait for another run: what the hosts report is true only for a moment."""
    if not evidence.lock_owner:
        return None
    return Advice(f"The cluster is locked by {evidence.lock_owner}.", (NextStep("wait", f"Wait {UNTIL_LOCK_IS_FREE}"),))


def advise_on_failed_login(evidence: Evidence) -> Advice | None:
    """Advise on members that report nothing without a login, which they reject."""
    errors = evidence.state.member_errors
    login_error = next((error for error in errors.values() if isinstance(error, LoginFailed)), None)
    if login_error is None or evidence.state.views:
        return None
    headline = Message("The state of the cluster is unknown, since ", login_error.message, ".")
    return Advice(headline, remedy_steps(login_error.remedy), tuple(errors))


def advise_on_refused_status(evidence: Evidence) -> Advice | None:
    """Advise on an authentication that refuses even the status, as in etcd 3.5.28 to 3.5.31 and 3.6.9 to 3.6.11.

    Users can be created only with a quorum, so members that are down come first.
    """
    errors = evidence.state.member_errors
    names = tuple(name for name in evidence.silent_members if isinstance(errors.get(name), AccessDenied))
    if not names or evidence.state.views:
        return None
    step, *alternatives = list_auth_steps(names)
    return Advice("etcd's authentication refuses etcd-flows.", (step,), names, tuple(alternatives))


def advise_on_unasked_members(evidence: Evidence) -> Advice | None:
    """Advise on members that no request has reached, or that have all refused it."""
    state = evidence.state
    if evidence.has_hosts:
        errors = state.blocking_errors
        if not errors or not all(isinstance(error, EtcdctlUnusable) for error in errors.values()):
            return None
        headline = f"{join_names(errors)} could not be asked, so the state of etcd there is unknown."
    else:
        errors = state.member_errors
        if state.views or any(isinstance(error, TransientHostError) for error in errors.values()):
            return None
        headline = "No member could be asked, so the state of the cluster is unknown."
    causes = describe_reasons({name: error.message for name, error in errors.items()})
    remedy = next((error.remedy for error in errors.values()), None)
    return Advice(headline, remedy_steps(remedy, errors), tuple(errors), details=causes)


def advise_on_no_response(evidence: Evidence) -> Advice | None:
    """Advise on a cluster of which nothing responds; most likely, this machine is cut off."""
    state = evidence.state
    names = tuple(member.name for member in evidence.cluster.members)
    if evidence.has_hosts:
        if len(state.unreachable_hosts) < len(names):
            return None
        steps = (
            NextStep("bring-back", "Check the network and DNS of this machine", members=names),
            NextStep("bring-back", "If the hosts are down, bring them back, and check again", members=names),
        )
        text = "If the hosts are lost, put new machines into the cluster file, and check again"
        replacement = NextStep("new-machine", text, members=names)
        return Advice("No host responds, so the state of the cluster is unknown.", steps, names, (replacement,))
    if state.views or evidence.is_quorum_lost:
        return None
    step = NextStep("bring-back", "Check the network of this machine, and whether etcd is running", members=names)
    return Advice("No member responds on its client port, so the state of the cluster is unknown.", (step,), names)


def advise_on_missing_programs(evidence: Evidence) -> Advice | None:
    """Advise to install what our scripts call: without it, no flow runs, and the other facts may be wrong."""
    member_facts = {
        name: facts
        for name, facts in evidence.state.facts.items()
        if facts.missing_tools and (facts.service.known or facts.data_dir.kind == "etcd" or facts.state)
    }
    if not member_facts:
        return None
    programs = sorted({program for facts in member_facts.values() for program in facts.missing_tools})
    names = tuple(member_facts)
    step = NextStep("fix", f"On {join_names(names)}, {format_install_remedy(programs)}", members=names)
    return Advice(f"{join_names(names)}: {describe_missing_programs(programs)}.", (step,), names)
