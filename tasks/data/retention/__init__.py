"""Removing old snapshots from the stores, and recovering deleted ones. The rules are in :mod:`tasks.data.copies`.

Code outside the data engine imports only the names below. Start with :func:`review_stores`.
"""

lazy from tasks.data.retention.pruning import PruneReview, retention_findings, review_stores
lazy from tasks.data.retention.snapshot_removal import RetentionReview, describe_removed
lazy from tasks.data.retention.undelete import review_deleted_snapshots

__all__ = [
    "PruneReview",
    "RetentionReview",
    "describe_removed",
    "retention_findings",
    "review_deleted_snapshots",
    "review_stores",
]
