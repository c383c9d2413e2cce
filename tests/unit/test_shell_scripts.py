"""Long shell scripts are ``.sh`` files, which shellcheck reads, and are loaded at import."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ("flows", "tasks", "deployments")
MAX_EMBEDDED_LINES = 10
#: An expansion of a shell variable or command, the end of a compound command, or a list of commands.
SHELL_SYNTAX = re.compile(r"""\$[({@]|"\$\w|(^|; )\s*(fi|done|esac)$| (&&|\|\|) """, re.MULTILINE)


def find_files(pattern: str) -> list[Path]:
    return sorted(path for package in PACKAGES for path in (ROOT / package).rglob(pattern))


def find_long_scripts(source: str) -> set[int]:
    """Return the line numbers of the strings that are shell scripts of more than ten lines."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    line_numbers = set()
    for node in nodes:
        if not isinstance(node, (ast.Constant, ast.JoinedStr)) or node in docstrings:
            continue
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        text = "".join(str(part.value) if isinstance(part, ast.Constant) else "VALUE" for part in parts)
        if len(text.strip().splitlines()) > MAX_EMBEDDED_LINES and SHELL_SYNTAX.search(text):
            line_numbers.add(node.lineno)
    return line_numbers


def test_no_python_string_is_a_shell_script_of_more_than_ten_lines() -> None:
    long_scripts = [f"{path}:{line}" for path in find_files("*.py") for line in find_long_scripts(path.read_text())]
    assert long_scripts == [], "move them to .sh files, and read those with tasks.machines.ssh.scripts.load_script"


@pytest.mark.parametrize("prefix", ["", "f"])
@pytest.mark.parametrize(
    ("line", "count", "is_reported"),
    [('rm -- "$old" {name}', 11, True), ('rm -- "$old" {name}', 10, False), ("Description={name}", 11, False)],
)
def test_only_long_shell_scripts_are_reported(prefix: str, line: str, count: int, is_reported: bool) -> None:
    text = f"{line}\n" * count
    assert bool(find_long_scripts(f"SCRIPT = {prefix}{text!r}")) == is_reported


def test_every_script_is_loaded_at_import_by_a_module_next_to_it() -> None:
    """A script that is read later may be that of another version of etcd-flows than the code that parses its output."""
    loaded_at_import = set[Path]()
    for path in find_files("*.py"):
        source = path.read_text()
        names = re.findall(r'^\w+ = load_script\(__file__, "(.+)"\)$', source, re.MULTILINE)
        assert len(names) == source.count("load_script(__file__"), f"{path} loads a script after it was imported"
        loaded_at_import.update(path.with_name(name) for name in names)
    assert loaded_at_import == set(find_files("*.sh"))
