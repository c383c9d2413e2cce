"""Write a valid snapshot from what is left of a member's data, and find out what may be wrong in it.

Start with :mod:`tasks.data.snapshots.salvage.snapshot`. Its ``reading`` of a database takes ``pages``, parses their
``items``, and collects the ``history`` of all keys in an ``index`` on disk. ``replaying`` the write-ahead log may give
a better database. The result is compared with the ``wal``, and gets a ``verdict`` before its ``writing``.
"""
