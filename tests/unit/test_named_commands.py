"""Every command that a message or a page names exists, and takes the options that are shown with it."""

import ast
import re
from collections.abc import Iterator
from contextvars import copy_context
from dataclasses import replace
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from deployments.cli.command_builder import CommandWithExamples
from deployments.cli.main import main
from tasks.base.config.current_cluster import use_cluster
from tasks.base.messages import Command
from tasks.data.snapshots.format.signing import verify_signed_object
from tasks.machines.parallel import ContextThreadPool
from tests.support.config import etcd_specs

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGES = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("deployments/*.md")]
SOURCES = [path for package in ("flows", "tasks", "deployments") for path in (ROOT / package).rglob("*.py")]

#: Stands for a value that is filled in when the message is made.
VALUE = "VALUE"
#: Options of other programs that messages and pages name.
OTHERS = """
--service-node-port-range --token --etcd-s
--from-file --check --client-crl-file --retry --strict --annotation --homepath --config --password-from-stdin --now
--tls-min-version --max-txn-ops --no-password --command-timeout --endpoints --rev --count-only --collector
--keys-only --type --etcd-prefix --fail-with-body --cluster --no-pager --mark-compacted --force-new-cluster --no-block
--physical --data-dir --encryption-provider-config --bump-revision --dry-run
--yes --download-only --no-release-info --fsys-tarfile --keep-directory-symlink --no-same-owner
--comment --etcd-servers --max-request-bytes --quota-backend-bytes --heartbeat-interval --election-timeout
--initial-cluster --initial-advertise-peer-urls --cluster-init --job-mode --reuid --regid --clear-groups
--no-new-privs --kubeconfig --request-timeout --ignore-preflight-errors --ignore-not-found --wait
--permanent --listen-client-urls --advertise-client-urls --print-join-command --certificate-key --upload-certs --force
--node-name --skip-hash-check
--skip-remove-member --follow-symlinks --keys
--auto-tls --config-file --discovery --enable-v --proxy --experimental --experimental- --feature-gates
"""
#: Words that are built like the name of a command, and are none.
NO_COMMANDS = {
    "force-new-cluster",
    "other-cluster",
    "empty-cluster",
    "initial-cluster",
    "every-cluster",
    "etcd-backup-restore",
    "three-member",
    "single-member",
    "prod-a-keys",
    "failed-drill",
}


def commands(group: click.Group, before: str = "") -> Iterator[tuple[str, click.Command]]:
    """Every command by the words that call it."""
    for name, command in group.commands.items():
        yield f"{before}{name}", command
        if isinstance(command, click.Group):
            yield from commands(command, f"{before}{name} ")


COMMANDS = dict(commands(main))
OPTIONS = {
    name: {option: parameter for parameter in command.params for option in (*parameter.opts, *parameter.secondary_opts)}
    for name, command in COMMANDS.items()
}
ALL_OPTIONS = {option for options in OPTIONS.values() for option in options} | {"--help", "--version"}
_NOUNS = "|".join({name.rpartition("-")[2] for name in COMMANDS if "-" in name and " " not in name})
_NAMED = re.compile(rf"(?<![\w./:=#_-])((?:[a-z]+-)+(?:{_NOUNS}))(?![\w/=-]|\.\w)")
_TYPED = re.compile(r"(`|^\$ |)(?<![\w./-])etcd-flows ([a-z][a-z-]*)([^`\n;|&#()]*)", re.MULTILINE)
_OPTION = re.compile(r"(?<![\w-])--?[a-z][a-z-]*")


def collect_strings(source: str) -> Iterator[str]:
    """All strings of a module but its docstrings, those with values in them as a whole."""
    parts: set[int] = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr):
            parts.add(id(node.value))
        elif isinstance(node, ast.JoinedStr):
            parts |= {id(part) for part in node.values}
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else VALUE for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in parts:
            yield node.value


def find_unknown_names(text: str) -> Iterator[str]:
    """Return the commands and options in a text that do not exist."""
    text = text.replace("\\\n", " ")
    yield from (name for name in _NAMED.findall(text) if name not in COMMANDS and name not in NO_COMMANDS)
    for quoted, name, rest in _TYPED.findall(text):
        if name not in COMMANDS:
            if (quoted or "-" in name) and name != "manifest":  # the words that are signed with one
                yield f"etcd-flows {name}"
            continue
        first = rest.split()[0] if rest.split() else ""
        if isinstance(COMMANDS[name], click.Group) and f"{name} {first}" in COMMANDS:
            name = f"{name} {first}"
        elif isinstance(COMMANDS[name], click.Group):
            if quoted and re.fullmatch(r"[a-z]+", first):
                yield f"etcd-flows {name} {first}"
            continue
        known_options, own_arguments = {*OPTIONS[name], "--help"}, rest.partition(" -- ")[0]
        yield from (
            f"etcd-flows {name} {option}" for option in _OPTION.findall(own_arguments) if option not in known_options
        )


