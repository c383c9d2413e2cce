"""What Git makes of a directory."""

import os
import subprocess
from pathlib import Path


def run_git(directory: Path, *words: str) -> str:
    """Run Git without this machine's settings, and return its stdout."""
    environ = {"PATH": os.environ["PATH"], "HOME": str(directory), "GIT_CONFIG_NOSYSTEM": "1"}
    return subprocess.run(
        ["git", *words], cwd=directory, env=environ, check=True, capture_output=True, text=True
    ).stdout


def list_files_that_git_adds(directory: Path) -> list[str]:
    """Make the directory a repository, unless it is one, and return the files that ``git add`` would take."""
    run_git(directory, "init")
    return run_git(directory, "ls-files", "-z", "--others", "--exclude-standard").split("\0")[:-1]
