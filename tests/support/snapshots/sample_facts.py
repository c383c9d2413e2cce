"""Helpers for tests: sample facts."""

from __future__ import annotations

from tasks.snapshots.backup.capture import SnapshotSourceFacts

FACTS = SnapshotSourceFacts("etcd-01", "stream", "c", (), "3.6.14", 1, 1, 1, 1, None)
