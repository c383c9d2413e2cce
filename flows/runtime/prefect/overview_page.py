"""The text of the overview page. Pure.

Links are relative, so that they stay in the same UI, also behind a proxy.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import get_args
from urllib.parse import urlencode

from flows.declarations.options import SHARED_DEPLOYMENT_TAG
from flows.runtime.overview_line import LinePart, LineSubject
from flows.runtime.prefect.links import format_artifact_link, format_relative_link
from flows.runtime.prefect.pauses import describe_pause, pause_variable_name
from flows.runtime.prefect.server_state import ServerState
from tasks.base.messages import Command
from tasks.base.output.markdown import escape_markdown, format_cell, join_table_cells
from tasks.base.output.promises import PROMISE_NAMES, PROMISE_SIGNS, Promise, combine_promises
from tasks.base.output.units import format_time
from tasks.errors import to_single_line

#: Time after which a cluster that no run reports about disappears from the page.
FORGOTTEN_AFTER = timedelta(days=7)
#: Time after which a cluster has missed its hourly check, for example because its file is invalid.
_UNCHECKED_AFTER = timedelta(minutes=90)
_ENDED_STATE_TYPES = ("COMPLETED", "FAILED", "CRASHED", "CANCELLED")

#: The parts of one cluster's line, by subject.
_Line = Mapping[str, LinePart]


def render_overview_page(parts: Iterable[LinePart], server: ServerState, now: datetime) -> str:
    """Return the page in Markdown: the clusters, those with a problem first; what to do; then times and links.

    There are two tables, since no more columns fit next to Prefect's own column.
    """
    lines: dict[str, dict[str, LinePart]] = {}
    for part in parts:
        if now - part.observed < FORGOTTEN_AFTER:
            lines.setdefault(part.cluster, {})[part.subject] = part
    if not lines:
        return "No cluster has been checked yet. Each run of a deployment with `check-cluster` in its name adds a line."
    advice = {name: _render_advice(name, line, server) for name, line in lines.items()}
    problem_names = sorted(name for name, line in lines.items() if advice[name] or _has_problem(line, now))
    names = [*problem_names, *sorted(lines.keys() - {*problem_names})]

    state_rows = [_build_state_row(name, lines[name], server, now, has_advice=bool(advice[name])) for name in names]
    sections = [
        join_table_cells(("cluster", "state", *PROMISE_NAMES), state_rows),
        ", ".join(f"{sign} {state}" for state, sign in PROMISE_SIGNS.items()),
    ]
    for name in problem_names:
        sections += [f"#### {escape_markdown(name)}", *advice[name]] if advice[name] else []
    if not problem_names:
        sections.append("No cluster needs attention.")
    time_rows = [_build_time_row(name, lines[name], now) for name in names]
    shared_forms = _link_to_forms("forms for all clusters", SHARED_DEPLOYMENT_TAG)
    sections += [
        join_table_cells(("cluster", "checked", "last backup", "last drill", "open"), time_rows),
        f"To replace a member or to restore single keys, see the {shared_forms}.",
        f"Written at {format_time(now)}. Runs update this page; reload it to see that.",
    ]
    return "\n\n".join(sections)


def _has_problem(line: _Line, now: datetime) -> bool:
    if not all(promise.holds for promise in _list_promises(line, now)):
        return True
    return any(part.headline for part in line.values())


def _list_promises(line: _Line, now: datetime) -> tuple[Promise, ...]:
    """The five promises of a cluster's line. Evidence that is too old no longer counts."""
    judgements = [
        Promise(name, "unknown" if _is_outdated(part, now) else state, "")
        for part in line.values()
        for name, state in part.promises
    ]
    if sum(bool(part.promises) for part in line.values()) < len(get_args(LineSubject)):
        judgements.append(Promise("can be restored", "unknown", ""))  # that needs both the hosts and the stores
    return combine_promises(judgements)


def _is_outdated(part: LinePart, now: datetime) -> bool:
    return now - part.observed > _UNCHECKED_AFTER


