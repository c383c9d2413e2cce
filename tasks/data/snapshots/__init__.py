"""Snapshots as files: reading one from a member, its format, the stores, their catalog, and retention's rules.

Start with :mod:`.repository`. The flows that take, prune and test snapshots are in
:mod:`tasks.operations.backup`.
"""
