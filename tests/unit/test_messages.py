"""Commands and options stay data until they are shown, and belong to the cluster that was worked on."""

import re
from contextlib import suppress
from pathlib import Path

import pytest
from mypy import api as mypy_api

from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.load import load_cluster
from tasks.base.messages import NO_CLUSTER, NO_COMMAND, Command, Message, Options, join_messages
from tasks.base.output.errors import ErrorReport
from tasks.errors import Refused
from tests.support.config.cluster_files import FILE, MINIMAL, load_cluster_text

ROOT = Path(__file__).parents[2]
RESTORE = Command("disaster-restore", "--snapshot", "at revision 7", cluster="prod-a")
RESTORE_LINE = "etcd-flows disaster-restore prod-a --snapshot 'at revision 7'"
PLAN = Options("--plan")


@pytest.mark.parametrize(
    ("message", "parts", "text"),
    [
        (RESTORE, (RESTORE,), RESTORE_LINE),
        (Message("run ", RESTORE.in_backticks, " now"), ("run `", RESTORE, "` now"), f"run `{RESTORE_LINE}` now"),
        ("add " + PLAN + ".", ("add ", PLAN, "."), "add --plan."),
        (join_messages("; ", ["wait", PLAN]), ("wait; ", PLAN), "wait; --plan"),
        (Message("add ", PLAN, "..").rstrip("."), ("add ", PLAN), "add --plan"),
        (Message("", NO_COMMAND), (), ""),
    ],
    ids=["command", "nested", "added", "joined", "stripped", "empty"],
)
def test_a_message_keeps_its_commands(message: Message, parts: tuple[object, ...], text: str) -> None:
    for copy in (message, Message.from_data(message.to_data())):
        assert [(type(part), part) for part in copy.parts] == [(type(part), part) for part in parts]
        assert (str(copy), bool(copy)) == (text, bool(text))


def test_json_has_command_lines() -> None:
    (details,) = ErrorReport.from_error(Refused("no quorum", remedy=Message("run: ", RESTORE))).to_json()["errors"]
    assert (details["remedy"], details["command"]) == (f"run: {RESTORE_LINE}", "")


def test_a_key_in_a_command_can_not_add_a_line_to_an_error() -> None:
    error = Refused("no such key", remedy=Message("run: ", Command("history", "a\nb\x1b", cluster="prod-a"), "\n"))
    assert error.remedy == Message("run: ", Command("history", "a | b\ufffd", cluster="prod-a"))


def test_a_command_names_the_cluster_of_its_block_whatever_file_is_read(tmp_path: Path) -> None:
    other_file = tmp_path / "other.yaml"
    other_file.write_text(MINIMAL)
    with use_cluster(load_cluster_text(MINIMAL)):
        other_cluster = load_cluster(other_file).cluster
        commands = [Command("locks"), Command("serve", cluster=NO_CLUSTER)]
        with suppress(Refused), use_cluster(other_cluster):
            commands.append(Command("locks"))
            raise Refused("its store is missing")
        commands.append(Command("locks"))
    assert [command.cluster for command in commands] == [str(FILE), NO_CLUSTER, str(other_file), str(FILE)]


#: Whether mypy reports each expression.
IS_REPORTED = {
    'f"run: {command}"': True,
    'f"{text_or_message}; then wait"': True,
    '"run: {}".format(command)': True,
    'f"it failed: {error}"': True,
    'f"it failed: {error.message}"': True,
    '"; ".join(["wait", command])': True,
    'f"run: {command!s}"': False,
    'f"{command.name} on {error.host}"': False,
    'Message("run: ", command)': False,
}


def test_mypy_reports_a_message_that_becomes_text_by_accident(tmp_path: Path) -> None:
    header = [
        "from tasks.errors import Refused",
        "from tasks.base.messages import Command, Message, Wording",
        "def report(command: Command, text_or_message: Wording, error: Refused) -> None:",
    ]
    lines = [*header, *(f"    print({expression})" for expression in IS_REPORTED)]
    module = tmp_path / "example.py"
    module.write_text("\n".join(lines))
    options = [f"--config-file={ROOT / 'pyproject.toml'}", f"--cache-dir={tmp_path}", "--follow-imports=skip"]
    output, _, _ = mypy_api.run(
        [*options, str(module), str(ROOT / "tasks/base/messages.py"), str(ROOT / "tasks/errors.py")]
    )
    reported_lines = {lines[int(number) - 1] for number in re.findall(r"example\.py:(\d+): error", output)}
    assert {expression: f"    print({expression})" in reported_lines for expression in IS_REPORTED} == IS_REPORTED
