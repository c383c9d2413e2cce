"""The command line as users meet it, without a flow being run."""

import contextlib
import inspect
import json
import os
import pty
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import click
import pytest

from deployments.cli.command_builder import CommandWithExamples
from deployments.cli.commands.demo import render_demo_cluster_file
from deployments.cli.main import main
from deployments.cli.output import show_progress
from deployments.cli.suggestions import COMMAND_SYNONYMS
from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tasks.base.output.progress import emit
from tests.support.cli.outputs import invoke
from tests.support.cli.subprocess_runner import CLI, ROOT, VALID_CLUSTER_FILE, run_cli
from tests.support.prefect.scripted_api import scripted_api

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "words",
    [("--help",), ("--version",), ("bootstrap-cluster", "--help"), ("completion", "bash"), ("version",)],
    ids=" ".join,
)
def test_help_version_and_completion_import_nothing_heavy(words: tuple[str, ...]) -> None:
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    result = subprocess.run(
        [sys.executable, "-X", "importtime", "-m", "deployments.cli.main", *words],
        env=env,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr[-500:]
    imported = {line.rpartition("|")[2].strip().partition(".")[0] for line in result.stderr.splitlines() if "|" in line}
    assert "click" in imported
    assert not imported & {"prefect", "pydantic", "fabric", "paramiko", "etcd3", "grpc", "cryptography", "rich"}


@pytest.mark.parametrize(
    ("words", "exit_code", "text"),
    [
        *((flow, 3, "confirmation is missing") for flow in ("disaster-restore", "destroy-cluster", "add-member")),
        ("replace-member etcd-01 --confirm prod-b", 3, "confirmation is 'prod-b'"),
        ("remove-member etcd-09", 2, "has no member 'etcd-09'"),
        ("disaster-restore --plan --accept corupt", 2, "did you mean corrupt?"),
    ],
)
def test_a_command_is_refused_before_its_flow_is_imported(
    tmp_path: Path, words: str, exit_code: int, text: str
) -> None:
    (tmp_path / "demo.yaml").write_text(render_demo_cluster_file(tmp_path, DEFAULT_ETCD_VERSION))
    command, *options = words.split()
    result = run_cli(command, "demo.yaml", *options, cwd=tmp_path, PYTHONPROFILEIMPORTTIME="1")
    assert (result.returncode, text in result.stderr) == (exit_code, True), result.stderr[-500:]
    assert "flows.runtime.option_checks" in result.stderr
    assert "tasks.machines" not in result.stderr


@pytest.mark.parametrize("command", ["logs", "restores", "snapshots_list", "snapshots_show", "validate"])
def test_short_commands_import_neither_certificates_nor_operations(command: str) -> None:
    script = f"import sys, deployments.cli.commands.{command}; print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=True)
    operations = {name for name in result.stdout.split() if name.startswith("tasks.operations.")}
    assert operations <= {"tasks.operations.backup", "tasks.operations.backup.snapshot_tables"}
    assert "cryptography.x509" not in result.stdout.split()


@pytest.mark.parametrize(
    ("words", "modules"),
    [("", ""), ("snapshots", ""), ("locks", "locks"), ("snapshots unpin", "snapshots_pin")],
)
def test_help_and_completion_import_only_the_command_that_is_named(words: str, modules: str) -> None:
    script = f"""
import sys
from click.shell_completion import BashComplete
from deployments.cli.main import main
main([*{words.split()}, "--help"], standalone_mode=False)
assert BashComplete(main, {{}}, "etcd-flows", "").get_completions({words.split()}, "")
print(*(name for name in sys.modules if name.startswith("deployments.cli.commands.")), file=sys.stderr)
"""
    result = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=True)
    assert result.stderr.split() == [f"deployments.cli.commands.{module}" for module in modules.split()]


def test_tab_completion_answers_without_prefect() -> None:
    result = run_cli(_ETCD_FLOWS_COMPLETE="bash_complete", COMP_WORDS="etcd-flows boot", COMP_CWORD="1")
    assert "bootstrap-cluster" in result.stdout


