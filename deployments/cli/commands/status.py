"""``etcd-flows status``: all clusters at a glance. Needs no SSH: members are asked by their client ports."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Annotated, TypedDict

import click

from deployments.cli.cluster_files import discover_cluster_files, load_cluster_with_secrets
from deployments.cli.output import build_json_output, print_result
from tasks.cluster.summary import ClusterHealth, ClusterOverview
from tasks.config.cluster import Cluster, MemberEndpoint
from tasks.config.command_line import format_cli_command
from tasks.config.hosts import ClientCertificate
from tasks.errors import EtcdFlowsError, HostUnreachable, InputError
from tasks.etcd.endpoints import connect_endpoint, read_endpoint_cert_expiries
from tasks.etcd.members import MemberStatus
from tasks.output.tables import format_text_table, make_table
from tasks.output.units import format_host_names
from tasks.snapshots.backup.source_member import get_operator_client_files
from tasks.snapshots.catalog.sidecars import VerificationLevel

#: Seconds between two looks with ``--watch``.
STATUS_REFRESH_SECONDS = 5.0


class OverviewJson(TypedDict):
    """A cluster; values are null if they are unknown."""

    cluster: str
    state: ClusterHealth
    members: int
    responding: int
    version: str | None
    db_bytes: int | None
    quota_bytes: int | None
    backup_seconds: Annotated[float | None, "Age of the newest backup."]
    backup_level: Annotated[VerificationLevel | None, "How far it was verified."]
    lost_seconds: Annotated[float | None, "Changes that would be lost if all members were lost now."]
    drill_seconds_ago: Annotated[float | None, "Age of the last drill that succeeded."]
    drill_seconds: Annotated[float | None, "Its duration."]
    certificate_days: Annotated[float | None, "Until the first certificate expires."]
    attention: Annotated[list[str], "What needs attention; `check-cluster` says what to do."]


class StatusJson(TypedDict):
    """Output of ``status``."""

    clusters: list[OverviewJson]


def run_status(clusters: Sequence[str], *, watch: bool, as_json: bool) -> int:
    """Show all clusters, or these; exit code 1 if one is not healthy."""
    names = clusters or _all_clusters()
    while True:
        with ThreadPoolExecutor(max(1, min(32, len(names)))) as pool:
            found = list(pool.map(read_cluster_overview, names))
        if watch:
            click.clear()
        ok = all(one.state == "healthy" for one in found)
        status: StatusJson = {"clusters": [build_json_output(OverviewJson, one) for one in found]}
        code = print_result(status, _text(found), as_json=as_json, ok=ok)
        if not watch:
            return code
        time.sleep(STATUS_REFRESH_SECONDS)


def _all_clusters() -> list[str]:
    if files := discover_cluster_files(os.environ):
        return [str(file) for file in files]
    remedy = f"give the path of one, or write one: {format_cli_command('init', '--help')}"
    raise InputError("there is no cluster file here", remedy=remedy)


def read_cluster_overview(cluster: str) -> ClusterOverview:
    """Ask the members and read the stores of a cluster. Never raises: what can't be read needs attention."""
    found = ClusterOverview(Path(cluster).stem, cluster)
    try:
        spec = load_cluster_with_secrets(cluster)
    except EtcdFlowsError as error:
        found.attention.append(error.message)
        return found
    found.cluster = spec.name
    for read in (partial(_ask_members, spec, found), partial(found.add_backups, spec)):
        try:
            read()
        except EtcdFlowsError as error:
            found.attention.append(error.message)
    return found


def _ask_members(spec: Cluster, found: ClusterOverview) -> None:
    files = get_operator_client_files(spec)
    login = ClientCertificate(ca=files.ca, cert=files.cert, key=files.key)
    members = spec.endpoints or tuple(MemberEndpoint(host.client_url, login, host.scrape_url) for host in spec.hosts)
    statuses, ends = list[MemberStatus](), list[datetime]()

    def ask(member: MemberEndpoint) -> None:
        with connect_endpoint(member) as client:
            statuses.append(client.status())
        ends.extend(read_endpoint_cert_expiries(member).values())

    problems = defaultdict[str, list[str]](list)
    with ThreadPoolExecutor(len(members)) as pool:
        asked = [(member.name, pool.submit(ask, one)) for member, one in zip(spec.members, members, strict=True)]
        for name, answer in asked:
            if isinstance(error := answer.exception(), HostUnreachable):
                problems["no response"].append(name)
            elif isinstance(error, EtcdFlowsError):
                problems[error.message].append(name)
            elif error:
                raise error
    found.attention += [f"{format_host_names(names)}: {problem}" for problem, names in problems.items()]
    found.add_members(spec, statuses, ends)


def _text(found: Sequence[ClusterOverview]) -> str:
    rows = [one.cells for one in found]
    lines = [format_text_table(make_table(tuple(rows[0]), [tuple(row.values()) for row in rows]))]
    for one in found:
        if one.attention:
            check = format_cli_command("check-cluster", one.argument)
            lines += ["", f"{one.cluster}: {'; '.join(one.attention)}", f"  {check}"]
    return "\n".join(lines)
