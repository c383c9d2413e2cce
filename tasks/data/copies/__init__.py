"""The copies of a cluster's data, and everything that is decided by comparing them.

The data exists many times: on members, in directories, in snapshots. After a reset to images, a restore by hand or a
damaged disk, the copy with the highest revision need not contain the others.

Code outside the engine imports only the names below; ``make lint`` checks that. A :class:`CopySurvey` answers what the
cluster has and lacks. :func:`select_restore_source` gives a restore its :class:`RestoreSource`, which knows its
:class:`Loss`; a :class:`Replacement` then preserves the previous data. Inside, read the modules in this order:

What is there
    * :mod:`.data_copy`: one copy, and what is known about it.
    * :mod:`.stored_copies`, :mod:`.host_copies`: the copies in stores, and on hosts.
    * :mod:`.member_database`, :mod:`.preserve`: copying a member's data to this machine, and storing such data.

What contains what
    * :mod:`.containment`: **the one comparison, and the table of which result is enough for which decision.**
    * :mod:`.inventory`: all copies, compared. Those that no other contains, and that nobody has given up, are *heads*.
    * :mod:`.survey`, :mod:`.hash_readers`: reading hashes, which turn a presumption into proof.
    * :mod:`.witnesses`, :mod:`.reset_check`: the lease of each backup, whose absence refutes one after a compaction.
    * :mod:`.marks`: recording proof in the stores, before later writes and compactions hide it.

The decisions
    * :mod:`.retention`, :mod:`.retention_rules`, :mod:`.restore_sources`: **whether a snapshot may be deleted.**
    * :mod:`.restore_choice`, :mod:`.latest`: **which copy a restore takes**, without a source and for ``latest``.
    * :mod:`.select_source`, :mod:`.snapshot_source`: **how it gets that copy, and what happens if it is damaged.**
    * :mod:`.last_writes`: whether the end of a member's log is restored, too.
    * :mod:`.restored_data`, :mod:`.common_revision`, :mod:`.loss`: **which writes a restore loses.**
    * :mod:`.loss_text`, :mod:`.loss_report`: that in words, and as JSON.
    * :mod:`.previous_dirs`: which of the directories that a restore has replaced are stored.
    * :mod:`.missing_data`, :mod:`.new_backup`: whether the cluster, or a new backup, has all data that counts.
    * :mod:`.old_directories`: what happens to the data of a member that is rebuilt, and to a directory that is deleted.

The evidence for these rules is in design.md#inventory, #hashes.
"""

lazy from tasks.data.copies.data_copy import DataCopy
lazy from tasks.data.copies.latest import assess_newest_backup, find_snapshot, select_stored_state
lazy from tasks.data.copies.loss import Loss
lazy from tasks.data.copies.loss_report import LossModel
lazy from tasks.data.copies.lost_keys import LostKeys
lazy from tasks.data.copies.missing_data import ClusterComparison, MissingData
lazy from tasks.data.copies.new_backup import BackupComparison
lazy from tasks.data.copies.old_directories import OldDirectories
lazy from tasks.data.copies.previous_dirs import Replacement
lazy from tasks.data.copies.restore_source import RestoreSource, SnapshotChoice
lazy from tasks.data.copies.retention_rules import RetentionDecision, RetentionDecisions
lazy from tasks.data.copies.select_source import select_restore_source
lazy from tasks.data.copies.snapshot_source import fetch_source
lazy from tasks.data.copies.survey import CopySurvey

__all__ = [
    "BackupComparison",
    "ClusterComparison",
    "CopySurvey",
    "DataCopy",
    "Loss",
    "LossModel",
    "LostKeys",
    "MissingData",
    "OldDirectories",
    "Replacement",
    "RestoreSource",
    "RetentionDecision",
    "RetentionDecisions",
    "SnapshotChoice",
    "assess_newest_backup",
    "fetch_source",
    "find_snapshot",
    "select_restore_source",
    "select_stored_state",
]
