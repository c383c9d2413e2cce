"""The graph of a run in Prefect: each node is a Prefect task that depends on the tasks that came before it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any, Generic, TypeVar

import prefect
from prefect.cache_policies import NO_CACHE
from prefect.client.schemas.objects import State, TaskRun
from prefect.futures import PrefectFuture
from prefect.tasks import exponential_backoff

from tasks.run import RETRIES, Pending, RetryCondition, TaskCall

T = TypeVar("T")


@dataclass(eq=False)
class _Node(Generic[T]):
    """A task run, and the task runs that it depends on."""

    graph: TaskGraph
    upstream: tuple[_Node[Any], ...]
    future_or_state: PrefectFuture[T] | State[T]

    def result(self) -> T:
        """Wait for the result; from then on, new tasks depend on this one."""
        try:
            return self.future_or_state.result()
        finally:
            self.graph.record_end(self)


class TaskGraph:
    """Starts Prefect tasks with the edges that the flow's code implies.

    A task depends on those that the flow has waited for before it started the task, also if they have failed: what
    follows a failure is decided by the plan, not by Prefect.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last_nodes: tuple[_Node[Any], ...] = ()

    def submit(self, call: TaskCall[T]) -> Pending[T]:
        """Start a task in one of Prefect's threads."""
        upstream = self._last_nodes
        future = _prefect_task(call.name, call.retry_if).submit(call.label, call.attempt, wait_for=_edges(upstream))
        return _Node(self, upstream, future)

    def run(self, call: TaskCall[T]) -> T:
        """Execute a task in this thread, and return its result."""
        upstream, prefect_task = self._last_nodes, _prefect_task(call.name, call.retry_if)
        state: State[T] = prefect_task(call.label, call.attempt, wait_for=_edges(upstream), return_state=True)
        return _Node(self, upstream, state).result()

    def record_end(self, node: _Node[Any]) -> None:
        """Let later tasks depend on this node instead of those that it depends on."""
        with self._lock:
            others = (other for other in self._last_nodes if other is not node and other not in node.upstream)
            self._last_nodes = (*others, node)


def _edges(upstream: tuple[_Node[Any], ...]) -> list[Any]:
    return [prefect.allow_failure(node.future_or_state) for node in upstream]


@cache
def _prefect_task(name: str, retry_if: RetryCondition | None) -> prefect.Task[..., Any]:
    """The Prefect task with this name.

    Its work is passed as a function, so that Prefect sees none of the arguments, which may contain secrets. Results are
    neither stored nor cached: Prefect does not know the state of a host.
    """

    def run(label: str, work: Callable[[], Any]) -> Any:
        return work()

    def may_retry(_task: prefect.Task[..., Any], _run: TaskRun, state: State[Any]) -> bool:
        error = state.result(raise_on_failure=False)
        return retry_if is not None and isinstance(error, BaseException) and retry_if(error)

    run.__name__ = run.__qualname__ = name.replace("-", "_")  # Prefect derives the task's key from this
    return prefect.task(
        name=name,
        task_run_name="{label}",
        retries=RETRIES if retry_if else 0,
        retry_delay_seconds=exponential_backoff(backoff_factor=1),
        retry_jitter_factor=0.5,
        retry_condition_fn=may_retry if retry_if else None,
        cache_policy=NO_CACHE,
        persist_result=False,
        log_prints=False,
    )(run)
