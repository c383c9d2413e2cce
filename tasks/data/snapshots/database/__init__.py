"""A database file on this machine, wherever it is from. Code outside the engine imports only the names below.

A :class:`Database` is verified, served, edited and prepared for a restore. A :class:`DatabaseReader` reads parts of one
without etcd, also on a host. :func:`salvage_to_file` writes a new one from a damaged one.
"""

lazy from tasks.data.snapshots.database.contents import K8S_ENCRYPTED_PREFIX_REGEX, DatabaseContents, DatabaseEdits
lazy from tasks.data.snapshots.database.file import Database
lazy from tasks.data.snapshots.database.member_files import MemberFiles
lazy from tasks.data.snapshots.database.reader import DatabaseReader
lazy from tasks.data.snapshots.salvage.report import SalvageReport, salvage_to_file

__all__ = [
    "K8S_ENCRYPTED_PREFIX_REGEX",
    "Database",
    "DatabaseContents",
    "DatabaseEdits",
    "DatabaseReader",
    "MemberFiles",
    "SalvageReport",
    "salvage_to_file",
]
