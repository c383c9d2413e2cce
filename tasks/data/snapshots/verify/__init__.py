"""Testing what the stores have: reading it again, opening it with a temporary member, and drills.

Each result is recorded next to the snapshot. Code outside the engine imports only the names below.
"""

lazy from tasks.data.snapshots.verify.drill_steps import Drill, DrillOutcome, record_drill, record_drill_errors
lazy from tasks.data.snapshots.verify.drills import DrillRecord, list_recorded_drills
lazy from tasks.data.snapshots.verify.integrity import verify_and_record
lazy from tasks.data.snapshots.verify.rotation import MAX_UNREAD_DAYS, list_overdue_copies
lazy from tasks.data.snapshots.verify.run import CopyVerification, VerificationRun, verify_copies
lazy from tasks.data.snapshots.verify.unverified_marks import list_unverified_marks

__all__ = [
    "MAX_UNREAD_DAYS",
    "CopyVerification",
    "Drill",
    "DrillOutcome",
    "DrillRecord",
    "VerificationRun",
    "list_overdue_copies",
    "list_recorded_drills",
    "list_unverified_marks",
    "record_drill",
    "record_drill_errors",
    "verify_and_record",
    "verify_copies",
]
