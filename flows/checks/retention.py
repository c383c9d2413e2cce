"""Whether retention has stopped in a store, and which snapshots are dated in the future."""

from tasks.base.output.promises import IS_BACKED_UP
from tasks.data.retention import retention_findings
from tasks.health.model import Check
from tasks.health.observe import stored_catalogs

CHECKS = (
    Check(
        "backups/retention", stored_catalogs, retention_findings, selections=("stores",), warning_breaks=(IS_BACKED_UP,)
    ),
)
