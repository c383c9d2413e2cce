"""Replay a member's write-ahead log: onto its database, or onto nothing. Restores and salvages both read a member so.

Start with :mod:`tasks.data.snapshots.replay.scratch_member`, in which etcd applies a ``selection`` of the entries that
``member_log`` has found in the ``records`` of the log's files.
"""
