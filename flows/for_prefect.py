"""Flows and tasks for Prefect: ``from flows.for_prefect import snapshot_backup, run_command``. See docs/prefect.md.

Each is created when it is first used. Prefect's workers load the flows from here, too
(:attr:`flows.declarations.options.FlowInfo.entrypoint`). The tasks are in :mod:`flows.runtime.prefect.tasks`.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from flows.declarations import FLOWS_BY_NAME

_FLOWS = [flow.module_name for flow in FLOWS_BY_NAME.values()]
_TASKS = [
    "list_members",
    "run_command",
    "stop_member",
    "start_member",
    "reboot_host",
    "wait_until_healthy",
    "take_snapshot",
]


def __getattr__(name: str) -> Any:
    if name in _FLOWS:
        return getattr(import_module(f"flows.{name}"), name).prefect
    if name in _TASKS:
        return getattr(import_module("flows.runtime.prefect.tasks"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*_FLOWS, *_TASKS]
