"""The tasks of a flow, and the run that executes them.

A task is a function that can be retried, and that flows usually ``submit`` once per host, to all hosts in parallel.

The tasks that a flow starts are the nodes of its graph. Each depends on the tasks that the flow has waited for before
it started it. Tasks that another task starts are a part of that one: they have the same retries, but are no nodes.

This module runs tasks in threads. A flow that Prefect runs has another :class:`Run`, which makes each node a Prefect
task (see :mod:`flows.runtime.prefect.run`).
"""

import inspect
import threading
import time
import uuid
from annotationlib import Format
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property, partial
from types import TracebackType
from typing import Any, Literal, Protocol, Self

from tasks.base.config.current_cluster import get_retry_settings
from tasks.base.messages import Wording
from tasks.base.output.blocks import Block, map_texts
from tasks.base.output.progress import emit, warn_about_retry
from tasks.errors import EtcdFlowsError, InputError
lazy from tasks.base.config.cluster import Cluster
lazy from tasks.base.output.incidents import CheckResults, News, QueuedMessage
lazy from tasks.base.output.snapshot_list import SnapshotList

#: Tasks that run at the same time: more than a cluster has members.
THREADS = 32

#: Decides whether a task is retried after an error.
RetryCondition = Callable[[BaseException], bool]


class Pending[T](Protocol):
    """The result of a submitted task."""

    def result(self) -> T:
        """Wait for the result. Raises the task's error."""


def announce_retry(activity: str, error: BaseException, failed_attempts: int) -> float | None:
    """Decide by the cluster file's `retries` whether another attempt follows a temporary error; if so, warn.

    Args:
        activity: What is attempted, in a few words: ``stop etcd-01``.
        failed_attempts: How many attempts have failed, including the one with this error.

    Returns:
        The seconds to wait before the next attempt; None to give up.
    """
    settings = get_retry_settings()
    delay = settings.next_delay(error, failed_attempts)
    if delay is not None:
        cause = error.summary if isinstance(error, EtcdFlowsError) else str(error)
        warn_about_retry(activity, cause, failed_attempts + 1, settings.attempts, delay)
    return delay


_inside_task: ContextVar[bool] = ContextVar("inside_task", default=False)


def _is_node(run: Run) -> bool:
    return not _inside_task.get() and not run.repeats_planning


@dataclass(frozen=True)
class TaskCall[T]:
    """One execution of a task, as a :class:`Run` gets it. To make a task, use :func:`task`, which explains the fields.

    Args:
        label: Its label, with the arguments filled in: ``stop etcd-01``.
        function: The work, with all its arguments.
    """

    name: str
    label: str
    function: Callable[[], T]
    retry_if: RetryCondition | None = None
    on_failure: Callable[[BaseException], None] | None = None

    def attempt(self) -> T:
        """Call the function once."""
        token = _inside_task.set(True)
        try:
            return self.function()
        finally:
            _inside_task.reset(token)

    def handle_failed_attempt(self, error: BaseException, failed_attempts: int) -> float | None:
        """Report a retry or the final failure.

        Returns:
            The seconds to wait before the next attempt; None if the task has failed.
        """
        delay = None
        if self.retry_if and self.retry_if(error):
            delay = announce_retry(self.label, error, failed_attempts)
        if delay is None and self.on_failure:
            self.on_failure(error)
        return delay


@dataclass(eq=False)
class Task[**P, T]:
    """A function that was made a task by :func:`task`."""

    function: Callable[P, T]
    name: str
    label: str
    retry_if: RetryCondition | None
    on_failure: Callable[[BaseException], None] | None

    def submit(self, *args: P.args, **kwargs: P.kwargs) -> Pending[T]:
        """Start the task in a thread, and return immediately."""
        run, call = current_run(), self._bind(*args, **kwargs)
        return run.submit_node(call) if _is_node(run) else run.submit_in_thread(call)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        """Execute the task in this thread, and return its result."""
        run, call = current_run(), self._bind(*args, **kwargs)
        return run.run_node(call) if _is_node(run) else run.run_with_retries(call)

    @cached_property
    def _signature(self) -> inspect.Signature:
        # Evaluating the annotations would import what they name.
        return inspect.signature(self.function, annotation_format=Format.STRING)

    def _bind(self, *args: P.args, **kwargs: P.kwargs) -> TaskCall[T]:
        arguments = self._signature.bind(*args, **kwargs).arguments
        label = self.label.format(**arguments) if arguments else self.label
        return TaskCall(self.name, label, partial(self.function, *args, **kwargs), self.retry_if, self.on_failure)


