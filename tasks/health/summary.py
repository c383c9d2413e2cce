"""The figures of a cluster in one line: sizes, and the ages of its backups. Nothing is judged here."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from tasks.data.copies import find_snapshot
from tasks.data.snapshots import Catalog, CatalogEntry
from tasks.data.snapshots.verify import DrillRecord
from tasks.errors import EtcdFlowsError
from tasks.health.checks.application_certificates import read_application_certificates
from tasks.health.observe import Observation
from tasks.machines.etcd.endpoints import get_quota_bytes


class MemberFigures(NamedTuple):
    """What the members report; a value is None if it is unknown.

    Args:
        certificate_days: The days until the first certificate expires.
    """

    version: str | None = None
    db_bytes: int | None = None
    quota_bytes: int | None = None
    certificate_days: float | None = None


class BackupFigures(NamedTuple):
    """What the stores have; a value is None if there is no such thing, or if it is unknown.

    Args:
        latest: The newest backup, with the changes after it.
        drill: The last one that has passed.
    """

    latest: CatalogEntry | None = None
    drill: DrillRecord | None = None


def read_member_figures(observation: Observation) -> MemberFigures:
    """Return the versions, the size of the largest database, and the first expiry of a certificate."""
    statuses = [view.status for view in observation.views.values()]
    if not statuses:
        return MemberFigures()
    largest = max(statuses, key=lambda status: status.db_bytes)
    expiries = [expiry for by_cert in observation.readable_cert_expiries.values() for expiry in by_cert.values()]
    expiries += [record.expiry for record in read_application_certificates(observation).in_use]
    return MemberFigures(
        version=" to ".join(sorted({status.version for status in statuses})),
        db_bytes=largest.db_bytes,
        quota_bytes=get_quota_bytes(observation.cluster, largest),
        certificate_days=(min(expiries) - datetime.now(UTC)).total_seconds() / 86400 if expiries else None,
    )


def find_backup_figures(catalogs: Sequence[Catalog]) -> BackupFigures:
    """Return the newest backup and the last drill."""
    drill = next((drill for drill in DrillRecord.list_in(catalogs) if not drill.problem), None)
    if not catalogs:
        return BackupFigures()
    try:
        return BackupFigures(find_snapshot(catalogs, "latest"), drill)
    except EtcdFlowsError:  # the findings say why
        return BackupFigures(drill=drill)
