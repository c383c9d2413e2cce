"""Removing old snapshots from the stores, and recovering deleted ones. The rules are in :mod:`tasks.data.copies`.

Code outside the data engine imports only the names below. Start with :meth:`PruneReview.of_stores`.
"""

lazy from tasks.data.retention.pruning import PruneReview, retention_findings
lazy from tasks.data.retention.undelete import review_deleted_snapshots

__all__ = [
    "PruneReview",
    "retention_findings",
    "review_deleted_snapshots",
]
