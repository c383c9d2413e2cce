"""All flows as Prefect flows, created when they are first used: ``from flows.for_prefect import snapshot_backup``.

Prefect's workers load them from here, too (:attr:`flows.declarations.options.FlowInfo.entrypoint`).
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from prefect import Flow


def __getattr__(name: str) -> Flow[..., Any]:
    if name.startswith("_"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    flow: Flow[..., Any] = getattr(import_module(f"flows.{name}"), name).prefect
    return flow
