"""Calls a function, or runs a task, for many hosts in parallel."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import TypeVar

from tasks.config.cluster import Host, MemberEndpoint
from tasks.errors import EtcdFlowsError, raise_if_errors
from tasks.run import Pending
from tasks.ssh.errors import SshTarget, classify_ssh_error

T = TypeVar("T")
MemberT = TypeVar("MemberT", Host, Host | MemberEndpoint)


def run_on_hosts(
    hosts: Sequence[MemberT], function: Callable[[MemberT], T]
) -> tuple[dict[str, T], list[EtcdFlowsError]]:
    """Call a function for all hosts in parallel; returns the results by host name, and the errors."""
    results: dict[str, T] = {}
    errors: list[EtcdFlowsError] = []
    with ThreadPoolExecutor(max(1, len(hosts)), thread_name_prefix="host") as pool:
        for host, future in [(host, pool.submit(copy_context().run, function, host)) for host in hosts]:
            try:
                results[host.name] = future.result()
            except Exception as error:  # noqa: BLE001 - classified
                errors.append(classify_ssh_error(error, SshTarget(host.name, host.name)))
    return results, errors


ErrorsByHost = dict[str, EtcdFlowsError]


def run_task_on_hosts(hosts: Iterable[MemberT], submit: Callable[[MemberT], Pending[T]], doing: str) -> dict[str, T]:
    """Run a task for every host in parallel. Returns the results by host name.

    If one fails, the others are still waited for, so that none is running after the flow has ended.

    Args:
        submit: Submits the task for a host.
        doing: What the tasks do, for the error message.

    Raises:
        EtcdFlowsError: The errors of all hosts.
    """
    futures = {host.name: submit(host) for host in hosts}
    results, errors = collect_task_results(futures)
    raise_if_errors(list(errors.values()), f"{doing} failed on {len(errors)} of {len(futures)} hosts")
    return results


def collect_task_results(futures: Mapping[str, Pending[T]]) -> tuple[dict[str, T], ErrorsByHost]:
    """Wait for all tasks. Returns results and errors by name; each error becomes an :class:`EtcdFlowsError`."""
    results: dict[str, T] = {}
    errors: ErrorsByHost = {}
    for name, future in futures.items():
        try:
            results[name] = future.result()
        except Exception as error:  # noqa: BLE001 - reported with all others
            errors[name] = classify_ssh_error(error, SshTarget(name, name))
    return results, errors
