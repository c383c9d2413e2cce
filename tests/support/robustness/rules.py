"""What must be true of every history."""

from __future__ import annotations

from enum import StrEnum


class Rule(StrEnum):
    """A rule. For each one, ``tests/unit/test_robustness_judge.py`` has a sabotaged product that breaks it."""

    ADVICE_ENDS = "the advice leads to a healthy cluster, with at most five commands"
    NO_REFUSAL = "no command is refused that was just recommended"
    NO_CRASH = "every command ends in time, with a report or an error of its own"
    HEALTHY = "a cluster that is called healthy serves on all members, also after a restart"
    EQUAL_HASHES = "all members have equal hashes"
    CURRENT_VALUES = "no copy has a value that one of its writes has overwritten or deleted"
    LAST_COPY_KEPT = "no command and no power cut destroys the last copy of an acknowledged write"
    LOSS_ANNOUNCED = "each acknowledged write that the cluster lacks is covered by a statement about its loss"
    LOSS_STORED = "writes that the operator gives up are stored as a snapshot"
    NEWEST_RESTORED = "a restore without a source gives up no write that it can read"
    SOURCE_RESTORED = "a restored cluster has exactly the data of its source"
    STORED_IS_TRUE = "a snapshot has the data that is said to be stored in it"
    LOST_IS_TRUE = "data that is called lost or missing is not in the cluster"
    UNKNOWN_IS_TRUE = "a copy that is called unknown or not compared can't be compared, for the reason that is given"
    UNDO_IS_CURRENT = "the command that undoes a restore names no outdated copy"


class Violation(Exception):
    """A rule was broken."""

    def __init__(self, rule: Rule, evidence: str) -> None:
        super().__init__(f"NOT TRUE: {rule}: {evidence}")
        self.rule = rule
