"""Text fits the terminal, and its commands can be pasted into a shell."""

from __future__ import annotations

import fcntl
import os
import pty
import re
import shlex
import shutil
import struct
import subprocess
import sys
import termios
from contextlib import suppress
from pathlib import Path

import click
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from deployments.cli.main import main
from deployments.cli.wrapping import Wrapper
from tasks.output.tables import format_text_table, make_table
from tests.support.cli.outputs import as_written, invoke
from tests.support.skips import not_run

WRAPPER = Wrapper(main.commands)
RESTORE = [
    *("disaster-restore", "/srv/my clusters/it's; prod-a.yaml", "--snapshot", "at 2026-12-17 14:32:07"),
    *("--without", "etcd-01,etcd-02", "--reason", "$HOME (all of it) is `gone`, really.", "--confirm", "prod-a"),
]


@pytest.mark.parametrize(
    ("line", "commands"),
    [
        ("etcd-flows did not create it", []),
        ("run: etcd-flows check-cluster a.yaml", ["etcd-flows check-cluster a.yaml"]),
        ("run etcd-flows status a.yaml. Then wait", ["etcd-flows status a.yaml"]),
        ("etcd-flows status a; or (etcd-flows locks b), if", ["etcd-flows status a", "etcd-flows locks b"]),
        ("etcd-flows history a 'b; c.' --out ., then", ["etcd-flows history a 'b; c.' --out ."]),
        ("see (`journalctl -u etcd`) there", ["journalctl -u etcd"]),
        ("check it, then: chmod 600 /a/b.key, unless", ["chmod 600 /a/b.key"]),
        ("change the owner with chown or mkdir it", []),
        ("  kubectl apply -f .", ["kubectl apply -f ."]),
        ("for others: export A=b C=$(cat d)", ["export A=b C=$(cat d)"]),
        (click.style("$ etcd-flows status a", fg="cyan"), ["etcd-flows status a"]),
    ],
)
def test_where_a_command_starts_and_ends(line: str, commands: list[str]) -> None:
    assert WRAPPER.commands(line) == commands


@pytest.mark.parametrize(
    "shell", [pytest.param(one, marks=[] if shutil.which(one) else not_run(f"no {one}")) for one in ("sh", "zsh")]
)
@pytest.mark.parametrize("width", [40, 60, 80, 100])
@pytest.mark.parametrize("sentence", ["  what to do: stop it, then run: {}", "Run `{}`. Then wait.", "{}; or not"])
def test_a_shell_gets_the_same_words_from_the_lines_of_a_command(
    shell: str, width: int, sentence: str, tmp_path: Path
) -> None:
    words = [word.replace("`", "") for word in RESTORE] if "`" in sentence else RESTORE
    printed = WRAPPER.wrap(sentence.format(shlex.join(["etcd-flows", *words])), width)
    as_written(printed, width)
    (lines,) = re.findall(r"^ *etcd-flows (?:.*\\\n)+.*", printed, re.MULTILINE)
    (tmp_path / "etcd-flows").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    (tmp_path / "etcd-flows").chmod(0o755)
    environ = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run([shell], input=lines, env=environ, capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.splitlines() == words


@given(st.lists(st.text("ab.:-(", min_size=1, max_size=30), max_size=30), st.integers(60, 120), st.booleans())
def test_nothing_is_lost_and_a_command_that_fits_stays_on_one_line(words: list[str], width: int, red: bool) -> None:
    command = "`etcd-flows check-cluster 'prod a.yaml'`,"
    text = " ".join(["  state:", *words, command, *words])
    text = click.style(text, fg="red") if red else text
    printed = WRAPPER.wrap(text, width)
    assert command in printed
    assert as_written(printed, width) == text


def test_settings_stay_valid() -> None:
    text = f"  etcd3:\n    hosts: {','.join(['10.0.0.11:2379'] * 7)}\n    cert: /{'a' * 90}\n    protocol: https"
    assert yaml.safe_load(WRAPPER.wrap(text, 80)) == yaml.safe_load(text)


@pytest.mark.parametrize(
    ("width", "lines"),
    [
        (50, ["revision  what     key", "--------  -------  " + "-" * 31, "7         deleted", f"    /{'k' * 39}"]),
        (30, ["revision  7", "what      deleted", f"key       /{'k' * 39}"]),
    ],
)
def test_a_table_whose_words_do_not_fit(width: int, lines: list[str]) -> None:
    keys = make_table(("revision", "what", "key"), [(7, "deleted", f"/{'k' * 39}")])
    assert format_text_table(keys, width=width).splitlines() == lines


def test_a_command_in_a_cell_stays_on_one_line() -> None:
    found = make_table(("host", "result"), [("etcd-01", "its unit is masked: see `systemctl status etcd` there")])
    assert "`systemctl status etcd`" in format_text_table(found, width=45)


def _all_commands(group: click.Group) -> list[list[str]]:
    groups = {name: one.commands for name, one in group.commands.items() if isinstance(one, click.Group)}
    return [[], *([name] for name in group.commands), *([name, one] for name in groups for one in groups[name])]


@pytest.mark.parametrize("columns", [60, 80, 100])
def test_help_and_usage_errors_fit(columns: int) -> None:
    for words in [*([*words, "--help"] for words in _all_commands(main)), ["schema", "what"], ["status", "--wach"]]:
        assert "Usage: etcd-flows" in invoke(words, columns=columns).output  # which checks the width


@pytest.mark.parametrize("piped", [False, True])
def test_errors_fit_a_real_terminal_also_if_stdout_is_piped(piped: bool, tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 24, 50, 0, 0))
    subprocess.run(
        [sys.executable, "-m", "deployments.cli.main", "check-cluster", "nowhere"],
        cwd=tmp_path,
        env={"PYTHONPATH": str(Path(__file__).parents[2])},
        stdout=subprocess.DEVNULL if piped else theirs,
        stderr=theirs,
        timeout=60,
        check=False,
    )
    os.close(theirs)
    printed = b""
    with suppress(OSError), os.fdopen(ours, "rb", buffering=0) as terminal:
        while more := terminal.read(4096):
            printed += more
    assert max(map(len, as_written(printed.decode().replace("\r", ""), 50).splitlines())) > 60
