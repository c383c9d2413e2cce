"""What people see is kept in ``tests/screens``, so that a change of wording shows in a diff."""

import os
from pathlib import Path

SCREENS = Path(__file__).parents[1] / "screens"


def assert_is_screen(text: str, file_name: str) -> None:
    """Compare a text with its file; with ``UPDATE_SCREENS=1``, write that first."""
    file = SCREENS / file_name
    if os.environ.get("UPDATE_SCREENS"):
        file.write_text(text, encoding="utf-8")
    assert text == file.read_text(encoding="utf-8")
