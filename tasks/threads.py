"""A thread pool that passes the caller's context variables on to its threads."""

from __future__ import annotations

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
