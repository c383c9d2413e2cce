"""``etcd-flows locks``: who holds the lock on a cluster's hosts. Needs no Prefect."""

from __future__ import annotations

from typing import Annotated, TypedDict

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.output import ErrorJson, build_json_output, error_to_json, print_result
from tasks.hosts.lock import read_lock_owners
from tasks.output.tables import format_text_table, make_table
from tasks.ssh.shell import close_all_connections


class LockJson(TypedDict):
    """The lock on a host, and the run that holds it."""

    host: str
    run: str
    flow: str
    user: str
    machine: str
    pid: int
    since: str
    url: str


class LocksJson(TypedDict):
    """Output of ``locks``."""

    cluster: str
    locks: list[LockJson]
    errors: Annotated[list[ErrorJson], "Of hosts that could not be checked."]


def run_locks(cluster: str, *, as_json: bool) -> int:
    """Show who holds the lock on which hosts; exit code 1 if a host could not be checked."""
    try:
        spec = load_cluster_with_secrets(cluster)
        spec.check_supports("hosts", "locks")
        seen, errors = read_lock_owners(spec.all_hosts)
    finally:
        close_all_connections()
    held = {host: owner for host, owner in seen.items() if owner}
    listed: LocksJson = {
        "cluster": spec.name,
        "locks": [build_json_output(LockJson, owner, host=host) for host, owner in held.items()],
        "errors": [error_to_json(error) for error in errors],
    }
    text = f"{spec.name}: no lock on {', '.join(seen)}" if seen else ""
    if held:
        rows = [(host, one.flow, f"{one.user}@{one.machine} pid {one.pid}", one.since) for host, one in held.items()]
        text = format_text_table(make_table(("host", "flow", "holder", "since"), rows))
    return print_result(listed, text, as_json=as_json, errors=errors)