def _build_state_row(
    cluster_name: str, line: _Line, server: ServerState, now: datetime, *, has_advice: bool
) -> list[str]:
    members, promises = line.get("members"), _list_promises(line, now)
    is_paused = pause_variable_name(cluster_name) in server.pause_ends
    state = "not checked yet"
    if members:
        state = _format_state(members, line.get("backups"), promises, points_below=has_advice and not is_paused)
    signs = [PROMISE_SIGNS[promise.state] for promise in promises]
    return [format_cell(cluster_name), f"**PAUSED**; {state}" if is_paused else state, *signs]


def _format_state(
    members: LinePart, backups: LinePart | None, promises: Sequence[Promise], *, points_below: bool
) -> str:
    """The state, as a link to the run that has observed it, and the headline of its diagnosis."""
    are_only_backups_degraded = backups and backups.state == "backups degraded" and members.state == "healthy"
    decisive = backups if backups and are_only_backups_degraded else members
    health = decisive.state
    if health == "healthy" and not all(promise.holds for promise in promises):
        health = "unknown"
    state = escape_markdown(health)
    if decisive.run:
        state = format_relative_link(state, f"runs/flow-run/{decisive.run}")
    if members.headline:
        return f"{state}: {escape_markdown(members.headline)}"
    return f"{state}, but see below" if health == "healthy" and points_below else state


def _render_advice(cluster_name: str, line: _Line, server: ServerState) -> list[str]:
    """The paragraphs about a cluster. A run that waits for approval replaces the steps that would start another."""
    file_name, advice = _get_file_name(cluster_name, line), list[str]()
    runs = [run for run in server.unapproved_runs if run.file_name == file_name]
    for run in runs:
        link = format_relative_link(escape_markdown(to_single_line(run.name)), f"runs/flow-run/{run.id}")
        advice.append(f"**Waiting for approval:** {link}. Open it, and select Resume or Cancel in its menu.")
    if pause_end := server.pause_ends.get(pause_variable_name(cluster_name)):
        advice.append(f"Schedules are {describe_pause(pause_end)}: no backup or check runs, unless you start it.")
    for schedule in server.stopped_schedules:
        if schedule.file_name == file_name:
            page = f"deployments/deployment/{schedule.deployment_id}"
            link = format_relative_link(escape_markdown(schedule.deployment_name), page)
            remedy = f"Switch it on; if it was deleted, run: {escape_markdown(Command('deploy', cluster=file_name))}"
            advice.append(f"**The schedule of {link} is off.** {remedy}")
    for part in filter(None, map(line.get, get_args(LineSubject))):
        is_started = any(run.does(command) for run in runs for command in part.commands)
        advice += filter(None, (part.attention, "" if is_started else part.steps))
    return advice


def _get_file_name(cluster_name: str, line: _Line) -> str:
    return next((part.file_name for part in line.values() if part.file_name), cluster_name)


def _build_time_row(cluster_name: str, line: _Line, now: datetime) -> list[str]:
    cells = {heading: text for part in line.values() for heading, text in part.cells.items()}
    if members := line.get("members"):
        cells["checked"] = f"{members.observed:%b %d %R}" + (", OVERDUE" if _is_outdated(members, now) else "")
    times = [
        format_cell(cells[heading]) if heading in cells else "-" for heading in ("checked", "last backup", "last drill")
    ]
    return [format_cell(cluster_name), *times, ", ".join(_list_links(cluster_name, line))]


def _list_links(cluster_name: str, line: _Line) -> list[str]:
    tag = _get_file_name(cluster_name, line)
    # Without the states, the list would start with the runs of the coming days.
    runs = {"tags": json.dumps(tag), "state-types": json.dumps(["RUNNING", "PAUSED", *_ENDED_STATE_TYPES])}
    links = [format_artifact_link("snapshots", part.snapshots_page) for part in line.values() if part.snapshots_page]
    return [*links, format_relative_link("runs", f"runs?{urlencode(runs)}"), _link_to_forms("forms", tag)]


def _link_to_forms(text: str, tag: str) -> str:
    return format_relative_link(text, f"deployments?{urlencode({'tags': json.dumps([tag])})}")
