"""A compromised member: each value that it reports is replaced, and nothing of that is executed anywhere.

The output of real hosts is recorded once. Then the same functions and flows run on the recording, with one value of one
host replaced each time. The steps that are planned from that are applied as well: each script with the hostile text in
it is run by a real shell.
"""

import base64
import json
import os
import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest

from flows.declarations import backups, clusters
from flows.declarations.options import FlowOptions
from flows.runtime.cluster_flow import get_direct_flow
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.base.messages import Message
from tasks.base.output.blocks import Block
from tasks.base.output.plain import format_plain
from tasks.base.output.progress import subscribe_to_progress
from tasks.base.output.report import FlowFailed
from tasks.data.cluster.facts import member_fact_query
from tasks.errors import CommandFailed, EtcdFlowsError, replace_control_chars, to_single_line
from tasks.machines.etcd.etcdctl import EtcdctlConnection
from tasks.machines.hosts.facts import HostFacts, record_copy_name
from tasks.machines.hosts.gather import read_host_facts
from tasks.machines.hosts.lock import ClusterLock, acquire_cluster_lock, new_lock_owner, read_lock_owners
from tasks.machines.install.data_dir_listing import list_remote_data_dir
from tasks.machines.install.download import fetch_etcd_releases
from tasks.machines.pki.authority import load_ca
from tasks.machines.plans.model import HostAction, Outcome, Plan, RunContext
from tasks.machines.plans.render import render_plan_page
from tasks.machines.preflight.probe import ProbeQuery, run_host_probe
from tasks.machines.ssh.errors import classify_ssh_error
from tasks.machines.ssh.runner import ProcessResult
from tasks.machines.ssh.shell import ScriptOutput, Shell
from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.processes import NOBODY

pytestmark = [pytest.mark.component, pytest.mark.timeout(900)]

#: The last line that is put before each script.
PATH_IS_SET = "export PATH\n"
#: The host whose reports are changed.
HOSTILE_HOST = NAMES[1]
#: Creates the file $P if a shell runs it: unquoted, or in quotes of either kind. It is a valid name of a file.
SHELL_CODE = "$(:>$P)';:>$P;'\";:>$P;\""
#: Also moves a terminal's cursor. Most values are refused because of that, so this alone would test no quoting.
TERMINAL_ATTACK = f"{SHELL_CODE}`:>$P`\x1b[2J\u202e"
TEXTS = (TERMINAL_ATTACK, "\n:>$P\n:", "", "-1", "9" * 5000, "nan", "\0", "../../x")
#: What a person would paste: the text between backticks, or the rest of a line from the name of a program on.
_COMMAND = re.compile(
    r"(?<=`)[a-z][^`\n]*(?=`)|(?<!`)\b(?:etcd-flows|systemctl|journalctl|chown|chmod|rm|mv|mount|kill) -*[a-z/][^`\n]*"
)
OTHERS: tuple[Any, ...] = (-1, 1 << 70, 1.5, None, [], {}, [[]], [{}], True)


def hostile_variants(value: object) -> tuple[str, ...]:
    return (f"{value}{SHELL_CODE}", f"{value}{TERMINAL_ATTACK}", *TEXTS)


def mutate_text(text: str) -> Iterator[str]:
    """Yield the text with one value replaced each time: in JSON, in fields, in ``NAME=value``, or a word."""
    if (document := _document(text)) is not None:
        yield from map(json.dumps, _in_json(document))
        yield "[" * 100_000
        return
    lines = text.split("\n")
    for number, line in enumerate(lines):
        for new in _in_line(line):
            yield "\n".join([*lines[:number], new, *lines[number + 1 :]])


def _document(text: str) -> Any:
    with suppress(ValueError):
        return document if isinstance(document := json.loads(text), dict | list) else None
    return None


def _in_json(document: Any) -> Iterator[Any]:
    for key, value in list(document.items() if isinstance(document, dict) else enumerate(document)):
        for new in _in_json(value) if isinstance(value, dict | list) else (*hostile_variants(value), *OTHERS):
            other = document.copy()
            other[key] = new
            yield other


