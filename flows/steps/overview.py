"""One line per cluster: for ``etcd-flows status``, and for the page with all clusters in Prefect's UI."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Literal

from tasks.config.cluster import Cluster
from tasks.config.etcd import CERTIFICATE_WARNING
from tasks.errors import EtcdFlowsError
from tasks.etcd.checks import QUOTA_WARNING
from tasks.etcd.endpoints import quota_of
from tasks.etcd.members import MemberStatus
from tasks.monitoring.own_metrics import backup_age, recorded_drill
from tasks.reporting.human import age, duration, plural, size
from tasks.run import current_run
from tasks.snapshots.catalog import Catalog
from tasks.snapshots.find import grouped
from tasks.snapshots.latest import latest_state
from tasks.snapshots.library import open_library
from tasks.snapshots.marks import Level

State = Literal["healthy", "degraded", "no quorum", "unknown"]


@dataclass
class Overview:
    """A cluster now. None: unknown, or there is none, as `attention` says.

    Args:
        backup_seconds, drill_seconds_ago: Age of the newest backup, and of the last drill that succeeded.
        lost_seconds: If all members were lost now: how old the restored data would be.
        attention: What needs attention.
    """

    cluster: str
    argument: str  # as commands take the cluster
    state: State = "unknown"
    members: int = 0
    responding: int = 0
    version: str | None = None
    db_bytes: int | None = None
    quota_bytes: int | None = None
    backup_seconds: float | None = None
    backup_level: Level | None = None
    lost_seconds: float | None = None
    drill_seconds_ago: float | None = None
    drill_seconds: float | None = None
    certificate_days: float | None = None
    attention: list[str] = field(default_factory=list)

    def add_members(self, spec: Cluster, statuses: Collection[MemberStatus], ends: Iterable[datetime]) -> None:
        """Add what the members say.

        Args:
            statuses: Of the members that responded.
            ends: When their certificates expire.
        """
        self.members, self.responding = len(spec.members), len(statuses)
        if not statuses:
            return
        most = max(statuses, key=lambda one: one.db_bytes)
        led = any(one.leader_id != "0" for one in statuses)
        alarms = sorted({said for one in statuses for said in one.errors})
        whole = self.responding == self.members and not alarms
        self.state = "no quorum" if not led else "healthy" if whole else "degraded"
        self.version = " to ".join(sorted({one.version for one in statuses}))
        self.db_bytes, self.quota_bytes = most.db_bytes, quota_of(spec, most)
        self.certificate_days = min(((end - datetime.now(UTC)).total_seconds() / 86400 for end in ends), default=None)
        self.attention += alarms
        if most.db_bytes > QUOTA_WARNING * self.quota_bytes:
            self.attention.append("the database is nearly full")
        if self.certificate_days is not None and self.certificate_days < CERTIFICATE_WARNING:
            self.attention.append(f"a certificate expires in {plural(max(0, int(self.certificate_days)), 'day')}")

    def add_backups(self, spec: Cluster) -> None:
        """Add what the stores have.

        Raises:
            EtcdFlowsError: There is no backup, or no store can be read.
        """
        if not spec.snapshots.stores:
            self.attention.append("there are no backups: the cluster file has no store")
            return
        now = time.time()
        with open_library(spec) as library:
            self.attention += [error.message for error in library.failed.values()]
            offer_snapshots(library.catalogs)
            latest = latest_state(library.catalogs)
            drill = recorded_drill(library.catalogs)
        self.backup_seconds, self.backup_level = now - latest.taken.timestamp(), latest.level
        self.lost_seconds = now - latest.as_of
        if self.backup_seconds > backup_age(spec):
            self.attention.append("the newest backup is too old")
        known = {one.name.removeprefix("etcd_flows_drill_"): one.value for one in drill.samples} if drill else {}
        if "succeeded_timestamp_seconds" in known:
            self.drill_seconds_ago = now - known["succeeded_timestamp_seconds"]
            self.drill_seconds = known["duration_seconds"]

    @property
    def cells(self) -> dict[str, str]:
        """The line of this cluster, by heading."""
        responding = "" if self.responding == self.members else f", {self.responding}/{self.members}"
        drill = "never"
        if self.drill_seconds_ago is not None and self.drill_seconds is not None:
            drill = f"{age(self.drill_seconds_ago)}, {duration(self.drill_seconds)}"
        full = self.db_bytes and self.quota_bytes and f"{size(self.db_bytes)}, {self.db_bytes / self.quota_bytes:.0%}"
        return {
            "cluster": self.cluster,
            "state": self.state + responding,
            "etcd": self.version or "-",
            "data, quota": full or "-",
            "last backup": "-" if self.backup_seconds is None else f"{age(self.backup_seconds)}, {self.backup_level}",
            "at risk": "-" if self.lost_seconds is None else age(self.lost_seconds),
            "last drill, took": drill,
            "certificate": "-" if self.certificate_days is None else f"{self.certificate_days:.0f} d",
        }


def offer_snapshots(catalogs: Iterable[Catalog]) -> None:
    """Offer the valid snapshots in the forms of Prefect's UI, if this is a run of a deployment."""
    current_run().offer([copies[0].id for copies in grouped(catalogs) if not copies[0].unsound])


def publish_overview(spec: Cluster, found: Overview) -> None:
    """Update the cluster's line on the page with all clusters in Prefect's UI."""
    run = current_run()
    if not run.url:
        return
    try:
        found.add_backups(spec)
    except EtcdFlowsError as error:
        found.attention.append(error.message)
    attention = "; ".join(found.attention) or "-"
    run.publish_line(spec.name, {**found.cells, "needs attention": attention, "checked": f"{datetime.now(UTC):%F %R}"})