def test_tab_completion_knows_clusters_members_and_flows(tmp_path: Path) -> None:
    for name in ("prod-a", "prod-b", "dev"):
        (tmp_path / f"{name}.yaml").touch()

    (tmp_path / "prod-a.yaml").write_text(
        "name: prod-a\nhosts: [{name: etcd-01, address: 10.0.0.11}, {name: old, address: 10.0.0.12}]\n"
    )

    def complete(words: str, at: int = 2) -> list[str]:
        completion_environ = {"_ETCD_FLOWS_COMPLETE": "bash_complete", "COMP_WORDS": words, "COMP_CWORD": str(at)}
        return run_cli(cwd=ROOT, ETCD_FLOWS_CLUSTERS=str(tmp_path), **completion_environ).stdout.split()

    assert complete("etcd-flows check-cluster pro") == ["file,pro", "plain,prod-a", "plain,prod-b"]
    assert complete("etcd-flows trigger restore-d") == ["plain,restore-drill"]
    assert complete("etcd-flows replace-member prod-a et", 3) == ["plain,etcd-01"]
    assert complete("etcd-flows replace-member dev et", 3) == [], "its file is empty"
    assert complete("etcd-flows disaster-restore prod-a --dead ol", 4) == ["plain,old"]


def test_a_required_option_is_demanded() -> None:
    refusal = run_cli("rotate-ca", "prod-a")
    assert (refusal.returncode, "Missing option '--stage'" in refusal.stderr) == (2, True), refusal


def commands(group: click.Group) -> Iterator[click.Command]:
    for command in group.commands.values():
        yield from commands(command) if isinstance(command, click.Group) else (command,)


EXAMPLES = [
    (command, example)
    for command in commands(main)
    if isinstance(command, CommandWithExamples)
    for example in command.examples
]


@pytest.mark.parametrize(("command", "example"), EXAMPLES, ids=lambda value: getattr(value, "name", None))
def test_the_examples_in_the_help_of_each_command_are_valid(
    command: click.Command, example: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "snapshot.db").touch()
    command.make_context(command.name, shlex.split(example))  # refuses what it does not know


def test_commands_fit_the_functions_that_they_run() -> None:
    for command in commands(main):
        assert command.callback
        options = dict.fromkeys(param.name or "" for param in command.params if param.expose_value)
        inspect.signature(command.callback).bind(**options)


def test_the_overview_fits_on_a_screen_and_has_the_four_main_flows_first_and_each_command_once() -> None:
    text = run_cli("--help", COLUMNS="80").stdout
    assert len(text.splitlines()) <= 40
    introduction, _, commands = text.partition("The four main flows:")
    assert "Cluster down?" in introduction
    names = [word for word in re.findall(r"(?:(?<=  )|(?<=, ))[a-z-]+(?=,|\n|  )", commands) if word in main.commands]
    assert names[:4] == ["bootstrap-cluster", "enable-monitoring", "snapshot-backup", "disaster-restore"]
    assert sorted(names) == sorted(main.commands)


