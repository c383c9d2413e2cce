"""The graph of a run in Prefect: each node is a Prefect task that depends on the tasks that came before it."""

import threading
from functools import cache
from typing import Any
from uuid import UUID

import prefect
from prefect.cache_policies import NO_CACHE
from prefect.client.schemas.objects import State, StateDetails, TaskRun
from prefect.context import TaskRunContext
from prefect.futures import PrefectFuture
from prefect.states import Completed

from tasks.base.config.current_cluster import get_retry_settings
from tasks.base.config.retries import RetrySettings
from tasks.base.run import Pending, TaskCall


class _Node[T]:
    """A task run, and the task runs that it depends on.

    Prefect sees neither the arguments of its work nor the result: they may contain secrets, and Prefect would add an
    edge for every object that it recognizes in them.
    """

    future_or_state: PrefectFuture[None] | State[None]
    _result: T

    def __init__(self, graph: TaskGraph, call: TaskCall[T], upstream: tuple[_Node[Any], ...]) -> None:
        self.upstream = upstream
        self._graph = graph
        self.call = call

    @property
    def edges(self) -> list[Any]:
        """The value of Prefect's ``wait_for``."""
        return [prefect.allow_failure(node.future_or_state) for node in self.upstream]

    def attempt(self) -> None:
        """Do the work once, and keep its result."""
        self._result = self.call.attempt()

    def result(self) -> T:
        """Wait for the result; from then on, new tasks depend on this one."""
        try:
            self.future_or_state.result()
        finally:
            self._graph.record_end(self)
        return self._result


class TaskGraph:
    """Starts Prefect tasks with the edges that the flow's code implies.

    A task depends on those that the flow has waited for before it started the task, also if they have failed: what
    follows a failure is decided by the plan, not by Prefect.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last_nodes: tuple[_Node[Any], ...] = ()

    def submit[T](self, call: TaskCall[T]) -> Pending[T]:
        """Start a task in one of Prefect's threads."""
        node, prefect_task = _Node(self, call, self._last_nodes), _get_prefect_task(call)
        node.future_or_state = prefect_task.submit(call.label, node, wait_for=node.edges)
        return node

    def run[T](self, call: TaskCall[T]) -> T:
        """Execute a task in this thread, and return its result."""
        node, prefect_task = _Node(self, call, self._last_nodes), _get_prefect_task(call)
        node.future_or_state = prefect_task(call.label, node, wait_for=node.edges, return_state=True)
        return node.result()

    def continue_after(self, task_run_id: UUID) -> None:
        """Let the next tasks depend on a task run of an earlier attempt, which ran in another process."""
        node = _Node(self, TaskCall("earlier-attempt", "", lambda: None), ())
        # Prefect reads the result of each state that a task waits for, and fails if there is none.
        node.future_or_state = Completed(data=True, state_details=StateDetails(task_run_id=task_run_id))
        self.record_end(node)

    def record_end(self, node: _Node[Any]) -> None:
        """Let later tasks depend on this node instead of those that it depends on."""
        with self._lock:
            others = (other for other in self._last_nodes if other is not node and other not in node.upstream)
            self._last_nodes = (*others, node)


def _get_prefect_task(call: TaskCall[Any]) -> prefect.Task[..., Any]:
    return _build_prefect_task(call.name, get_retry_settings())


@cache
def _build_prefect_task(name: str, settings: RetrySettings) -> prefect.Task[..., Any]:
    """The Prefect task with this name. It is never cached: Prefect does not know the state of a host."""

    def run(label: str, node: _Node[Any]) -> None:
        node.attempt()

    run.__name__ = run.__qualname__ = name.replace("-", "_")  # Prefect derives the task's key from this
    return prefect.task(
        name=name,
        task_run_name="{label}",
        retries=settings.attempts,  # one more than there can be, so that _may_retry also gets the last error
        retry_delay_seconds=list(settings.delays),
        retry_condition_fn=_may_retry,
        cache_policy=NO_CACHE,
        persist_result=False,
        log_prints=False,
    )(run)


def _may_retry(_task: prefect.Task[..., Any], task_run: TaskRun, state: State[Any]) -> bool:
    """Prefect's condition for a retry. Prefect then waits as long as the warning says: both use the same delays."""
    error, context = state.result(raise_on_failure=False), TaskRunContext.get()
    if context is None or not isinstance(error, BaseException):
        return False
    node: _Node[Any] = context.parameters["node"]
    return node.call.handle_failed_attempt(error, task_run.run_count) is not None
