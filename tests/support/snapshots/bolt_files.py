"""Helpers for tests: bolt files."""

from __future__ import annotations

from pathlib import Path

from tasks.snapshots.database.bolt_file import create_empty_bolt_file


def empty(path: Path) -> Path:
    create_empty_bolt_file(path)
    return path