@pytest.mark.parametrize(
    ("typed", "first_suggestion"),
    [
        ("restore", "disaster-restore"),
        ("restore prod-a", "disaster-restore"),
        ("resotre", "disaster-restore"),
        ("recover", "disaster-restore"),
        ("restore-cluster", "disaster-restore"),
        ("snapshot restore", "disaster-restore"),
        ("snapshots restore", "disaster-restore"),
        ("restore keys", "restore-keys"),
        ("backup", "snapshot-backup"),
        ("snapshot save", "snapshot-backup"),
        ("list-backups", "snapshots list"),
        ("snapshots ls", "snapshots list"),
        ("snapshots delete", "prune-snapshots"),
        ("create-cluster", "bootstrap-cluster"),
        ("monitor", "enable-monitoring"),
        ("member add", "add-member"),
        ("member list", "status"),
        ("defrag", "maintain-cluster"),
        ("help", "--help"),
        ("xyzzy", None),
        ("--dry-run", "--plan"),
        ("bootstrap-cluster prod-a --dry-run", "--plan"),
        ("snapshots undelete prod-a -n", "--plan"),
        ("check-cluster prod-a --dry-run", None),
        ("disaster-restore prod-a --yes", "--confirm"),
        ("disaster-restore prod-a --snapshto latest", "--snapshot"),
        ("status -o json", "--json"),
    ],
)
def test_a_guessed_word_is_refused_with_a_suggestion(typed: str, first_suggestion: str | None) -> None:
    result = invoke(typed.split())
    assert result.exit_code == 2
    _unknown_word, *suggestions = re.findall(r"'(.+?)'", result.stderr.splitlines()[-1])
    assert next(iter(suggestions), None) == first_suggestion


def test_synonyms_are_those_of_existing_commands() -> None:
    for name in COMMAND_SYNONYMS:
        assert invoke([*name.split(), "--help"]).exit_code == 0, name


def test_a_command_that_cannot_be_imported_is_no_traceback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setitem(sys.modules, "deployments.cli.commands.locks", None)
    result = invoke(["locks", "prod-a", "--json"])
    assert result.exit_code == 1
    assert "ModuleNotFoundError" in json.loads(result.stdout)["errors"][0]["message"]


@pytest.mark.parametrize(
    ("environ", "coloured"),
    [({}, True), ({"NO_COLOR": ""}, True), ({"NO_COLOR": "1"}, False), ({"TERM": "dumb"}, False)],
)
def test_a_terminal_gets_colours_unless_the_environment_turns_them_off(environ: dict[str, str], coloured: bool) -> None:
    screen, terminal = pty.openpty()
    clean = {name: value for name, value in os.environ.items() if name != "NO_COLOR"}
    words = [*CLI, "check-cluster", "no-such-cluster"]
    env = {**clean, "PYTHONPATH": str(ROOT), "TERM": "xterm", **environ}
    subprocess.run(words, env=env, cwd=ROOT, stderr=terminal, stdout=subprocess.DEVNULL, timeout=60, check=False)
    os.close(terminal)
    stderr = os.read(screen, 4096).decode()
    os.close(screen)
    assert "failed" in stderr
    assert ("\x1b[" in stderr) is coloured


def test_validate_reports_every_problem_with_its_position(tmp_path: Path) -> None:
    file = tmp_path / "bad.yaml"
    file.write_text(
        VALID_CLUSTER_FILE.replace("192.0.2.12", "192.0.2.11").replace("name: prod-a", "name: prod-a\nhost: x")
    )
    result = run_cli("validate", str(file))
    assert result.returncode == 2
    assert f"{file}:2:1: error: host: " in result.stderr
    assert "did you mean" in result.stderr
    assert f"{file}:5:" in result.stderr
    assert "2 problems; nothing was touched" in result.stderr


def test_validate_reports_problems_as_json(tmp_path: Path) -> None:
    valid_file, invalid_file = tmp_path / "good.yaml", tmp_path / "bad.yaml"
    valid_file.write_text(VALID_CLUSTER_FILE)
    invalid_file.write_text("name: prod-a\n")
    assert json.loads(run_cli("validate", str(valid_file), "--json").stdout) == {"ok": True, "problems": []}
    answer = json.loads(run_cli("validate", str(invalid_file), "--json").stdout)
    assert answer["ok"] is False
    assert answer["problems"][0]["file"] == str(invalid_file)


def test_a_missing_file_is_bad_input(tmp_path: Path) -> None:
    result = run_cli("validate", "no-such-cluster", cwd=tmp_path)
    assert result.returncode == 2
    assert "no-such-cluster" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize("words", [("--diff", "5", "--json"), ("--diff", "5", "--show", "5"), ("--out", "value")])
