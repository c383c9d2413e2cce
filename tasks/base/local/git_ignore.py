"""Keep files with secrets from ``git add``: cluster files belong in Git, and commands write next to them."""

import os
import re
from pathlib import Path

from tasks.base.local.invoking_user import as_invoking_user
from tasks.base.local.no_links import open_regular_file
from tasks.errors import InputError


def is_in_git(path: Path) -> bool:
    """Whether a directory above the path is a work tree of Git."""
    return any(os.path.lexists(directory / ".git") for directory in (path.parent.resolve() / path.name).parents)


@as_invoking_user()
def ignore_if_in_git(path: Path) -> None:
    """Call :func:`add_to_gitignore` if the path is in a work tree of Git."""
    if is_in_git(path):
        add_to_gitignore(path)


@as_invoking_user()
def add_to_gitignore(path: Path) -> None:
    """Append a name to the ``.gitignore`` next to it, unless it is there. Call this before the file is written.

    Raises:
        InputError: That is not possible.
    """
    rule = b"/" + re.sub(rb"[\\*?\[ ]", rb"\\\g<0>", os.fsencode(path.name)).replace(b"\n", b"?")
    gitignore = path.with_name(".gitignore")
    try:
        with open_regular_file(gitignore, create_mode=0o644) as file:
            content = file.read()
            last_rule = next((line for line in reversed(content.splitlines()) if line == rule or line[:1] == b"!"), b"")
            if last_rule != rule:  # an exception after it might match, too
                separator = b"\n" if content and not content.endswith(b"\n") else b""
                os.pwrite(file.fileno(), separator + rule + b"\n", len(content))
                os.fsync(file.fileno())
    except OSError as error:
        raise InputError(
            f"could not add {path.name}, which is secret, to {gitignore}: {error.strerror}",
            remedy="make that a regular file that you may write, or use another directory",
        ) from error
