"""The flows that fill and test the stores: backup, continuous backup, pruning, verification and drill.

How a snapshot is read, encoded, stored and found is in :mod:`tasks.data.snapshots`, which restores use too.
"""
