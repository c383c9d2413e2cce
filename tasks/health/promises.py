"""What "healthy" means: five promises, each of which is kept only with evidence (design.md#promises). Pure."""

from collections.abc import Iterable, Sequence

from tasks.base.findings import Finding
from tasks.base.messages import Message, Wording, join_messages
from tasks.base.output.promises import (
    CAN_BE_RESTORED,
    HAS_DATA,
    IS_BACKED_UP,
    SERVES,
    SURVIVES,
    Promise,
    PromiseName,
    PromiseState,
    combine_promises,
)
from tasks.base.output.units import plural
from tasks.health.advice.evidence import NewestBackup
from tasks.health.model import CheckResult
from tasks.health.observe import Observation

#: With fewer members, the others have no quorum when one fails.
MIN_MEMBERS_TO_SURVIVE = 3

#: What is said instead of "healthy" if the members need nothing, by the first promise that does not hold.
DATA_NOT_COMPARED = "serving, but the members' data was not compared"
BACKUPS_NEED_ATTENTION = "serving, but backups need attention"
_RESERVATIONS: dict[tuple[PromiseName, PromiseState], str] = {
    ("serves", "broken"): "not serving",
    ("serves", "unknown"): "not known to serve new clients",
    ("survives a failure", "broken"): "serving, but would not survive a failure",
    ("survives a failure", "unknown"): "serving, but may not survive a failure",
    ("has its data", "broken"): "serving, but without all of its data",
    ("has its data", "unknown"): DATA_NOT_COMPARED,
}


def describe_reservation(promises: Iterable[Promise], other_errors: Iterable[Finding] = ()) -> Wording:
    """Return what is said instead of "healthy"; empty if all promises hold, and no error lies outside them."""
    failed = [(promise.name, promise.state) for promise in promises if not promise.holds]
    parts = [_RESERVATIONS.get(key, BACKUPS_NEED_ATTENTION) for key in failed[:1]]
    return join_messages("; ", [*(error.summary for error in other_errors), *parts])


def judge_member_promises(observation: Observation, results: Sequence[CheckResult]) -> tuple[Promise, ...]:
    """Return what hosts, members and this machine show about the promises; of "is backed up", only that it is not."""
    judgements = [
        _judge_service(observation, results),
        _judge_survival(observation, results),
        _judge_data(observation, results),
        _judge_restore(observation),
    ]
    # While the members need a repair, the diagnosis says more about the next failure than its symptoms do.
    problems = [
        promise for promise in _judge_problems(results) if observation.advice.is_healthy or promise.name != SURVIVES
    ]
    # A cause is named rather than the lack of evidence that follows from it.
    return _select_worst([*problems, *judgements] if observation.advice.is_healthy else [*judgements, *problems])


def judge_store_promises(newest: NewestBackup | None, results: Sequence[CheckResult]) -> tuple[Promise, ...]:
    """Return what the stores alone show about the last two promises. A restore needs both them and the hosts."""
    restore = Promise(CAN_BE_RESTORED, "kept", "no kept backup is damaged, or has gone unread")
    if newest is None or not newest.name:
        state: PromiseState = "unknown" if newest and newest.unreadable else "broken"
        restore = Promise(CAN_BE_RESTORED, state, "there is no backup that can be used")
    backup = Promise(IS_BACKED_UP, "unknown", "the backups were not checked")
    if evidence := _list_evidence(results, IS_BACKED_UP):
        backup = Promise(IS_BACKED_UP, "kept", evidence[0])
    return _select_worst([backup, restore, *_judge_problems(results)])


def _judge_problems(results: Sequence[CheckResult]) -> list[Promise]:
    errors = [promise for result in results for promise in result.judge_promises("error")]
    return [*errors, *(promise for result in results for promise in result.judge_promises("warning"))]


def _select_worst(judgements: Sequence[Promise]) -> tuple[Promise, ...]:
    names = {promise.name for promise in judgements}
    return tuple(promise for promise in combine_promises(judgements) if promise.name in names)


def _list_evidence(results: Iterable[CheckResult], name: PromiseName) -> list[Wording]:
    return [finding.text for result in results if result.check.shows == name for finding in result.select("ok")]


def _judge_service(observation: Observation, results: Sequence[CheckResult]) -> Promise:
    if observation.evidence.is_quorum_lost:
        return Promise(SERVES, "broken", "there is no quorum")
    evidence = _list_evidence(results, SERVES)
    if not evidence or (observation.state and not observation.state.has_serving_majority):
        return Promise(SERVES, "unknown", observation.advice.headline)
    members = f"{len(observation.views)} of {plural(observation.member_count, 'member')}"
    return Promise(SERVES, "kept", Message(f"{members}; ", evidence[0]))


def _judge_survival(observation: Observation, results: Sequence[CheckResult]) -> Promise:
    advice, member_count = observation.advice, observation.member_count
    if not advice.is_healthy:  # the members were not looked at any further
        is_member_lost = bool(advice.members) and not observation.evidence.lock_owner
        return Promise(SURVIVES, "broken" if is_member_lost else "unknown", advice.headline)
    if member_count >= MIN_MEMBERS_TO_SURVIVE and (unseen_count := member_count - len(observation.views)) > 0:
        return Promise(SURVIVES, "unknown", f"{unseen_count} of its {member_count} members could not be checked")
    if observation.state and not _list_evidence(results, SURVIVES):
        return Promise(SURVIVES, "unknown", "it was not checked whether the members would start again")
    if member_count < MIN_MEMBERS_TO_SURVIVE:
        return Promise(SURVIVES, "not made", f"it has only {plural(member_count, 'member')}")
    if not observation.state:
        return Promise(SURVIVES, "not made", "only SSH shows whether the members would start again")
    return Promise(SURVIVES, "kept", "each member would start again, and could be replaced")


def _judge_data(observation: Observation, results: Sequence[CheckResult]) -> Promise:
    if not observation.views or observation.evidence.lock_owner:
        return Promise(HAS_DATA, "unknown", "the members' data was not compared")
    evidence = _list_evidence(results, HAS_DATA)
    for result in results:
        if HAS_DATA in result.check.skip_withdraws and (omissions := result.select("skipped")):
            return Promise(HAS_DATA, "not made", join_messages("; ", [*evidence, omissions[0].text]))
    return Promise(HAS_DATA, "kept", join_messages("; ", evidence or ["no copy is known to have writes that it lacks"]))


def _judge_restore(observation: Observation) -> Promise:
    if not observation.advice.is_healthy:
        reason = "the hosts were not checked for it, since the members need something else first"
        return Promise(CAN_BE_RESTORED, "unknown", reason)
    if not observation.state:
        evidence = "no kept backup is damaged, or has gone unread; without SSH, restore by hand"
        return Promise(CAN_BE_RESTORED, "kept", evidence)
    return Promise(CAN_BE_RESTORED, "kept", "a restore of the newest backup would not be refused")
