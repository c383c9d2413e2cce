"""Runs commands and faults on the site, and gives the judge the truth before and after each one."""

import json
import re
import shlex
import stat
from base64 import b64decode
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from tests.lab.hosts import LabHost
from tests.lab.system import LabError, wait_until
from tests.support.cli.cluster_cli import CLI, KILLED_CLI, STATE_FILE, CliResult, etcdctl
from tests.support.restore.scenario import read_revision
from tests.support.robustness.client import RecordingClient
from tests.support.robustness.data_files import read_directory, read_snapshot
from tests.support.robustness.health import check_members
from tests.support.robustness.judge import Judge, OutsideChange
from tests.support.robustness.observations import (
    CHANGED_PREFIX,
    MARKER_PREFIX,
    SETUP_DIRS,
    STORE,
    Copy,
    MemberReport,
    SiteObservation,
)
from tests.support.robustness.printed_text import check_output, check_text
from tests.support.robustness.rules import Rule, Violation
from tests.support.robustness.site import DATA_DISK, Pause, Site, Words, is_serving


class Recorder:
    """Everything that changes the site during one history goes through this. Each method may raise a violation."""

    def __init__(self, site: Site, client: RecordingClient) -> None:
        self._site = site
        self._client = client
        host_names = [host.name for host in site.hosts]
        self._judge = Judge(host_names, is_large=site.is_large, is_existing=site.is_existing)

    def apply_fault(self, fault: OutsideChange, action: Callable[[], object]) -> None:
        """Let something happen that etcd-flows is not to blame for."""
        before = self._observe()
        action()
        self._judge.note_fault(fault, before, self._observe())

    def run(self, command: Words, killed_at: str = "", pause: Pause | None = None) -> CliResult:
        """Run a command, with ``--confirm`` and ``--json`` if it has them.

        The plan of a restore is read first. If there is none, the result is that of the run with ``--plan``.

        Args:
            killed_at: See :class:`~tests.support.robustness.histories.Event`.
        """
        if command[0] == "disaster-restore" and (plan_result := self._run_and_judge(CLI, (*command, "--plan"))).code:
            return plan_result
        if "--confirm" in self._site.read_help(command) and "--confirm" not in command:
            command += ("--confirm", "prod-a")
        if killed_at:
            return self._run_and_judge((*KILLED_CLI, format_point(killed_at)), command)
        return self._run_and_judge(CLI, command, pause)

    def _run_and_judge(self, program: Words, command: Words, pause: Pause | None = None) -> CliResult:
        if "--json" in self._site.read_help(command):
            command += ("--json",)
        self._judge.note_start(command, self._observe())
        result = self._site.run(program, command, pause)
        self._site.outputs.append(f"$ {shlex.join(command)}\n{result.output}")
        check_output(result.output)
        has_report = "--json" in command and result.stdout.endswith("}\n") and not is_error(result)
        self._judge.note_result(result.json if has_report else {}, self._observe())
        if has_report:
            check_text(command, result.json, result.stderr)
        return result

    def check_cluster(self) -> None:
        """Check a cluster that the product calls healthy, after the client has stopped."""
        site = self._site
        check_members(self._ask_members(""), [host.name for host in site.hosts])
        # A cluster that works only until the next restart is not healthy.
        site.stop_members(site.hosts)
        site.start_members(site.hosts)
        members, observation = self._ask_members("after a restart, "), self._observe()
        missing_count = len(observation.acknowledged.keys() - set(members[0].writes))
        site.note(f"{len(observation.acknowledged)} writes were acknowledged, {missing_count} are not in the cluster")
        self._judge.check_end(members, observation)

    def _ask_members(self, when: str) -> list[MemberReport]:
        hosts = self._site.hosts
        for host in hosts:
            try:
                wait_until(f"{host.name} serves", lambda: is_serving(host), 30)  # noqa: B023 - called immediately
            except LabError as error:
                raise Violation(Rule.HEALTHY, f"{when}{error}") from error
        revision = min(map(read_revision, hosts))
        return [_ask_member(host, revision) for host in hosts]

    def _observe(self) -> SiteObservation:
        site = self._site
        acknowledged = self._client.acknowledged  # first, so that the copies can have all of these
        read_directories = _read_directories_of_other_tool if site.is_existing else _read_own_directories
        copies = [copy for host in site.hosts for copy in read_directories(host)]
        for snapshot_id in site.list_snapshots():
            if database := site.unpack_snapshot(snapshot_id):
                copies.append(read_snapshot(snapshot_id, database))
        unreachable = {host.name for host in site.hosts if not host.running} | site.unplugged
        if site.unmounted_store.exists():
            unreachable.add(STORE)
        copies_by_name = {copy.name: copy for copy in copies}
        return SiteObservation(acknowledged, copies_by_name, frozenset(unreachable), _describe_files(site))


