"""Verifying a stored snapshot: its checksums, and opening it with a temporary member."""
