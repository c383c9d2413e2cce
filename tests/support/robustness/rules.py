"""What we promise, and so what must be true after every command of every history.

The comments name the source of each promise: the README, or design rules. The promises that are not checked here
are listed in :mod:`tests.support.robustness`.
"""

from enum import StrEnum


class Rule(StrEnum):
    """A promise. For each one, ``tests/unit/test_robustness_judge.py`` has a sabotaged product that breaks it."""

    # README: check-cluster "says what is wrong, and which steps to take", and flows "can be continued".
    # design.md#diagnoses.
    ADVICE_ENDS = "the advice leads to a healthy cluster, with at most five commands"
    NO_REFUSAL = "no command is refused that was just recommended"
    # design.md#end-of-a-run: a run ends with its report, of which the text and --json are two forms.
    NO_CRASH = "every command ends in time, with a report or an error of its own"
    TEXT_AGREES = "the printed text of a plan or a report says the same about data as its fields"
    # CONTRIBUTING.md: "Secrets never reach a log".
    NO_SECRETS = "no command prints a private key"

    # design.md#verified-restore, #plan-and-readiness, #emptied-members, #inventory: what "healthy" means.
    HEALTHY = "a cluster that is called healthy serves on all members, and keeps its other promises"
    EQUAL_DATA = "members that are called healthy have the same data, as far as it is said to be compared"
    SKIPPED_IS_NAMED = "a successful check says how far it has compared the members' data, or that it has not"

    # README: "with --plan, it stops there", and "It never changes their setup".
    # design.md#other-setups, #diagnoses.
    READ_ONLY = "--plan and check-cluster change no host and no snapshot, and a plan writes nothing to a store"
    SETUP_KEPT = "no command changes the setup of another tool"

    # README: flows "never remove the only copy of your data", and "The previous data stays on the hosts".
    # design.md#data-directories, #manifests, #silent-members, #durable-steps.
    CURRENT_VALUES = "no copy has a value that one of its writes has overwritten or deleted"
    LAST_COPY_KEPT = "no command and no power cut destroys the last copy of an acknowledged write"
    SNAPSHOTS_KEPT = "no command deletes or damages a snapshot that the retention keeps"
    PREVIOUS_DATA_KEPT = "a member's data stays on its host, until prune-data-dirs has stored it"

    # README: a plan shows "which revisions would be lost". design.md#silent-members, #inventory.
    LOSS_ANNOUNCED = "each acknowledged write that the cluster lacks is covered by a statement about its loss"
    LOSS_STORED = "writes that the operator gives up, or that only a rebuilt member had, are stored as a snapshot"
    LOST_IS_TRUE = "data that is called lost or missing is not in the cluster"
    UNKNOWN_IS_TRUE = "a copy that is called unknown or not compared can't be compared, for the reason that is given"
    OUTVOTED_IS_NAMED = "data that a majority has outvoted is called that until a decision, and is never the default"

    # README: "Snapshots are signed and verified". design.md#verification, #backup-age, #inventory.
    STORED_IS_TRUE = "a snapshot has the data that is said to be stored in it"
    VERIFIED_IS_TRUE = "verify-snapshots reads backups, and calls exactly the damaged ones damaged"
    BACKUP_IS_CURRENT = "a backup of a cluster that serves has all writes that most members had before it"

    # What a restore restores:
    # design.md#revision-bump, #commit, #newest-data, #snapshot-contents, #shown-plan, #inventory.
    NEWEST_RESTORED = "a restore without a source gives up no write that it can read"
    SOURCE_RESTORED = "a restored cluster has exactly the data of its source"
    LEASES_RESTORED = "a restore leaves out the keys with a lease of up to two hours, and keeps those with a longer one"
    REVISION_RISES = "a restored cluster starts above all earlier revisions, and has them marked as compacted"
    UNDO_IS_CURRENT = "the command that undoes a restore names no outdated copy"


class Violation(Exception):
    """A rule was broken."""

    def __init__(self, rule: Rule, evidence: str) -> None:
        super().__init__(f"NOT TRUE: {rule}: {evidence}")
        self.rule = rule
