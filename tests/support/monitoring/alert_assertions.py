"""Helpers for tests: alert assertions."""

from __future__ import annotations

from tests.support.monitoring.scraped_cluster import Told


def fires(told: Told, *alerts: str) -> None:
    """Each of them, within a minute."""
    told.prometheus.eventually(lambda: {(alert, "firing") for alert in alerts} <= told.prometheus.alerts(), 60)


def ended(told: Told, *alerts: str) -> None:
    """None of them fires any more, and Prometheus still has data."""
    told.prometheus.eventually(lambda: not {*alerts} & {name for name, _ in told.prometheus.alerts()}, 60)
    assert told.prometheus.query("up")
