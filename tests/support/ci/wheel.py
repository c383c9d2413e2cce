"""etcd-flows as users have it: built from a copy of this checkout, and installed as the README says."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.lab.system import hold_file_lock, run_outside_lab
from tests.support.cli.fork_server import FIRST_RUNS

ROOT = Path(__file__).parents[3]


def list_project_files() -> list[str]:
    """Return the relative paths of all files that Git tracks, and of new ones except your own cluster files."""
    new_files = ["--others", "--exclude-standard", "--exclude=deployments/clusters/*"]
    argv = ["git", "-c", f"safe.directory={ROOT}", "ls-files", "-z", "--cached", *new_files]
    names = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split("\0")
    return [name for name in names if (ROOT / name).is_file()]


def copy_checkout(target: Path) -> Path:
    """Copy the project's files to a new directory, and return it. Like a source archive, it is no Git repository."""
    for name in list_project_files():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, target / name)
    return target


def build_wheel(directory: Path, checkout: Path = ROOT) -> Path:
    """Build the wheel of a checkout into a directory, and return its path."""
    _run_with_package_index([sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", str(directory), "."], checkout)
    return next(directory.glob("*.whl"))


def install_from_readme() -> Path:
    """Install etcd-flows with the README's commands, once for all processes of a test run.

    The environment has only the declared dependencies and those of the demo. The sources are deleted afterwards, so
    whatever the wheel lacks is missing.

    Returns:
        The directory with the environment's programs.
    """
    directory = Path(os.environ[FIRST_RUNS], "installation")
    checkout, finished = directory / "checkout", directory / "finished"
    with hold_file_lock(directory / "lock"):
        if not finished.exists():
            copy_checkout(checkout)
            commands = [*_read_install_commands(), "pip install -c constraints.txt '.[demo]'"]
            _run_with_package_index(["bash", "-e", "-c", "\n".join(commands)], checkout)
            for package in ("flows", "tasks", "deployments"):
                shutil.rmtree(checkout / package)
            finished.touch()
    return checkout / ".venv/bin"


def _read_install_commands() -> list[str]:
    block = re.search(r"^## Install$.*?^```console\n(.*?)^```", (ROOT / "README.md").read_text(), re.M | re.S)
    assert block, "the README has no commands under the heading Install"
    return [line.removeprefix("$ ") for line in block[1].splitlines()]


def _run_with_package_index(argv: list[str], directory: Path) -> None:
    # ``python3`` is the tests' own. Modules are compiled when they are imported, since most of them never are.
    environ = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PIP_COMPILE": "0"}
    environ.pop("PYTHONPATH", None)
    result = run_outside_lab(
        lambda: subprocess.run(argv, cwd=directory, env=environ, capture_output=True, text=True, timeout=900)
    )
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr[-2000:]
