"""Helpers for tests: users."""

from __future__ import annotations

NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
