"""Talking to a running member: the connection, requests and their results, its metrics, and the quota's thresholds."""