def task[**P, T](
    name: str,
    label: str = "",
    retry_if: RetryCondition | None = None,
    on_failure: Callable[[BaseException], None] | None = None,
) -> Callable[[Callable[P, T]], Task[P, T]]:
    """Make a function a task: as a decorator, or as ``task(name)(function)`` if it is also called without being one.

    Args:
        name: What it does, as Prefect's UI lists it: ``fetch-release``.
        label: Name of one execution in the graph, with parameters in braces: ``probe {host.name}``. By default the
            name, with spaces. At most three words, since longer labels are cut. For a call without arguments, it is
            used as it is, so it may be computed.
        retry_if: None to never retry.
        on_failure: Gets the error of the last attempt, and of none that is retried.
    """
    return lambda function: Task(function, name, label or name.replace("-", " "), retry_if, on_failure)


class Run:
    """A run of a flow in this process, without Prefect. Nobody sees its reports except the caller.

    Attributes:
        id: Identifies the run in locks, manifests and records.
        started: When it started.
        started_monotonic: The same in seconds of the monotonic clock; after an approval, when it started before that.
        changed: The subjects that it has started to change; the overview page is updated when it ends.
        unpublished_store_change: Set when it has added, removed or marked a snapshot, until that is published.
        shown_warnings: Those that :func:`warn_once` has shown.
        superseded: Set when a newer run has taken over the work of one that should always be running.
        cluster: Its cluster, once it has read a valid file; the receivers there get its messages.
        approval: Who has approved its plan, and why; empty if nobody was asked.
        has_incidents: Whether its faults open incidents, which only Prefect stores.
        has_service: Whether Prefect's workers are known to run its cluster's flows, and so to report its faults.
        fault_since: When the watcher first saw the fault for which it has started this check.
        has_told_fault: Whether it has sent an event about a fault.
        was_interrupted: Whether a signal has ended its work; the operator is waiting for its error.
        is_plan_only: Whether it only shows a plan, and so must not even record what it has seen.
        trusted_signers: Fingerprints of the signers whose data the operator trusts for this run only.
        unchecked_sections: Those of the cluster file that must not be outdated; None once that is checked, or if never.
        can_accept_file: Whether its flow has ``--accept earlier-settings``, which omits that check.
        only_store: The name of the store that the operator has chosen as its source; empty for all.
        has_ui: Whether what it publishes is shown in Prefect's UI.
        url: Its page in Prefect's UI; empty if there is none.
        deployed: Whether a Prefect worker started it from a deployment: no person waits for this process.
        is_attended: Whether a person or a script started it from a deployment, and not a schedule or an automation.
        verified_user: Who started it, as the proxy in front of Prefect has verified; otherwise empty.
        saw_all_members_serve: Whether they did when it last asked them; None if it has not.
        attempt: 1, or more if Prefect has started the same run again.
        repeats_planning: Whether a run that was resumed after an approval is still planning. These tasks are no nodes:
            the graph has them from before the approval, and Prefect shrinks all labels if there are too many.
    """

    cluster: Cluster | None = None
    approval = ""
    has_incidents = False
    has_service = False
    fault_since: datetime | None = None
    has_told_fault = False
    was_interrupted = False
    is_plan_only = False
    trusted_signers: tuple[str, ...] = ()
    unchecked_sections: tuple[str, ...] | None = None
    can_accept_file = False
    only_store = ""
    has_ui = False
    url = ""
    deployed = False
    is_attended = False
    verified_user = ""
    saw_all_members_serve: bool | None = None
    attempt = 1
    repeats_planning = False

    def __init__(self) -> None:
        self.id = str(uuid.uuid4())
        self.started = datetime.now(UTC)
        self.started_monotonic = time.monotonic()
        self.changed: set[Literal["members", "backups"]] = set()
        self.unpublished_store_change = threading.Event()
        self.shown_warnings: set[str] = set()
        self.superseded = threading.Event()
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="task")
        self._ended = threading.Event()

    def resume_after_approval(self) -> None:
        """Continue the graph where it was suspended: planning adds no nodes, until ``apply_plan`` starts the phases."""
        self.repeats_planning = True

    def submit_node[T](self, call: TaskCall[T]) -> Pending[T]:
        """Start a task that is a node of the flow's graph."""
        return self.submit_in_thread(call)

    def run_node[T](self, call: TaskCall[T]) -> T:
        """Execute a task that is a node of the flow's graph."""
        return self.run_with_retries(call)

    def submit_in_thread[T](self, call: TaskCall[T]) -> Pending[T]:
        """Start :meth:`run_with_retries` in a thread."""
        return self._threads.submit(copy_context().run, self.run_with_retries, call)

    def run_with_retries[T](self, call: TaskCall[T]) -> T:
        """Execute a task, and retry it after errors that its ``retry_if`` accepts."""
        failed_attempts = 0
        while True:
            try:
                return call.attempt()
            except Exception as error:
                failed_attempts += 1
                delay = call.handle_failed_attempt(error, failed_attempts)
                if delay is None:
                    raise
            if self._ended.wait(delay):
                raise CancelledError

    def publish(self, key: str, data: str | float, description: str) -> None:
        """Publish an artifact in Prefect's UI: a Markdown text, or progress (0 to 100). Returns immediately."""

    def format_message(self, message: Wording) -> str:
        """Return a message as text for what this run publishes; in Prefect's UI, commands may be deployments."""
        return str(message)

    def format_command_lines(self, message: Wording) -> str:
        """Return a message as text for receivers, with commands that can be pasted into a terminal."""
        return str(message)

    def format_messages_in(self, blocks: Iterable[Block]) -> list[Block]:
        """Return the blocks, with :meth:`format_message` applied to each of their messages."""
        return [map_texts(block, self.format_message) for block in blocks]

    def publish_snapshots(self, snapshots: SnapshotList) -> None:
        """Replace the page with a cluster's snapshots, and the choices in its forms. Returns immediately."""

    def send(self, event: str, resource: Mapping[str, str], payload: Mapping[str, Any]) -> None:
        """Send an event to Prefect, for automations. Returns immediately."""

    def report_checks(self, results: CheckResults) -> None:
        """Open and resolve incidents in Prefect. Returns immediately, unless the run has been closed."""

    def report_news(self, news: News, *, is_patient: bool = True) -> None:
        """Send the event ``notice``; in a run of a deployment, also its message. Returns as :meth:`report_checks`.

        Args:
            is_patient: Whether the run's end waits for a receiver that refuses the first attempt.
        """

    def has_open_incident(self, event: str) -> bool:
        """Whether Prefect has an incident of its cluster about this event, such as ``snapshot.failed``."""
        return False

    def read_waiting_messages(self) -> list[QueuedMessage]:
        """Return the messages about its cluster that wait in Prefect."""
        return []

    def wait_for_delivery(self) -> bool:
        """Wait while its messages are being sent; returns whether Prefect has accepted all of its reports."""
        return True

    def find_last_event(self, event: str, resource: Mapping[str, str]) -> str:
        """Return the id of the newest event with this name and resource in Prefect; empty if there is none."""
        return ""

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


def call_with_retries[T](activity: str, function: Callable[[], T], retry_if: RetryCondition) -> T:
    """Call a function with the retries of a task, without making it a node of the graph.

    Args:
        activity: What it does, for the warning before a retry: ``read lock``.
        function: Must be safe to repeat.
    """
    return current_run().run_with_retries(TaskCall(activity, activity, function, retry_if))


def warn_once(text: str) -> None:
    """Show a warning, unless the current run has shown it already."""
    run = current_run()
    if text not in run.shown_warnings:
        run.shown_warnings.add(text)
        emit("warning", text)


def is_mistake_in_form(error: BaseException) -> bool:
    """Whether an error is for the person who has started the current run, and says nothing about the cluster."""
    return isinstance(error, InputError) and current_run().is_attended


def current_run() -> Run:
    """The current run. Outside of flows, a new one, which is never closed."""
    return _current.get(None) or Run()
