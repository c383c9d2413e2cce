"""Work in parallel: on all hosts, and in threads that run with their caller's context variables."""

import threading
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import NamedTuple

from tasks.base.config.cluster import Host, MemberEndpoint
from tasks.base.run import Pending
from tasks.errors import EtcdFlowsError, raise_if_errors
from tasks.machines.ssh.errors import SshTarget, classify_ssh_error

ErrorsByHost = dict[str, EtcdFlowsError]


class ParallelResults[T](NamedTuple):
    """The results of the hosts (or stores) that have succeeded, and the errors of the others, both by name."""

    results: dict[str, T]
    errors: ErrorsByHost

    def require_all(self, activity: str) -> dict[str, T]:
        """Return the results, if no host has failed.

        Args:
            activity: What was done, for the error message: ``querying the members``.

        Raises:
            EtcdFlowsError: The errors of all hosts that have failed.
        """
        host_count = len(self.results) + len(self.errors)
        raise_if_errors(list(self.errors.values()), f"{activity} failed on {len(self.errors)} of {host_count} hosts")
        return self.results


def run_on_hosts[MemberT: Host | MemberEndpoint, T](
    hosts: Iterable[MemberT], submit: Callable[[MemberT], Pending[T]]
) -> ParallelResults[T]:
    """Start work for every host, and wait for all of it, even if some fails: none may outlast the flow.

    Args:
        submit: Starts the work for one host: ``some_task.submit``, or ``in_thread(some_function)``.
    """
    return collect_results({host.name: submit(host) for host in hosts})


def collect_results[T](pending: Mapping[str, Pending[T]]) -> ParallelResults[T]:
    """The second half of :func:`run_on_hosts`: for stores, and for callers that do something else before they wait.

    Args:
        pending: Work that was started, by name. Each of its errors becomes an :class:`EtcdFlowsError`.
    """
    results: dict[str, T] = {}
    errors: ErrorsByHost = {}
    for name, work in pending.items():
        try:
            results[name] = work.result()
        except Exception as error:  # noqa: BLE001 - reported with all others
            errors[name] = classify_ssh_error(error, SshTarget(name, name))
    return ParallelResults(results, errors)


def in_thread[MemberT: Host | MemberEndpoint, T](function: Callable[[MemberT], T]) -> Callable[[MemberT], Future[T]]:
    """Let :func:`run_on_hosts` call a function that is no task: it is neither retried nor a node of the graph."""

    def submit(host: MemberT) -> Future[T]:
        pool = ContextThreadPool(1, thread_name_prefix="host")
        result = pool.submit(function, host)
        pool.shutdown(wait=False)
        return result

    return submit


class ContextThreadPool(ThreadPoolExecutor):
    """A thread pool whose work runs in the context of its caller, so that messages name the same cluster."""

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call that runs with a copy of the caller's context variables."""
        return super().submit(partial(copy_context().run, fn, *args, **kwargs))


def start_in_daemon_thread[T](work: Callable[[], T], name: str) -> Future[T]:
    """Start work that may hang forever, and must then not keep the process from ending; returns its future result."""
    result = Future[T]()

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:  # noqa: BLE001 - raised where the result is awaited
            result.set_exception(error)

    threading.Thread(target=copy_context().run, args=(run,), name=name, daemon=True).start()
    return result