def _in_line(line: str) -> Iterator[str]:
    if _document(line) is not None:
        yield from mutate_text(line)
        return
    key, *fields = line.split("\t")
    name, equals, value = line.partition("=")
    if fields:
        for number, field_text in enumerate(fields):
            # For file contents, a sample is enough.
            mutations = islice(_in_field(field_text), 0, None, 41 if key == "content" else 1)
            yield from ("\t".join([key, *fields[:number], new, *fields[number + 1 :]]) for new in mutations)
    elif equals:
        yield from (f"{name}={new}" for new in hostile_variants(value))
    else:
        words = line.split(" ")
        for number, word in enumerate(words):
            yield from (" ".join([*words[:number], new, *words[number + 1 :]]) for new in hostile_variants(word))


def _in_field(text: str) -> Iterator[str]:
    """A field of the scripts that collect facts: plain, after ``=``, or in base64."""
    inner = text[1:] if text.startswith("=") else ""
    with suppress(ValueError):
        inner = inner or base64.b64decode(text, validate=True).decode()
    if len(inner) > 2 and (inner.isprintable() or "\n" in inner):
        yield from (base64.b64encode(new.encode()).decode() for new in mutate_text(inner))
    else:
        yield from hostile_variants(text)


class SentScript(NamedTuple):
    """A script that was sent to a host, without the parts that differ in each run."""

    host: str
    script: str


@dataclass
class RecordedConnections:
    """Stands in for the connections to all hosts."""

    real: Callable[..., ProcessResult]
    recorded: dict[SentScript, ProcessResult] = field(default_factory=dict)
    replay: bool = False
    forged_report: tuple[SentScript, str] | None = None
    default_exit_code: int = 1  # exit code of scripts that were not recorded
    suspects: set[str] = field(default_factory=set)  # scripts with hostile text

    def send(self, shell: Shell, entry: Any, command: str, sent: Any, timeout: float) -> ProcessResult:
        """Replaces ``Shell._send``."""
        if shell._connection:  # a lock, which is held meanwhile
            return self.real(shell, entry, command, sent, timeout)
        mark, pieces = command.rpartition(" ")[2].encode() + b"\n", list(sent._source)
        sent._source = iter(pieces)
        script = b"".join(pieces).split(b"\n", 2)[2].decode(errors="replace")
        key = SentScript(shell.host.name, re.sub(r"[0-9a-f]{32}|\d{9,}", "N", script))
        if ":>$P" in script:
            self.suspects.add(script)
        if not self.replay:
            real_result = self.real(shell, entry, command, sent, timeout)
            self.recorded[key] = ProcessResult(
                real_result.code, real_result.stdout.split(mark, 2)[2], real_result.stderr
            )
            return real_result
        result = self.recorded.get(key, ProcessResult(self.default_exit_code, b"", b""))
        stdout = (
            self.forged_report[1].encode() if self.forged_report and self.forged_report[0] == key else result.stdout
        )
        return ProcessResult(result.code, mark * 2 + stdout, result.stderr)

    def forge_reports(self, step: int) -> Iterator[None]:
        """Replace one value in the hostile host's reports at each iteration.

        Args:
            step: Use only every n-th replacement. Each value has at least ten, so a step up to 7 still covers every
                value.
        """
        self.replay = True
        reports = [
            (sent, result.stdout.decode()) for sent, result in self.recorded.items() if sent.host == HOSTILE_HOST
        ]
        forged_reports = ((sent, new) for sent, text in reports for new in mutate_text(text))
        for self.forged_report in islice(forged_reports, 0, None, step):
            yield


