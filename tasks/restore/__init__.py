"""Restoring a cluster: checks, the data, the phases, and what happens if one fails."""
