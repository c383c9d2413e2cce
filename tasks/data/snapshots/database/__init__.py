"""A database file on this machine, wherever it is from. Code outside the engine imports only the names below."""

lazy from tasks.data.snapshots.database.contents import (
    DatabaseContents,
    DatabaseEdits,
    DatabaseLease,
    PasswordUser,
    SalvageVerdict,
)
lazy from tasks.data.snapshots.database.file import Database
lazy from tasks.data.snapshots.salvage.index import Doubt
lazy from tasks.data.snapshots.salvage.snapshot import salvage_database
lazy from tasks.data.snapshots.salvage.verdict import Origin, Risk

__all__ = [
    "Database",
    "DatabaseContents",
    "DatabaseEdits",
    "DatabaseLease",
    "Doubt",
    "Origin",
    "PasswordUser",
    "Risk",
    "SalvageVerdict",
    "salvage_database",
]