@pytest.fixture(scope="module")
def members(etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoopbackCluster]:
    """Three members with a snapshot, and data from before a restore."""
    environ = {"PREFECT_API_URL": "", "PREFECT_HOME": str(tmp_path_factory.mktemp("prefect"))}
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], environ) as cluster:
        cluster.run("snapshot-backup")
        cluster.run("disaster-restore", "--snapshot", "latest", "--again", "--confirm", "demo")
        cluster.run("snapshot-backup")
        cluster.run("verify-snapshots")
        yield cluster


@pytest.fixture
def connections(members: LoopbackCluster, monkeypatch: pytest.MonkeyPatch) -> RecordedConnections:
    for name, value in members.environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("HOME", str(members.root))
    recorder = RecordedConnections(Shell._send)
    monkeypatch.setattr(Shell, "_send", lambda shell, *args: recorder.send(shell, *args))
    return recorder


def find_injected_scripts(scripts: Iterable[str]) -> list[str]:
    """Run scripts without any program, as a user without rights; returns those that execute the hostile text."""
    executed_scripts = []
    user = NOBODY if os.geteuid() == 0 else ()
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        directory, canary = Path(name), Path(name, "canary")
        directory.chmod(0o777)
        for script in scripts:
            # With a function named exit, all of the script is run.
            words = ["/bin/bash", "-c", f"PATH=/nowhere; exit() {{ :; }}; {script.partition(PATH_IS_SET)[2]}"]
            with suppress(subprocess.TimeoutExpired):
                subprocess.run(
                    [*user, *words], cwd=directory, env=os.environ | {"P": str(canary)}, stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=5, check=False,
                )  # fmt: skip
            if canary.exists():
                canary.unlink()
                executed_scripts.append(script)
    return executed_scripts


def test_the_hostile_text_is_executed_where_it_is_not_quoted() -> None:
    """Otherwise, the following tests could not fail."""
    scripts = [
        f"{PATH_IS_SET}false; exit 1\necho {word}\n"
        for word in (TERMINAL_ATTACK, f'"{TERMINAL_ATTACK}"', f"'{TERMINAL_ATTACK}'")
    ]
    assert find_injected_scripts(scripts) == scripts
    assert find_injected_scripts([f"{PATH_IS_SET}echo {shlex.quote(TERMINAL_ATTACK)}\n"]) == []


def read_locks(cluster: Cluster, shell: Shell, facts: HostFacts) -> Any:
    return read_lock_owners([shell.host]).require_all("reading the lock")


READERS: dict[str, Callable[[Cluster, Shell, HostFacts], Any]] = {
    "facts": lambda cluster, shell, facts: read_host_facts(shell, member_fact_query(cluster, shell.host)),
    "members": lambda cluster, shell, facts: (
        EtcdctlConnection(shell).view(),
        EtcdctlConnection(shell).status(),
        EtcdctlConnection(shell).hash_kv(),
    ),
    "locks": read_locks,
    "preflight": lambda cluster, shell, facts: run_host_probe(shell, ProbeQuery.for_host(cluster, shell.host, facts)),
}


#: Fields with the text of a file, which is parsed later.
FILE_CONTENTS = ("state", "record", "unconfirmed_record")


def collect_strings(value: Any) -> Iterator[str]:
    """Yield all strings in a value that may be printed."""
    if isinstance(value, str | Message):
        yield str(value)
    elif isinstance(value, dict):
        yield from (text for pair in value.items() for element in pair for text in collect_strings(element))
    elif isinstance(value, tuple | list | frozenset):
        yield from (text for element in value for text in collect_strings(element))
    elif hasattr(value, "__dataclass_fields__"):
        yield from collect_strings(
            [field_value for name, field_value in vars(value).items() if name not in FILE_CONTENTS]
        )


