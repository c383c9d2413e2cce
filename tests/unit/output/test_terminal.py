"""A real terminal gets colours, fitted text and progress bars; a pipe gets plain lines. Commands can be pasted."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from deployments.cli.main import main
from deployments.cli.output import print_blocks, show_progress
from tasks.base.output.blocks import Block, CommandLine, Headline, Table, Text, Verbatim
from tasks.base.output.progress import ProgressMeter, emit
from tests.support.cli.outputs import invoke
from tests.support.cli.terminal import open_pty, read_until_closed, run_on_terminal

RESTORE = [
    *("etcd-flows", "disaster-restore", "/srv/my clusters/it's; prod-a.yaml", "--snapshot", "at 2026-12-17 14:32:07"),
    *("--without", "etcd-01,etcd-02", "--reason", "$HOME (all of it) is gone, really.", "--confirm", "prod-a"),
]
SNAPSHOT_ID = "20261217T143207Z-4f2a9c1e"


def show(blocks: Iterable[Block], width: int = 80) -> str:
    return click.unstyle(run_on_terminal(lambda: print_blocks(blocks), width))


def split_into_rows(output: str, width: int) -> list[str]:
    """Return the rows that a terminal shows."""
    return [line[start : start + width] for line in output.splitlines() for start in range(0, len(line), width)]


@pytest.mark.parametrize("width", [40, 60, 80, 100])
@pytest.mark.parametrize(
    "block",
    [
        CommandLine(shlex.join(RESTORE), "to undo this"),
        Text(f"what to do: stop the cluster's clients, then run: {shlex.join(RESTORE)}", indent=2),
    ],
    ids=["command", "sentence"],
)
def test_a_shell_gets_the_same_words_from_a_printed_command(block: Block, width: int) -> None:
    (command,) = re.findall("etcd-flows .*", show([block], width))
    words = subprocess.run(["sh"], input=f"printf '%s\\n' {command}", capture_output=True, text=True, check=True)
    assert words.stdout.splitlines() == RESTORE


@given(st.lists(st.text("ab.:-([", min_size=1, max_size=30), min_size=1, max_size=30), st.integers(40, 120))
def test_a_sentence_is_one_line_that_the_terminal_wraps_between_words(words: list[str], width: int) -> None:
    output = show([Text(" ".join(words), "error", indent=2)], width)
    assert output.count("\n") == 1
    assert [word for row in split_into_rows(output, width) for word in row.split()] == words


def test_settings_and_addresses_are_unchanged() -> None:
    settings = f"  etcd3:\n    hosts: {', '.join(['[fd00::1]:2379'] * 7)}\n    cert: /{'a' * 90}"
    assert show([Verbatim(settings), Text("[fd00::1] [bold] :smile:")]) == f"{settings}\n[fd00::1] [bold] :smile:\n"


@pytest.mark.parametrize(
    ("width", "headings"),
    [
        (200, "snapshot size time result"),
        (90, "snapshot size time result"),
        (80, "snapshot size result"),
        (60, "snapshot result"),
        (40, f"snapshot {SNAPSHOT_ID}"),  # each row is a paragraph
    ],
)
def test_a_table_drops_optional_columns_from_the_right_and_wraps_no_value(width: int, headings: str) -> None:
    time, result = "2026-12-17 14:32:07 UTC", "its unit is masked: see `systemctl cat etcd` there"
    table = Table.of(
        ("snapshot", "size", "time", "result"),
        [(SNAPSHOT_ID, "20.0 KiB", time, result)],
        narrow_columns=("snapshot", "result"),
    )
    rows = split_into_rows(show([table], width), width)
    assert rows[0].split() == headings.split()
    assert sum("─" in row for row in rows) <= 1, "it is never split"
    for value in (SNAPSHOT_ID, "`systemctl cat etcd`", "there"):
        assert any(value in row for row in rows), rows
    assert all(time in row for row in rows if "14:32:07" in row)


@pytest.mark.parametrize(
    ("environ", "is_coloured"), [({}, True), ({"NO_COLOR": "1"}, False), ({"TERM": "dumb"}, False)]
)
def test_colours_can_be_turned_off(environ: dict[str, str], is_coloured: bool) -> None:
    blocks: list[Block] = [Headline("done", "ok"), Table.of("ab", [("1", "2")]), CommandLine("ls")]
    assert ("\x1b[" in run_on_terminal(lambda: print_blocks(blocks), 80, **environ)) is is_coloured


def test_a_pipe_gets_each_sentence_and_each_row_as_one_plain_line(capsys: pytest.CaptureFixture[str]) -> None:
    sentence = "word " * 60 + "end"
    print_blocks([Headline(sentence, "error"), Table.of(("id", "result"), [(7, sentence)]), CommandLine("ls", "next")])
    rule = f"--  {'-' * len(sentence)}"
    assert capsys.readouterr().out == f"{sentence}\n\nid  result\n{rule}\n7   {sentence}\n\nnext: ls\n"


@pytest.mark.parametrize("is_piped", [False, True])
def test_errors_fit_a_real_terminal_also_if_stdout_is_piped(is_piped: bool, tmp_path: Path) -> None:
    screen, program = open_pty(60)
    subprocess.run(
        [sys.executable, "-m", "deployments.cli.main", "check-cluster", "nowhere"],
        cwd=tmp_path,
        env={"PYTHONPATH": str(Path(__file__).parents[3]), "TERM": "xterm"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL if is_piped else program,
        stderr=program,
        timeout=60,
        check=False,
    )
    os.close(program)
    output = click.unstyle(read_until_closed(screen))
    rows = split_into_rows(output, 60)
    assert len(rows) > len(output.splitlines())
    assert [word for row in rows for word in row.split()] == output.split()


def test_help_fits_80_columns_except_for_commands() -> None:
    command_lines: list[list[str]] = [[]]
    for name, command in main.commands.items():
        command_lines += [[name], *([name, subcommand] for subcommand in getattr(command, "commands", ()))]
    for words in command_lines:
        lines = invoke([*words, "--help"]).output.splitlines()
        assert lines[0].startswith("Usage: etcd-flows")
        assert [line for line in lines if len(line) > 80 and "etcd-flows" not in line] == []


def copy_slowly(clock: list[float], seconds: int, hosts: Iterable[str]) -> None:
    """Copy 1 MiB per second to each host, and publish a message halfway."""
    with show_progress():
        meters = [ProgressMeter("copying snapshot", host=host) for host in hosts]
        for second in range(1, seconds + 1):
            clock[0] += 1
            for meter in meters:
                meter.update(second << 20, seconds << 20)
            if second == seconds // 2:
                emit("info", "halfway")
        for meter in meters:
            meter.close()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1000.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    return now


def test_a_terminal_gets_a_bar_per_host_that_disappears_at_the_end(clock: list[float]) -> None:
    output = run_on_terminal(lambda: copy_slowly(clock, 20, ["etcd-01", "etcd-02"]))
    for host in ("etcd-01", "etcd-02"):
        assert re.search(rf"{host}: copying snapshot +[━╸╺]+ +1.0 MiB of 20.0 MiB", click.unstyle(output))
    assert "halfway" in output
    assert "copying" not in output.rpartition("\x1b[2K")[2]
    assert output.rindex("\x1b[?25h") > output.rindex("\x1b[?25l"), "the cursor is visible again"


def test_a_pipe_gets_one_progress_line_in_five_seconds(clock: list[float], capsys: pytest.CaptureFixture[str]) -> None:
    copy_slowly(clock, 12, ["etcd-01", "etcd-02"])
    assert capsys.readouterr().err.splitlines() == [
        "    etcd-01: copying snapshot: 5.0 MiB of 12.0 MiB, 1.0 MiB/s, 7.0 s left",
        "    halfway",
        "    etcd-01: copying snapshot: 10.0 MiB of 12.0 MiB, 1.0 MiB/s, 2.0 s left",
    ]


def test_a_terminal_that_reports_no_width_still_shows_the_text() -> None:
    assert "all members are healthy" in "".join(show([Text("all members are healthy")], 0))
