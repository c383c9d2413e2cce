"""A database file on this machine, wherever it is from. Code outside the engine imports only the names below.

A :class:`Database` is verified, served, edited and prepared for a restore. A :class:`DatabaseReader` reads parts of one
without etcd, also on a host. :func:`salvage_database` writes a new one from a damaged one.
"""

lazy from tasks.data.snapshots.database.bolt_file import describe_header_damage
lazy from tasks.data.snapshots.database.contents import (
    K8S_ENCRYPTED_PREFIX_REGEX,
    DatabaseContents,
    DatabaseEdits,
    PasswordUser,
    SalvageVerdict,
    describe_salvage,
)
lazy from tasks.data.snapshots.database.file import Database
lazy from tasks.data.snapshots.database.member_files import MemberFiles, PaddedFile, restore_excerpt
lazy from tasks.data.snapshots.database.reader import DatabaseReader, StoredUsers, encode_auth_buckets
lazy from tasks.data.snapshots.salvage.index import Doubt
lazy from tasks.data.snapshots.salvage.snapshot import salvage_database
lazy from tasks.data.snapshots.salvage.source import open_salvage_source
lazy from tasks.data.snapshots.salvage.verdict import Origin, Risk

__all__ = [
    "K8S_ENCRYPTED_PREFIX_REGEX",
    "Database",
    "DatabaseContents",
    "DatabaseEdits",
    "DatabaseReader",
    "Doubt",
    "MemberFiles",
    "Origin",
    "PaddedFile",
    "PasswordUser",
    "Risk",
    "SalvageVerdict",
    "StoredUsers",
    "describe_header_damage",
    "describe_salvage",
    "encode_auth_buckets",
    "open_salvage_source",
    "restore_excerpt",
    "salvage_database",
]