@pytest.mark.parametrize("name", READERS)
def test_each_value_is_valid_or_refused(members: LoopbackCluster, connections: RecordedConnections, name: str) -> None:
    cluster, shell, refusal_count = members.cluster, Shell(members.cluster.host(HOSTILE_HOST)), 0
    facts = read_host_facts(shell, member_fact_query(cluster, shell.host))
    connections.recorded.clear()
    lock, _ = acquire_cluster_lock([shell.host], new_lock_owner("run", "a-flow", "demo"))
    try:
        connections.recorded.clear()
        READERS[name](cluster, shell, facts)
    finally:
        lock.release()
    for _ in connections.forge_reports(7):
        try:
            result = READERS[name](cluster, shell, facts)
        except EtcdFlowsError as error:
            assert error.host == HOSTILE_HOST, error  # noqa: PT017 - some values are accepted
            result, refusal_count = (error.message, error.remedy), refusal_count + 1
        assert [text for text in collect_strings(result) if to_single_line(text) != text] == [], (
            connections.forged_report
        )
    assert refusal_count or name == "locks"  # an owner that can't be read is called unknown


def test_no_file_is_written_outside_of_a_copied_data_directory(members: LoopbackCluster) -> None:
    """The host chooses the names of the files that are copied from it."""
    for path in ("../../../etc/cron.d/db", "/etc/cron.d/db", "snap/../../../db", "snap/$(reboot)/db", ".ssh/db"):
        listing = ScriptOutput(0, f"/data/member\n7\t1797922060.5\t{path}\n".encode(), "", 0.1)
        with pytest.raises(CommandFailed, match="the list of files in etcd-02:/data is damaged"):
            list_remote_data_dir(Mock(host=members.cluster.host(HOSTILE_HOST), run=Mock(return_value=listing)), "/data")


#: Flows with their options. The cluster file was changed, so that bootstrap-cluster has something to do.
FLOWS: tuple[FlowOptions, ...] = tuple(
    kind.from_parameters(dict(options))
    for kind, options in (
        (clusters.CheckCluster, {}),
        (clusters.BootstrapCluster, {"plan_only": True}),
        (clusters.ReplaceMember, {"plan_only": True, "member": NAMES[2]}),
        (clusters.RemoveMember, {"plan_only": True, "member": NAMES[2]}),
        (clusters.RotateCa, {"plan_only": True, "stage": "trust"}),
        (clusters.DestroyCluster, {"plan_only": True, "delete_data": True}),
        (backups.DisasterRestore, {"plan_only": True, "snapshot": "latest", "again": True}),
        (backups.PruneDataDirs, {"plan_only": True, "keep": 0}),
    )
)


def apply_steps(plan: Plan, cluster: Cluster) -> Iterator[EtcdFlowsError]:
    """Apply all steps on the recording; yields the errors of those whose scripts would have had to print something."""
    lock = ClusterLock(cluster.hosts, new_lock_owner("run", plan.flow, cluster.name))
    for host in cluster.hosts:
        lock.guard(host)._holding.set()
    context = RunContext(
        cluster, lock, Outcome(plan), fetch_etcd_releases(cluster, plan), load_ca(cluster.pki, with_key=True)
    )
    for step in plan.steps:
        if isinstance(step.action, HostAction):
            host = cluster.host(step.host)
            try:
                step.action.apply(Shell(host, lock.guard(host)), host, context)
            except EtcdFlowsError as error:
                yield error


