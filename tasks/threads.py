"""Threads that run with their caller's context variables."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class ContextThreadPool(ThreadPoolExecutor):
    """A thread pool whose work runs in the context of its caller, so that messages name the same cluster."""

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call that runs with a copy of the caller's context variables."""
        return super().submit(partial(copy_context().run, fn, *args, **kwargs))


def start_in_daemon_thread(work: Callable[[], T], name: str) -> Future[T]:
    """Start work that may hang for good, and must then not keep the process from ending; returns its future result."""
    result = Future[T]()

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:  # noqa: BLE001 - raised where the result is awaited
            result.set_exception(error)

    threading.Thread(target=copy_context().run, args=(run,), name=name, daemon=True).start()
    return result
