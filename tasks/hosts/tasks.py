"""Tasks on hosts. They are retried after transient errors, such as a broken connection."""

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


def make_host_task(name: str, function: Callable[Concatenate[Shell, P], T]) -> Task[Concatenate[Host, P], T]:
    """Make a retried task from a function whose first parameter is a shell; the task takes the host instead.

    Args:
        name: What the task does, as ``verb-object``. Each run is labelled with it and the host's name.
    """

    @task(name, f"{name} {{host.name}}", is_transient_host_error)
    def run(host: Host, *args: P.args, **kwargs: P.kwargs) -> T:
        with open_shell(host) as shell:
            return function(shell, *args, **kwargs)

    return run


@task("gather-facts", "facts {host.name}", is_transient_host_error)
def gather_host_facts(host: Host, query: FactQuery) -> HostFacts:
    """Collect the facts of one host; nothing is changed there."""
    with open_shell(host) as shell:
        return read_host_facts(shell, query)
