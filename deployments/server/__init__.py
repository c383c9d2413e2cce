"""Prefect's server: its process, its API, and our deployments and automations there."""
