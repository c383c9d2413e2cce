"""What "healthy" means: five promises, each of which is kept only with evidence (design.md#promises). Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tasks.base.findings import Finding
from tasks.base.host_names import format_host_names
from tasks.base.messages import Message, Wording, join_messages
from tasks.base.output.promises import Promise, PromiseName, PromiseState
from tasks.base.output.units import plural
from tasks.data.cluster.restart import RESTART_CHECK
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.health.checks.backups import BackupCheck, StoreCheck
from tasks.health.checks.survival import (
    CLIENT_PORT_CHECK,
    CONNECTIVITY_CHECK,
    MIN_MEMBERS_TO_SURVIVE,
    PREFLIGHT_CHECK,
    REPLACEMENT_CHECK,
)

#: The checks whose errors break the promise to survive a failure. Warnings of the first ones make it unknown.
_SURVIVAL_CHECKS = (RESTART_CHECK, PREFLIGHT_CHECK, CONNECTIVITY_CHECK, REPLACEMENT_CHECK)
_HOST_CHECKS = ("reachable", "service", "settings", "disk", "member", "membership", "voters", "certificates", "drift")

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


def judge_members(
    evidence: Evidence, advice: Advice, findings: Sequence[Finding], backups: BackupCheck
) -> tuple[Promise, ...]:
    """Return what hosts, members and this machine show about the promises; nothing about "is backed up".

    Args:
        findings: The findings of all checks.
    """
    return (
        _judge_service(evidence, advice, findings),
        _judge_survival(evidence, advice, findings),
        _judge_data(evidence, findings, backups),
        _judge_restore(evidence, advice, findings, backups),
    )


def judge_stores(stores: StoreCheck) -> tuple[Promise, ...]:
    """Return what the stores alone show about the last two promises. A restore needs both them and the hosts."""
    return _judge_backups(stores), _judge_stored_data(stores)


def describe_reservation(promises: Iterable[Promise]) -> str:
    """Return what is said instead of "healthy"; empty if all promises hold."""
    for promise in promises:
        if not promise.holds:
            return _RESERVATIONS.get((promise.name, promise.state), BACKUPS_NEED_ATTENTION)
    return ""


def _select(findings: Iterable[Finding], level: str, checks: Sequence[str] = ()) -> list[Finding]:
    return [finding for finding in findings if finding.level == level and (not checks or finding.check in checks)]


def _select_problems(findings: Sequence[Finding]) -> list[Finding]:
    return [*_select(findings, "error"), *_select(findings, "warning")]


def _describe_first(findings: Sequence[Finding]) -> Wording:
    """The first finding, with all hosts that share it."""
    text = findings[0].text
    hosts = sorted({finding.host for finding in findings if finding.host and finding.text == text})
    return Message(f"{format_host_names(hosts)}: ", text) if hosts else text


def _judge_service(evidence: Evidence, advice: Advice, findings: Sequence[Finding]) -> Promise:
    if evidence.is_quorum_lost:
        return Promise("serves", "broken", "there is no quorum")
    if errors := _select(findings, "error", ("alarms", "access")):
        return Promise("serves", "broken", _describe_first(errors))
    leader = _select(findings, "ok", ("leader",))
    if not leader or (evidence.has_hosts and not evidence.state.has_serving_majority):
        return Promise("serves", "unknown", advice.headline)
    if warnings := _select(findings, "warning", (CLIENT_PORT_CHECK,)):
        return Promise("serves", "unknown", _describe_first(warnings))
    members = f"{len(evidence.state.views)} of {plural(len(evidence.cluster.members), 'member')}"
    return Promise("serves", "kept", Message(f"{members}; ", leader[0].text))


def _judge_survival(evidence: Evidence, advice: Advice, findings: Sequence[Finding]) -> Promise:
    name: PromiseName = "survives a failure"
    member_count = len(evidence.cluster.members)
    if not advice.is_healthy:  # the members were not looked at any further
        is_member_lost = bool(advice.members) and not evidence.lock_owner
        return Promise(name, "broken" if is_member_lost else "unknown", advice.headline)
    errors = [*_select(findings, "error", _SURVIVAL_CHECKS), *_select(findings, "error", _HOST_CHECKS)]
    if errors := errors or _select(findings, "warning", ("service",)):
        return Promise(name, "broken", _describe_first(errors))
    if warnings := _select(findings, "warning", _SURVIVAL_CHECKS):
        return Promise(name, "unknown", _describe_first(warnings))
    if evidence.has_hosts and not _select(findings, "ok", (RESTART_CHECK,)):
        return Promise(name, "unknown", "it was not checked whether the members would start again")
    if member_count < MIN_MEMBERS_TO_SURVIVE:
        return Promise(name, "not made", f"it has only {plural(member_count, 'member')}")
    if not evidence.has_hosts:
        return Promise(name, "not made", "only SSH shows whether the members would start again")
    return Promise(name, "kept", "each member would start again, and could be replaced")


def _judge_data(evidence: Evidence, findings: Sequence[Finding], backups: BackupCheck) -> Promise:
    name: PromiseName = "has its data"
    if errors := [*_select(findings, "error", ("data",)), *_select(backups.comparison, "error")]:
        return Promise(name, "broken", _describe_first(errors))
    if not evidence.state.views or evidence.lock_owner:
        return Promise(name, "unknown", "the members' data was not compared")
    if warnings := _select(findings, "warning", ("data",)):
        return Promise(name, "unknown", _describe_first(warnings))
    agreement = [finding.text for finding in _select(findings, "ok", ("data",))[:1]]
    if omissions := _select(backups.comparison, "skipped"):  # members that were reset together agree, too
        return Promise(name, "not made", join_messages("; ", [*agreement, omissions[0].text]))
    comparisons = [*agreement, *(finding.text for finding in _select(backups.comparison, "ok"))]
    text = join_messages("; ", comparisons) if comparisons else "no copy is known to have writes that it lacks"
    return Promise(name, "kept", text)


def _judge_backups(stores: StoreCheck) -> Promise:
    if warnings := _select(stores.storage, "warning"):
        return Promise("is backed up", "broken", _describe_first(warnings))
    return Promise("is backed up", "kept", stores.storage[0].text)


def _judge_stored_data(stores: StoreCheck) -> Promise:
    name: PromiseName = "can be restored"
    if stores.newest is None or not stores.newest.name:
        is_unknown = stores.newest is not None and bool(stores.newest.unreadable)
        return Promise(name, "unknown" if is_unknown else "broken", "there is no backup that can be used")
    if problems := _select_problems(stores.restorability):
        return Promise(name, "broken", _describe_first(problems))
    if stores.lost_keys:  # the operator has yet to decide which data is right
        return Promise(name, "unknown", _describe_first(stores.lost_keys))
    return Promise(name, "kept", "no kept backup is damaged, or has gone unread")


def _judge_restore(evidence: Evidence, advice: Advice, findings: Sequence[Finding], backups: BackupCheck) -> Promise:
    name: PromiseName = "can be restored"
    if problems := _select_problems(backups.restorability):
        return Promise(name, "broken", _describe_first(problems))
    if evidence.cluster.is_externally_managed and (errors := _select(findings, "error", (RESTART_CHECK,))):
        return Promise(name, "broken", _describe_first(errors))  # a restore repairs only our own setup
    if errors := _select(findings, "error", (PREFLIGHT_CHECK,)):
        return Promise(name, "broken", _describe_first(errors))
    if not advice.is_healthy:
        return Promise(
            name, "unknown", "the hosts were not checked for it, since the members need something else first"
        )
    if warnings := _select(backups.comparison, "warning"):  # the operator has yet to decide which data is right
        return Promise(name, "unknown", _describe_first(warnings))
    if not evidence.has_hosts:
        return Promise(name, "kept", "no kept backup is damaged, or has gone unread; without SSH, restore by hand")
    return Promise(name, "kept", "a restore of the newest backup would not be refused")