def test_history_refuses_an_option_that_it_would_ignore(words: tuple[str, ...]) -> None:
    result = run_cli("history", "no-such-cluster", "/key", *words)
    assert result.returncode == 2
    assert "--show" in result.stdout + result.stderr


def test_a_flow_refuses_a_bad_file_before_it_starts_anything(tmp_path: Path) -> None:
    file = tmp_path / "bad.yaml"
    file.write_text("name: prod-a\nhosts: []\n")
    result = run_cli("bootstrap-cluster", str(file), "--json")
    assert result.returncode == 2
    answer = json.loads(result.stdout)
    assert answer["ok"] is False
    assert answer["error"] == "ClusterFileError"
    assert "Prefect" not in result.stderr


@pytest.mark.parametrize("words", [("validate", "CLUSTER", "--json"), ("schema",)])
def test_a_full_disk_behind_standard_output_is_no_traceback(words: tuple[str, ...], tmp_path: Path) -> None:
    file = tmp_path / "good.yaml"
    file.write_text(VALID_CLUSTER_FILE)
    argv = [*CLI, *(str(file) if word == "CLUSTER" else word for word in words)]
    env = {**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(tmp_path)}
    with Path("/dev/full").open("w") as full_disk:
        result = subprocess.run(
            argv, env=env, stdout=full_disk, stderr=subprocess.PIPE, text=True, timeout=60, check=False
        )
    assert result.returncode == 1
    assert "No space left on device" in result.stderr
    assert "Traceback" not in result.stderr
    (error_file,) = tmp_path.glob("etcd-flows-error-*.txt")
    assert str(error_file) in result.stderr
    assert "Traceback" in error_file.read_text()
    assert error_file.stat().st_mode & 0o777 == 0o600


def test_a_full_disk_behind_the_log_stops_no_run(monkeypatch: pytest.MonkeyPatch) -> None:
    with Path("/dev/full").open("w", buffering=1) as full_disk:
        with pytest.raises(OSError, match="No space left"):
            full_disk.write("a line\n")
        monkeypatch.setattr(sys, "stderr", full_disk)
        with show_progress():
            emit("warning", "a step was repeated")
        monkeypatch.undo()
        with contextlib.suppress(OSError):
            full_disk.close()


def test_a_name_too_long_for_a_file_is_bad_input() -> None:
    result = run_cli("validate", "a" * 5000)
    assert result.returncode == 2
    assert "no cluster file of that name" in result.stderr


def test_a_foreign_package_that_shadows_ours_is_refused(tmp_path: Path) -> None:
    (tmp_path / "tasks").mkdir()
    (tmp_path / "tasks" / "__init__.py").write_text("")
    env = {**os.environ, "PYTHONPATH": f"{tmp_path}:{ROOT}"}
    result = subprocess.run(
        [sys.executable, str(ROOT / "deployments" / "cli" / "main.py"), "version"],
        cwd=tmp_path,
        env=env,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 2
    assert str(tmp_path) in result.stderr
    assert "PYTHONPATH" in result.stderr


def test_the_schema_is_json() -> None:
    assert json.loads(run_cli("schema").stdout)["$schema"].startswith("https://json-schema.org/")


def test_losing_the_api_while_following_a_run_reports_that_it_may_still_be_running() -> None:
    """Otherwise a second restore would be started."""
    deployment = {"id": uuid4(), "name": "prod-a-disaster-restore", "parameter_openapi_schema": {}}
    run = {"id": uuid4(), "flow_id": uuid4(), "parameters": {"cluster": "prod-a"}}
    responses: dict[str, tuple[int, object]] = {
        "POST /flows/filter": (200, [{"id": uuid4(), "name": "disaster-restore"}]),
        "POST /deployments/filter": (200, [deployment]),
        f"POST /deployments/{deployment['id']}/": (201, run),
    }
    with scripted_api(responses):
        result = invoke(["trigger", "disaster-restore", "prod-a"])
    assert result.exit_code == 1
    assert "state: the run was started, and may still be running" in result.stderr
