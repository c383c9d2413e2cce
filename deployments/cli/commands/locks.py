"""``etcd-flows locks``: who holds the lock on a cluster's hosts. Needs no Prefect."""

from collections.abc import Iterator

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import (
    CommandWithProgress,
    cluster_argument,
    json_option,
)
from deployments.cli.output import print_report
from tasks.base.config.commands import check_cluster_supports
from tasks.base.output.blocks import Block, Headline, Table
from tasks.base.output.errors import ErrorDetails
from tasks.base.output.report import RenderOnly, Report, ReportPart
from tasks.machines.hosts.lock import read_lock_owners
from tasks.machines.ssh.shell import close_all_connections


class LockHolding(ReportPart):
    """The lock on a host, and the run that holds it."""

    host: str
    run: str
    flow: str
    user: str
    machine: str
    pid: int
    since: str
    url: str
    """The run's page in Prefect's UI; empty if there is none."""


class LocksReport(Report):
    """Output of ``locks``."""

    cluster: str
    locks: list[LockHolding]
    errors: list[ErrorDetails]
    """Why hosts could not be checked."""
    checked_hosts: RenderOnly[list[str]]

    @property
    def exit_code(self) -> int:
        """1 if a host could not be checked."""
        return 1 if self.errors else 0

    def render(self) -> Iterator[Block]:
        """Yield the locks, or that there is none."""
        rows = [(lock.host, lock.flow, f"{lock.user}@{lock.machine} pid {lock.pid}", lock.since) for lock in self.locks]
        yield Table.of(("host", "flow", "holder", "since"), rows)
        if self.checked_hosts and not self.locks:
            yield Headline(f"{self.cluster}: no lock on {', '.join(self.checked_hosts)}")


@click.command("locks", cls=CommandWithProgress, examples=("prod-a",))
@cluster_argument
@json_option
def run_locks(cluster_name: str, *, as_json: bool) -> int:
    """Show which runs are working on the hosts now."""
    try:
        cluster = load_cluster_with_secrets(cluster_name)
        check_cluster_supports(cluster, "hosts", "locks")
        owners, errors = read_lock_owners(cluster.all_hosts)
    finally:
        close_all_connections()
    locks = [
        LockHolding(
            host=host,
            run=owner.run,
            flow=owner.flow,
            user=owner.user,
            machine=owner.machine,
            pid=owner.pid,
            since=owner.since,
            url=owner.url,
        )
        for host, owner in owners.items()
        if owner
    ]
    details = [ErrorDetails.from_error(error) for error in errors.values()]
    report = LocksReport(cluster=cluster.name, locks=locks, errors=details, checked_hosts=list(owners))
    return print_report(report, as_json=as_json, errors=list(errors.values()))
