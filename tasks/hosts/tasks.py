"""Tasks on hosts. They are tried again after transient errors (network, timeout)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Concatenate, ParamSpec, TypeVar

from tasks.config.cluster import Host
from tasks.hosts.facts import HostFacts
from tasks.hosts.gather import FactQuery, read_host_facts
from tasks.run import Task, task
from tasks.ssh.errors import is_transient_host_error
from tasks.ssh.shell import Shell, open_shell

P = ParamSpec("P")
T = TypeVar("T")


def make_host_task(name: str, call: Callable[Concatenate[Shell, P], T]) -> Task[Concatenate[Host, P], T]:
    """A task that calls a function with a host's shell; it takes the host, and the function's other arguments."""

    @task(name, f"{name}-{{host.name}}", is_transient_host_error)
    def run(host: Host, *args: P.args, **kwargs: P.kwargs) -> T:
        with open_shell(host) as shell:
            return call(shell, *args, **kwargs)

    return run


@task("observe-host", "observe-{host.name}", is_transient_host_error)
def gather_host_facts(host: Host, query: FactQuery) -> HostFacts:
    """Collect the facts of one host; nothing is changed there."""
    with open_shell(host) as shell:
        return read_host_facts(shell, query)
