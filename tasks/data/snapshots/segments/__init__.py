"""Stored changes: their files, which names are believed, their chains, and how they are applied to a database."""
