"""``etcd-flows logs``: the logs of all members, merged by time."""

import json
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import click
from pydantic_core import from_json

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import (
    CommandWithProgress,
    cluster_argument,
    json_option,
)
from deployments.cli.output import print_report
from tasks.base.config.cluster import Host
from tasks.base.config.commands import check_cluster_supports, find_host
from tasks.base.config.times import parse_time_or_age
from tasks.base.output.blocks import Block, Text, Tone
from tasks.base.output.errors import ErrorDetails
from tasks.base.output.report import Report, ReportPart
from tasks.errors import to_single_line
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.ssh.shell import close_all_connections, open_shell


class LogLine(ReportPart):
    """A line of a member's log."""

    time: str
    """ISO 8601, UTC."""
    member: str
    level: str
    """The level as etcd writes it: debug, info, warn, error, panic or fatal; empty for other lines."""
    text: str


class LogsReport(Report):
    """Output of ``logs``."""

    cluster: str
    lines: list[LogLine]
    errors: list[ErrorDetails]
    """Why logs could not be read."""

    @property
    def exit_code(self) -> int:
        """1 if a log could not be read."""
        return 1 if self.errors else 0

    def render(self) -> Iterator[Block]:
        """Yield each entry as one line."""
        if not self.lines:
            yield Text("no lines")
        width = max((len(line.member) for line in self.lines), default=0)
        for line in self.lines:
            time = f"{line.time[:10]} {line.time[11:23]}"
            yield Text(
                f"{time} {line.member:{width}} {line.level:5} {line.text}", _LEVEL_TONES.get(line.level, "neutral")
            )


#: Lines without a level, such as those of a crash, are as severe as any.
_SEVERITIES = {"debug": 0, "info": 1, "warn": 2, "error": 3, "panic": 4, "fatal": 4}
_LEVEL_TONES: dict[str, Tone] = {"warn": "warning", "error": "error", "panic": "error", "fatal": "error"}
#: A line of `journalctl -o short-unix`: time, host, program, message.
_JOURNAL_LINE = re.compile(r"([0-9]{1,11}\.[0-9]+) \S+ [^:]+: (.*)")
#: A line of a pod's log: time, stream, whether it is complete, message.
_POD_LINE = re.compile(r"(\d{4}-\d\d-\d\dT[0-9:.]+(?:Z|[+-]\d\d:\d\d)) std(?:out|err) [FP] (.*)")
#: Fields of etcd's log entries that are not appended to the message.
_STANDARD_FIELDS = ("ts", "level", "msg", "caller", "logger", "stacktrace")


@click.command(
    "logs", cls=CommandWithProgress, examples=("prod-a", "prod-a etcd-02 --since 2026-11-24T14:30Z --level warn")
)
@cluster_argument
@click.argument("members", nargs=-1, metavar="[MEMBER]...")
@click.option(
    "--since",
    default="1h",
    show_default=True,
    metavar="TIME",
    help="A time such as 2026-11-24T14:30Z, or a duration such as 2h.",
)
@click.option(
    "--level",
    type=click.Choice(["debug", "info", "warn", "error"]),
    default="info",
    show_default=True,
    help="Leave out less severe lines.",
)
@click.option(
    "--lines", type=click.IntRange(1), default=1000, show_default=True, help="Newest lines to read per member."
)
@json_option
def run_logs(cluster_name: str, members: Sequence[str], since: str, level: str, lines: int, *, as_json: bool) -> int:
    """Show the logs of all members, merged by time."""
    cluster = load_cluster_with_secrets(cluster_name)
    start = parse_time_or_age(since, datetime.now(UTC)).isoformat()
    check_cluster_supports(cluster, "hosts", "logs")
    hosts = [find_host(cluster, name) for name in members] or cluster.hosts
    try:
        logs, errors = run_on_hosts(hosts, in_thread(lambda host: _read_log(host, lines)))
    finally:
        close_all_connections()
    selected_lines = [
        line
        for member, log in logs.items()
        for line in parse_member_log(member, log)
        if line.time >= start and _SEVERITIES.get(line.level, _SEVERITIES["fatal"]) >= _SEVERITIES[level]
    ]
    report = LogsReport(
        cluster=cluster.name,
        lines=sorted(selected_lines, key=lambda line: line.time),
        errors=[ErrorDetails.from_error(error) for error in errors.values()],
    )
    return print_report(report, as_json=as_json, errors=list(errors.values()))


def _read_log(host: Host, lines: int) -> str:
    script = get_host_kind(host).read_log_script(lines)
    with open_shell(host) as shell:
        return shell.run(script, what="reading the log").text


def parse_member_log(member: str, log: str) -> Iterator[LogLine]:
    """Parse a member's log, from the journal or from a file. A line without a time has that of the line before."""
    time = ""
    for line in log.splitlines():
        journal_match, pod_match = _JOURNAL_LINE.fullmatch(line), _POD_LINE.fullmatch(line)
        match = journal_match or pod_match
        text = match[2] if match else line
        entry = _parse_entry(text)
        if journal_match:
            time = datetime.fromtimestamp(float(journal_match[1]), UTC).isoformat(timespec="microseconds")
        elif pod_match:
            with suppress(ValueError, OverflowError):
                time = datetime.fromisoformat(pod_match[1]).astimezone(UTC).isoformat(timespec="microseconds")
        elif entry:
            time = datetime.fromisoformat(str(entry["ts"])).astimezone(UTC).isoformat(timespec="microseconds")
        if entry:
            fields = [f"{name}={_format_value(value)}" for name, value in entry.items() if name not in _STANDARD_FIELDS]
            text = " ".join([str(entry.get("msg", "")), *fields]).strip()
        level = to_single_line(str(entry.get("level", "")))
        yield LogLine(time=time, member=member, level=level, text=to_single_line(text))


def _parse_entry(line: str) -> dict[str, Any]:
    """Return the fields of a line that etcd has logged as JSON; empty for other lines."""
    try:
        entry = from_json(line) if line.startswith("{") else {}
        datetime.fromisoformat(str(entry["ts"])).astimezone(UTC)
    except ValueError, KeyError, OverflowError:
        return {}
    return dict(entry)


def _format_value(value: Any) -> str:
    text = value if isinstance(value, str) else json.dumps(value)
    return shlex.quote(text) if " " in text else text
