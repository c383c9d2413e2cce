"""Helpers are in tests/support and tests/lab, so that changing or deleting a test file breaks no other."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
#: Matches text, not syntax: tests also keep programs in strings, which they run with ``python -c`` or ``python -m``.
TEST_IMPORT = re.compile(
    r"""(?:\bfrom |\bimport |["'])tests\.(?:unit|component|e2e|bench|conftest)\b|^\s*from \.+\w* import """,
    re.MULTILINE,
)


@pytest.mark.parametrize(
    "line",
    ["from {}.unit.test_a import b", "import {}.conftest", 'run("-m", "{}.e2e.test_a")', "from .test_a import b"],
)
def test_an_import_of_a_test_is_recognized(line: str) -> None:
    assert TEST_IMPORT.search(line.format("tests"))


def test_no_module_imports_a_test_or_a_conftest() -> None:
    paths = [*TESTS.rglob("*.py"), *(TESTS.parent / "tools").rglob("*.py")]
    assert [str(path) for path in paths if TEST_IMPORT.search(path.read_text())] == []