@pytest.mark.parametrize("options", FLOWS, ids=lambda options: options.flow.name)
def test_no_flow_executes_or_prints_hostile_text(
    members: LoopbackCluster, connections: RecordedConnections, options: FlowOptions, monkeypatch: pytest.MonkeyPatch
) -> None:
    flow, foreign_errors = get_direct_flow(resolve_name(options.flow.entrypoint)), list[BaseException]()

    def record_foreign_error(error: BaseException, *args: Any, **extra: Any) -> EtcdFlowsError:
        """An error of another class becomes one of ours where the results of all hosts are gathered."""
        if not isinstance(error, EtcdFlowsError):
            foreign_errors.append(error)
        return classify_ssh_error(error, *args, **extra)

    published_plans = list[Plan]()

    def record_plan(plan: Plan, place: str) -> Iterator[Block]:
        """A report has only the texts of a plan; its actions are needed to apply it."""
        published_plans.append(plan)
        return render_plan_page(plan, place)

    # Other values are refused before a flow sees them.
    monkeypatch.setitem(globals(), "TEXTS", ())
    monkeypatch.setitem(globals(), "OTHERS", ())
    monkeypatch.setattr("tasks.machines.plans.render.render_plan_page", record_plan)
    monkeypatch.setattr("tasks.machines.parallel.classify_ssh_error", record_foreign_error)
    file = members.root / "changed.yaml"
    file.write_text(members.file.read_text().replace("\netcd:\n", "\netcd:\n  heartbeat_ms: 200\n"))
    with suppress(FlowFailed):
        flow(str(file), options)
    assert published_plans or isinstance(options, clusters.CheckCluster)
    commands = set[str]()
    for _ in connections.forge_reports(17):
        outputs = list[str]()
        published_plans.clear()
        connections.default_exit_code = 1
        try:
            with subscribe_to_progress(lambda event: outputs.append(str(event.text))):  # noqa: B023 - it ends with the block
                report = flow(str(file), options)
                outputs += [str(report), format_plain(report.render_details())]
                connections.default_exit_code = 0
                for plan in published_plans:
                    outputs += map(str, apply_steps(plan, load_cluster(file).cluster))
        except FlowFailed as failure:
            outputs += [str(failure.report), format_plain(failure.report.render_details())]
        except EtcdFlowsError as error:
            outputs.append(str(error))
        assert not foreign_errors, connections.forged_report
        assert all(replace_control_chars(text) == text for text in outputs), connections.forged_report
        commands |= find_suspect_commands(outputs)
    assert find_injected_scripts(connections.suspects | commands) == []


def find_suspect_commands(texts: Iterable[str]) -> set[str]:
    """The commands that a person would paste, as scripts; each ends with its first word that has hostile text.

    The sentence may continue, and with an apostrophe in it, a shell would run nothing of the line.
    """
    commands = (command for text in texts for command in _COMMAND.findall(text))
    return {PATH_IS_SET + match[0] for command in commands if (match := re.match(r".*?:>\$P\S*", command))}


def test_unquoted_text_is_found_in_the_middle_of_a_sentence() -> None:
    sentence = "To restore it: etcd-flows disaster-restore --from-data-dir {} --plan. If the cluster's data is right"
    assert find_injected_scripts(find_suspect_commands([sentence.format(SHELL_CODE)]))
    assert not find_injected_scripts(find_suspect_commands([sentence.format(shlex.quote(SHELL_CODE))]))


def test_the_name_of_a_directory_reaches_scripts_and_advice_only_quoted(
    members: LoopbackCluster, connections: RecordedConnections
) -> None:
    """The advice for a healthy cluster has no text of a host. Here, one host has the data of a later restore."""
    paths = members.cluster.host(HOSTILE_HOST).paths
    current = max(Path(paths.data_dir).glob("[0-9]*"))
    planted = Path(shutil.copytree(current, f"{current}{SHELL_CODE}"))
    record = json.loads((planted / "timeline.json").read_text())
    content = json.dumps(record | {"number": int(f"{datetime.now(UTC):%Y%m%d%H%M%S}"), "etcd_id": "1"}).encode()
    (planted / "timeline.json").write_bytes(content)
    Path(paths.timelines_dir, record_copy_name(content)).write_bytes(content)
    outputs = list[str]()
    try:
        for options in (FLOWS[0], *FLOWS[-2:]):
            try:
                report = get_direct_flow(resolve_name(options.flow.entrypoint))(str(members.file), options)
                outputs += [str(report), format_plain(report.render_details())]
            except FlowFailed as failure:
                outputs += [str(failure.report), format_plain(failure.report.render_details())]
            except EtcdFlowsError as error:
                outputs.append(str(error))
    finally:
        shutil.rmtree(planted)
    commands = find_suspect_commands(outputs)
    assert commands, outputs
    assert connections.suspects
    assert find_injected_scripts(connections.suspects | commands) == []
