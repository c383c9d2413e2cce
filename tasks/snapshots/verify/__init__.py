"""Verify stored snapshots and run restore drills with a temporary member."""
