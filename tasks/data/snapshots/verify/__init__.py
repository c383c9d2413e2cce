"""Testing what the stores have: reading it again, opening it with a temporary member, and drills.

Each result is recorded next to the snapshot. Code outside the engine imports only the names below.
"""

lazy from tasks.data.snapshots.verify.drill_steps import Drill, DrillOutcome
lazy from tasks.data.snapshots.verify.drills import DrillRecord
lazy from tasks.data.snapshots.verify.integrity import verify_and_record
lazy from tasks.data.snapshots.verify.run import VerificationRun

__all__ = [
    "Drill",
    "DrillOutcome",
    "DrillRecord",
    "VerificationRun",
    "verify_and_record",
]
