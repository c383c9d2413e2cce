"""Commands for all members at once: ``etcd-flows etcdctl``, and ``etcd-flows logs``."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Annotated, Any, TypedDict

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.output import ErrorJson, error_to_json, print_result
from deployments.cli.wrapping import print_data
from tasks.config.cluster import Host
from tasks.errors import replace_control_chars
from tasks.etcd.worker_tools import ensure_local_etcd_binaries
from tasks.members.checks import find_host
from tasks.snapshots.backup.source_member import get_operator_client_files
from tasks.snapshots.catalog.recovery_target import parse_time_or_age
from tasks.ssh.parallel import run_on_hosts
from tasks.ssh.shell import close_all_connections, open_shell


def run_etcdctl(cluster: str, words: Sequence[str]) -> int:
    """Replace this process by etcdctl, with the endpoints and the operator's certificate of the cluster."""
    spec = load_cluster_with_secrets(cluster)
    login = {"endpoints": ",".join(member.client_url for member in spec.members)}
    if login["endpoints"].startswith("https"):
        files = get_operator_client_files(spec)
        login |= {"cacert": str(files.ca), "cert": str(files.cert), "key": str(files.key)}
    # etcdctl refuses a setting that is both in the environment and on the command line.
    given = {word.partition("=")[0] for word in words}
    environ = {name: value for name, value in os.environ.items() if not name.startswith("ETCDCTL_")}
    environ |= {f"ETCDCTL_{name.upper()}": value for name, value in login.items() if f"--{name}" not in given}
    program = ensure_local_etcd_binaries(spec.release).etcdctl
    os.execve(program, [program.name, *words], environ)  # noqa: S606 - the release's own program


class LineJson(TypedDict):
    """A line of a member's log."""

    time: Annotated[str, "ISO 8601, UTC."]
    member: str
    level: Annotated[str, "As etcd writes it: debug, info, warn, error, panic or fatal; empty for other lines."]
    text: str


class LogsJson(TypedDict):
    """Output of ``logs``."""

    cluster: str
    lines: list[LineJson]
    errors: Annotated[list[ErrorJson], "Of hosts whose log could not be read."]


_RANKS = {"debug": 0, "info": 1, "warn": 2, "error": 3, "panic": 4, "fatal": 4}
#: A line of `journalctl -o short-unix`: time, host, program, message.
_JOURNAL = re.compile(r"(\d+\.\d+) \S+ [^:]+: (.*)")


def run_logs(cluster: str, members: Sequence[str], since: str, level: str, lines: int, *, as_json: bool) -> int:
    """Print the members' logs, merged by time; exit code 1 if one could not be read."""
    spec, begin = load_cluster_with_secrets(cluster), parse_time_or_age(since, datetime.now(UTC))
    spec.check_supports("hosts", "logs")
    hosts = [find_host(spec, name) for name in members] or spec.hosts
    try:
        texts, errors = run_on_hosts(hosts, lambda host: _read(host, lines))
    finally:
        close_all_connections()
    found = [line for name, text in texts.items() for line in parse_member_log(name, text)]
    found = [one for one in found if one["time"] >= begin.isoformat() and _RANKS.get(one["level"], 4) >= _RANKS[level]]
    found.sort(key=lambda one: one["time"])
    width = max(len(host.name) for host in hosts)
    text = "\n".join(
        f"{one['time'][:10]} {one['time'][11:23]} {one['member']:{width}} {one['level']:5} {one['text']}"
        for one in found
    )
    logs: LogsJson = {"cluster": spec.name, "lines": found, "errors": [error_to_json(error) for error in errors]}
    if text and not as_json and not sys.stdout.isatty():  # for grep, each entry stays one line
        print_data(f"{text}\n")
        return print_result(logs, "", as_json=False, errors=errors)
    return print_result(logs, text or "no lines", as_json=as_json, errors=errors)


def _read(host: Host, lines: int) -> str:
    if host.service == "systemd":
        # With --since, journalctl of systemd 252 selects the oldest lines instead of the newest.
        script = f"journalctl -u {host.unit} -n {lines} --no-pager -q -o short-unix\n"
    elif host.service == "static-pod":
        script = f"pod_log {lines}\n"
    else:
        script = f"tail -n {lines} -- {shlex.quote(f'{host.paths.prefix}/var/log/etcd.log')}\n"
    with open_shell(host) as shell:
        return shell.run(script, what="reading the log").text


def parse_member_log(member: str, text: str) -> Iterator[LineJson]:
    """The lines of a member's log; one without a time has that of the line before."""
    time = ""
    for line in text.splitlines():
        if journal := _JOURNAL.fullmatch(line):
            time, line = datetime.fromtimestamp(float(journal[1]), UTC).isoformat(timespec="microseconds"), journal[2]
        entry = _entry(line)
        if entry and not journal:
            time = datetime.fromisoformat(str(entry["ts"])).astimezone(UTC).isoformat(timespec="microseconds")
        if not entry:
            yield {"time": time, "member": member, "level": "", "text": line}
            continue
        more = " ".join(f"{name}={_shown(value)}" for name, value in entry.items() if name not in _KNOWN)
        said, level = f"{entry.get('msg', '')} {more}".strip(), str(entry.get("level", ""))
        yield {
            "time": time,
            "member": member,
            "level": replace_control_chars(level),
            "text": replace_control_chars(said),
        }


_KNOWN = ("ts", "level", "msg", "caller", "logger", "stacktrace")


def _entry(line: str) -> dict[str, Any]:
    """What etcd has logged as JSON; empty for other lines."""
    try:
        found = json.loads(line) if line.startswith("{") else {}
        datetime.fromisoformat(str(found["ts"]))
    except (ValueError, KeyError):
        return {}
    return dict(found)


def _shown(value: Any) -> str:
    text = value if isinstance(value, str) else json.dumps(value)
    return shlex.quote(text) if " " in text else text