def unknown_options(text: str) -> set[str]:
    """Options in a sentence that neither we nor a program that we name have."""
    return set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", text)) - ALL_OPTIONS - set(OTHERS.split())


@pytest.mark.parametrize("page", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_pages_name_only_commands_and_options_that_exist(page: Path) -> None:
    text = page.read_text()
    if page.name == "CHANGELOG.md":  # it says what to write instead
        text = text.replace("`--waive`", "").replace("`restore-keys --snapshot`", "")
    assert list(find_unknown_names(text)) == []
    assert unknown_options(" ".join(re.findall(r"`(--[a-z-]+)", text))) == set()


def test_messages_name_only_commands_and_options_that_exist() -> None:
    problems = [
        f"{path.relative_to(ROOT)}: {problem}"
        for path in SOURCES
        for text in collect_strings(path.read_text())
        if " " in text
        for problem in (*find_unknown_names(text), *(unknown_options(text) if "\n" not in text else ()))
    ]
    assert problems == []


def list_unconditional_options(node: ast.AST) -> Iterator[str]:
    """The options that code names outside of :func:`tasks.base.messages.offer`."""
    match node:
        case ast.Call(func=ast.Name(id="offer")):
            return
        case ast.Call(func=ast.Name(id="Options" | "list_options"), args=[ast.Constant(value=str(flag)), *_]):
            yield flag
    for child in ast.iter_child_nodes(node):
        yield from list_unconditional_options(child)


def test_code_that_any_command_may_run_advises_an_option_only_if_the_command_has_it() -> None:
    paths = [path for package in ("base", "data/snapshots") for path in (ROOT / "tasks" / package).rglob("*.py")]
    options = {option for path in paths for option in list_unconditional_options(ast.parse(path.read_text()))}
    # These only complain about a value that was given.
    assert options == {"--scratch", "--trust-signer"}


@pytest.mark.parametrize(("flags", "is_offered"), [(["--store"], True), (["--from"], False)])
def test_an_error_of_a_store_advises_only_the_options_of_the_running_command(
    flags: list[str], is_offered: bool
) -> None:
    def read(**_: object) -> None:
        verify_signed_object("manifest", b"damaged", None)

    result = CliRunner().invoke(CommandWithExamples("read", callback=read, params=[click.Option(flags)]))
    assert "another snapshot" in result.stderr
    assert ("--store" in result.stderr) == is_offered


def test_messages_refer_to_no_page_of_the_repository() -> None:
    """An installed program has none of them."""
    page = re.compile(r"(?<![\w/])docs/|\w\.md\b")
    shipped_files = [
        *ROOT.glob("tasks/operations/monitoring/*.html"),
        *ROOT.glob("tasks/operations/monitoring/dashboards/*.json"),
    ]
    messages = [text for path in SOURCES for text in collect_strings(path.read_text())]
    messages += [line for path in shipped_files for line in path.read_text().splitlines()]
    assert [message for message in messages if page.search(message)] == []


def test_messages_contain_no_handwritten_commands() -> None:
    """A command in a text is neither quoted nor complete: :mod:`tasks.base.messages` builds them."""
    names = "|".join(main.commands)
    command = re.compile(rf"etcd-flows (?:{names})\b|\b[Rr]un:? (?=[a-z]+-)(?:{names})\b")
    handwritten_commands = {
        f"{path.relative_to(ROOT)}: {text}"
        for path in SOURCES
        for text in collect_strings(path.read_text())
        if command.search(text)
    }
    assert handwritten_commands == set()


@pytest.mark.parametrize(
    "text",
    [
        "run repair-cluster",
        "`etcd-flows fix prod-a` does it",
        "etcd-flows shrink-cluster prod-a",
        "etcd-flows check-cluster prod-a --plan",
        "$ etcd-flows snapshots lost prod-a",
        "etcd-flows snapshots list prod-a --newest",
    ],
)
def test_unknown_commands_and_options_are_detected(text: str) -> None:
    assert list(find_unknown_names(text))


def test_commands_built_in_threads_name_the_cluster_of_the_caller() -> None:
    """`doctor` checks several clusters in parallel; a command for another one could do harm."""
    first, other = (replace(etcd_specs.make_cluster(), source=Path(name)) for name in ("one.yaml", "other.yaml"))
    with use_cluster(first):
        caller = copy_context()
    with use_cluster(other), ContextThreadPool(1) as pool:
        assert caller.run(pool.submit, Command, "prune-snapshots").result().cluster == "one.yaml"
