"""Prometheus, Alertmanager, and receivers of alerts."""