def format_point(point: str) -> str:
    """Convert the number of an event, or the name of a step, to the argument of a run that is interrupted there."""
    return point if point.isdigit() else f"start/*/{point}"


def is_error(result: CliResult) -> bool:
    """Return whether a command has printed an error as JSON, instead of its report."""
    return result.stdout.startswith("{") and "error" in result.json


def _describe_files(site: Site) -> dict[str, str]:
    """See :class:`~tests.support.robustness.observations.SiteObservation`."""
    files = {f"{STORE}:{path}": _describe_file(path) for path in site.product.store_dir.rglob("*")}
    for host in site.hosts:
        paths = [path for directory in SETUP_DIRS for path in (host.root / directory.lstrip("/")).rglob("*")]
        paths += host.root.glob(STATE_FILE.lstrip("/"))
        paths += (host.root / DATA_DISK.lstrip("/")).glob("[0-9]*")
        files |= {f"{host.name}:/{path.relative_to(host.root)}": _describe_file(path) for path in paths}
    return files


def _describe_file(path: Path) -> str:
    status = path.lstat()
    if stat.S_ISDIR(status.st_mode):  # etcd changes the times of its own directories
        return "directory"
    return f"{status.st_mode:o} {status.st_uid} {status.st_size} {status.st_mtime_ns}"


def _read_own_directories(host: LabHost) -> Iterator[Copy]:
    state_file = host.root / STATE_FILE.lstrip("/")
    state = state_file.read_text() if state_file.exists() else ""
    paths_in_use = re.findall(r'^ETCD_DATA_DIR="?([^"\n]*)', state, re.MULTILINE)
    for directory in (host.root / DATA_DISK.lstrip("/")).iterdir():
        path = f"{DATA_DISK}/{directory.name}"
        if directory.is_dir() and (copy := read_directory(f"{host.name}:{path}", directory / "member")):
            yield replace(copy, is_in_use=path in paths_in_use)


def _read_directories_of_other_tool(host: LabHost) -> Iterator[Copy]:
    """That tool starts etcd on ``member`` of the data disk, which etcd-flows replaces with a link.

    See design.md#other-setups.
    """
    disk, disk_name = host.root / DATA_DISK.lstrip("/"), f"{host.name}:{DATA_DISK}"
    dir_in_use = (disk / "member").resolve()
    has_name = False
    for directory in sorted(disk.glob("[0-9]*")):
        is_moved = (directory / "data").is_dir()
        member_dir = directory / ("data" if is_moved else "member")
        is_in_use = member_dir.resolve() == dir_in_use
        has_name |= is_in_use
        if copy := read_directory(f"{disk_name}/{directory.name}", member_dir):
            previous_name = disk_name if is_moved or member_dir.is_symlink() else ""
            yield replace(copy, is_in_use=is_in_use, previous_name=previous_name)
    if not has_name and (copy := read_directory(disk_name, dir_in_use)):
        yield replace(copy, is_in_use=True)


def _ask_member(host: LabHost, revision: int) -> MemberReport:
    members = json.loads(etcdctl(host, "member list -w json"))["members"]
    (response,) = json.loads(etcdctl(host, f"endpoint hashkv --rev {revision} -w json"))
    records = json.loads(etcdctl(host, "get '' --prefix --sort-by MODIFY -w json")).get("kvs", [])
    values = {b64decode(record["key"]).decode(): b64decode(record.get("value", "")).decode() for record in records}
    return MemberReport(
        name=host.name,
        accepts_writes=etcdctl(host, "put probe 1", check=False) == "OK\n",
        voters=tuple(sorted(member.get("name", "") for member in members if not member.get("isLearner"))),
        cluster_id=f"{response['HashKV']['header']['cluster_id']:x}",
        hash=response["HashKV"]["hash"],
        writes=tuple(key.removeprefix(MARKER_PREFIX) for key in values if key.startswith(MARKER_PREFIX)),
        values={key: value for key, value in values.items() if key.startswith(CHANGED_PREFIX)},
        is_enabled=host.exec_result("systemctl is-enabled etcd").returncode == 0,
    )
