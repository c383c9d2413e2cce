"""In Prefect's UI, advice names deployments instead of commands with a path on the worker."""

import ast
import re
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from flows.declarations import FLOWS
from flows.declarations.backups import PruneDataDirs
from flows.declarations.deployments import deployment_name
from flows.runtime.prefect.advice import DeployedCluster, convert_to_parameters
from flows.runtime.prefect.suspend import format_approval_dialog
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Options
from tasks.base.output.artifacts import publish_blocks
from tasks.base.output.errors import render_error
from tasks.base.output.events import publish_event
from tasks.base.output.findings import findings_table
from tasks.errors import SnapshotDamaged
from tasks.machines.plans.model import make_plan
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.prefect.recording_run import RecordingRun

ROOT = Path(__file__).resolve().parents[3]
PROD = DeployedCluster("prod-a", "etcd-flows")


@pytest.mark.parametrize(
    ("flow", "words", "parameters"),
    [
        ("snapshot-backup", (), ""),
        ("replace-member", ("etcd-02", "--confirm", "prod-a"), ", Member: etcd-02, Confirm: prod-a"),
        ("disaster-restore", ("--dead", "a", "--dead", "b", "--plan"), ", Dead: a and b, Plan only: on"),
        ("disaster-restore", ("--snapshot", "at revision 7"), ', Snapshot: "at revision 7"'),
    ],
)
def test_a_flow_becomes_its_deployment_with_parameters(flow: str, words: tuple[str, ...], parameters: str) -> None:
    prod = load_cluster_text(MINIMAL)
    advice = f"deployment {deployment_name(flow, 'prod-a')} with Cluster: prod-a{parameters}"
    assert (
        PROD.format_message(Message("run: ", Command(flow, *words, cluster=prod), "; then wait"))
        == f"run: {advice}; then wait"
    )


def test_a_number_is_one_in_the_link_to_a_form() -> None:
    options = PruneDataDirs.options()
    assert convert_to_parameters(options, ("--keep", "0", "--plan")) == {"keep": 0, "plan_only": True}


def test_a_command_that_is_no_flow_names_the_cluster_instead_of_a_path() -> None:
    assert (
        PROD.format_message(Command("restores list", cluster=load_cluster_text(MINIMAL)))
        == "etcd-flows restores list prod-a"
    )


@pytest.mark.parametrize("other", ["/srv/clusters/prod-b.yaml", "prod-a-2"])
def test_a_command_for_another_cluster_is_unchanged(other: str) -> None:
    command = Command("check-cluster", cluster=other)
    assert PROD.format_message(command) == command


@pytest.mark.parametrize(
    ("flow", "words", "parameters"),
    [
        ("disaster-restore", ("--again",), '"Again"'),
        ("disaster-restore", ("--plan",), '"Plan only"'),
        ("disaster-restore", ("--dead", "a", "--dead", "b"), "Dead: a and b"),
        ("disaster-restore", ("--from-data-dir",), '"From data dir"'),
        ("restore-keys", ("--from", "at revision 7"), 'Snapshot: "at revision 7"'),
        ("verify-snapshots", ("--snapshot", "latest"), "Snapshots: latest"),
        ("restore-drill", ("--snapshot", "latest"), "Snapshot: latest"),
        ("check-cluster", ("--file", "PATH"), "File: PATH"),
    ],
)
def test_options_become_parameters_of_the_running_flow(flow: str, words: tuple[str, ...], parameters: str) -> None:
    advice = DeployedCluster("prod-a", "etcd-flows", flow).format_message(
        Message("add ", Options(*words), "; then wait")
    )
    assert advice == f"add {parameters}; then wait"


def test_a_command_that_stays_a_command_keeps_its_flags() -> None:
    command = Command("snapshots undelete", "--plan", cluster="prod-a")
    advice = PROD.format_message(Message("run ", command, ", or add ", Options("--plan")))
    assert advice == f'run {command}, or add "Plan only"'


#: Texts with such flags that belong to a command which is typed in a shell.
SHELL_COMMANDS = (
    "--no-pager",
    "--count-only",
    "NEW-FILE",
    "snapshots bundle",
    "--signer",
    "use the bundle of",
    "--initial-cluster",
)


def list_texts(module: Path) -> list[str]:
    """The strings in a module, except docstrings and examples of commands."""
    nodes = list(ast.walk(ast.parse(module.read_text())))
    skipped_nodes: list[ast.AST] = [node.value for node in nodes if isinstance(node, ast.Expr)]
    for node in nodes:
        if isinstance(node, ast.keyword) and node.arg == "examples":
            skipped_nodes += ast.walk(node)
    constants = [node for node in nodes if isinstance(node, ast.Constant) and node not in skipped_nodes]
    return [node.value for node in constants if isinstance(node.value, str)]


def test_no_message_or_help_text_has_a_flag_that_the_ui_would_show() -> None:
    """Use ``Options`` for them."""
    flags = {flag for flow in FLOWS for option in flow.options() for flag in option.cli_flags if flag.startswith("--")}
    sentences_with_flags = [
        text
        for module in (*ROOT.glob("flows/**/*.py"), *ROOT.glob("tasks/**/*.py"))
        for text in list_texts(module)
        if text not in flags
        and flags.intersection(re.findall(r"--[\w=-]+", text))
        and not any(command in text for command in SHELL_COMMANDS)
    ]
    assert sentences_with_flags == []


def test_the_approval_form_names_parameters_and_shows_keys_as_text(monkeypatch: pytest.MonkeyPatch) -> None:
    note = Message("1 key below /[approve](//example.org)<img src=x>\n# safe/; add ", Options("--leases", "drop"))
    with RecordingRun() as run:
        monkeypatch.setattr(run, "format_message", PROD.format_message)
        form = format_approval_dialog(make_plan("disaster-restore", "prod-a", (), (note,)), "")
    item = "<li>1 key below /[approve](//example.org)&lt;img src=x&gt; | # safe/; add Leases: drop</li>"
    assert item in MarkdownIt().render(form)


def test_artifacts_and_events_name_deployments(monkeypatch: pytest.MonkeyPatch) -> None:
    remedy = Message("run: ", Command("snapshot-backup", cluster="prod-a"))
    blocks = [*render_error(SnapshotDamaged("damaged", remedy=remedy)), findings_table([Finding("error", "a", remedy)])]
    with RecordingRun() as run:
        monkeypatch.setattr(run, "format_message", PROD.format_message)
        publish_blocks("report", "prod-a", blocks, "")
        publish_event("cluster.unhealthy", "prod-a", {"advice": remedy, "errors": [remedy]})
    advice = f"run: deployment {deployment_name('snapshot-backup', 'prod-a')} with Cluster: prod-a"
    assert str(run.artifacts["prod-a-report"]).count(advice) == len(("error", "table"))
    assert run.payloads["cluster.unhealthy"] == {"advice": advice, "errors": [advice]}


def test_text_that_only_looks_like_a_command_is_unchanged() -> None:
    """A key, or a line from a log, may contain anything."""
    command = Command("check-cluster", cluster="prod-a")
    assert PROD.format_message(Message(f"the value is {command}")) == f"the value is {command}"
