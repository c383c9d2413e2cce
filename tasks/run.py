"""The tasks of a flow, and the run that executes them.

A task is a function that flows call by ``submit``, usually once per host and on all hosts at the same time. This module
runs tasks in threads. A flow that Prefect runs has another :class:`Run`, which makes each of them a Prefect task (see
:mod:`flows.runtime.prefect.run`). The retries are the same.
"""

from __future__ import annotations

import threading
import uuid
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Generic, ParamSpec, Protocol, Self, TypeVar, cast

from tenacity import Retrying, retry_if_exception, stop_after_attempt, wait_exponential, wait_random

P = ParamSpec("P")
T = TypeVar("T")
Result = TypeVar("Result", covariant=True)

#: How often a task is tried again, after about 1, 2 and 4 seconds.
RETRIES = 3
#: Tasks that run at the same time: more than a cluster has members.
THREADS = 32


class Pending(Protocol[Result]):
    """The result of a submitted task."""

    def result(self) -> Result:
        """Wait for the result. Raises the task's error."""


@dataclass(eq=False)
class Task(Generic[P, T]):
    """A task, created by :func:`task`.

    Args:
        name: Name of the task in Prefect's UI.
        run_name: Name of one execution, with its parameters in braces.
        retry_if: Whether to try again after an error; None to never do so.
    """

    function: Callable[P, T]
    name: str
    run_name: str
    retry_if: Callable[[BaseException], bool] | None

    def submit(self, *args: P.args, **kwargs: P.kwargs) -> Pending[T]:
        """Start the task, and return immediately."""
        return cast("Pending[T]", current_run().submit(self, *args, **kwargs))

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        """Execute the task, and return its result."""
        return cast(T, current_run().call(self, *args, **kwargs))


def task(
    name: str, run_name: str, retry_if: Callable[[BaseException], bool] | None = None
) -> Callable[[Callable[P, T]], Task[P, T]]:
    """Make a function a task of flows; see :class:`Task`."""
    return lambda function: Task(function, name, run_name, retry_if)


class Run:
    """A run of a flow in this process, without Prefect. Nobody sees its reports except the caller.

    Attributes:
        id: Identifies the run in locks, manifests and records.
        url: Its page in Prefect's UI; empty if there is none.
        deployed: Whether a Prefect worker started it from a deployment: no person waits for this process.
        attempt: 1, or more if Prefect has started the same run again.
    """

    url = ""
    deployed = False
    attempt = 1

    def __init__(self) -> None:
        self.id = str(uuid.uuid4())
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="task")
        self._ended = threading.Event()

    def submit(self, task: Task[..., Any], /, *args: Any, **kwargs: Any) -> Pending[Any]:
        """Start a task in a thread."""
        return self._threads.submit(copy_context().run, self.call, task, *args, **kwargs)

    def call(self, task: Task[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Execute a task, and try again after errors that its ``retry_if`` accepts."""
        if task.retry_if is None:
            return task.function(*args, **kwargs)
        attempts = Retrying(
            stop=stop_after_attempt(RETRIES + 1),
            wait=wait_exponential() + wait_random(0, 0.5),
            retry=retry_if_exception(task.retry_if),
            sleep=self._pause,
            reraise=True,
        )
        return attempts(task.function, *args, **kwargs)

    def _pause(self, seconds: float) -> None:
        if self._ended.wait(seconds):
            raise CancelledError

    def publish(self, key: str, data: str | float, description: str) -> None:
        """Publish an artifact in Prefect's UI: a Markdown text, or progress (0 to 100). Returns immediately."""

    def publish_line(self, cluster: str, cells: Mapping[str, str]) -> None:
        """Replace a cluster's line in the table of all clusters. Returns immediately.

        Args:
            cells: Texts by heading.
        """

    def offer(self, snapshots: Sequence[str]) -> None:
        """Offer these snapshots in the forms of the cluster's deployments. Returns immediately."""

    def send(self, event: str, resource: Mapping[str, str], payload: Mapping[str, Any]) -> None:
        """Send an event to Prefect, for automations. Returns immediately."""

    def close(self) -> None:
        """Start no further task or attempt."""
        self._ended.set()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def __enter__(self) -> Self:
        self._token = _current.set(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        _current.reset(self._token)


_current: ContextVar[Run] = ContextVar("run")


def current_run() -> Run:
    """The current run. Outside of flows, a new one, which is never closed."""
    return _current.get(None) or Run()
