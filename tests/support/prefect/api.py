"""Helpers for tests: api."""

from __future__ import annotations

import json
import urllib.request
from typing import Any

from tests.support.prefect.server import PrefectServer


def ask(server: PrefectServer, path: str, body: dict[str, Any]) -> list[dict[str, Any]]:
    """Read from Prefect's API."""
    request = urllib.request.Request(  # noqa: S310 - our own server
        f"{server.url}{path}", json.dumps(body).encode(), {"content-type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=20) as answer:  # noqa: S310
        found: list[dict[str, Any]] = json.load(answer)
    return found
