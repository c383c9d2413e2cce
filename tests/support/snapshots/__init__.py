"""Snapshots, segments and stores."""
