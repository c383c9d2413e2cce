"""The five promises that "healthy" stands for, as all reports, pages and events show them (design.md#promises). Pure.

:mod:`tasks.health.promises` judges them.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from tasks.base.messages import Wording

#: The promises, in the order of their urgency.
PromiseName = Literal["serves", "survives a failure", "has its data", "is backed up", "can be restored"]
#: The states of a promise, from the worst to the best.
PromiseState = Literal["broken", "unknown", "not made", "kept"]
ClusterHealth = Literal["healthy", "backups degraded", "degraded", "no quorum", "unknown"]

PROMISE_NAMES: tuple[PromiseName, ...] = get_args(PromiseName)
SERVES, SURVIVES, HAS_DATA, IS_BACKED_UP, CAN_BE_RESTORED = PROMISE_NAMES
PROMISE_SIGNS: dict[PromiseState, str] = {"kept": "✓", "broken": "✗", "unknown": "?", "not made": "-"}
#: Explains a column of :func:`format_promise_signs`.
PROMISE_LEGEND = f"promises: {', '.join(PROMISE_NAMES)} (✓ kept, ✗ broken, ? unknown, - not made)"
BACKUP_PROMISES = (IS_BACKED_UP, CAN_BE_RESTORED)


@dataclass(frozen=True)
class Promise:
    """A statement about the cluster's future."""

    name: PromiseName
    state: PromiseState
    """`kept`, `broken`, `unknown`, or `not made`: one or two members never promise to survive a failure, and neither
    does a cluster file with only `endpoints`; a cluster that was not compared with its backups does not promise that it
    has its data."""
    evidence: Wording
    """What shows it; for one that is broken or unknown, the first cause."""

    @property
    def holds(self) -> bool:
        """Whether it allows to call the cluster healthy."""
        return self.state in ("kept", "not made")


def combine_promises(judgements: Sequence[Promise], reason: Wording = "not checked") -> tuple[Promise, ...]:
    """Return all five promises, each as it was judged worst; of equal judgements, the first.

    Args:
        reason: Why those that were not judged are unknown.
    """
    promises = []
    for name in PROMISE_NAMES:
        candidates = [promise for promise in judgements if promise.name == name] or [Promise(name, "unknown", reason)]
        promises.append(min(candidates, key=lambda promise: get_args(PromiseState).index(promise.state)))
    return tuple(promises)


def summarize_promises(promises: Sequence[Promise]) -> ClusterHealth:
    """Return what these promises amount to, in a word or two."""
    member_states = {promise.state for promise in promises if promise.name not in BACKUP_PROMISES}
    if "broken" in member_states:
        return "degraded"
    if "unknown" in member_states:
        return "unknown"
    return "healthy" if all(promise.holds for promise in promises) else "backups degraded"


def format_promise_signs(promises: Iterable[Promise]) -> str:
    """Return one sign for each promise, for a cell of a table."""
    return " ".join(PROMISE_SIGNS[promise.state] for promise in promises)
