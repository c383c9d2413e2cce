"""etcd-flows as it is installed: the wheel's files, the flows' entrypoints, and documented commands without hosts."""

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from flows.declarations import FLOWS_BY_NAME
from tests.support.ci.wheel import ROOT, build_wheel, copy_checkout, install_from_readme, list_project_files
from tests.support.cli.docs_runner import DocsRunner, link_installed_program, parse_blocks

pytestmark = [pytest.mark.component, pytest.mark.timeout(1200)]

PACKAGES = ("flows/", "tasks/", "deployments/")
PAGES_WITH_TESTED_BLOCKS = [
    name for name in list_project_files() if name.endswith(".md") and "\n<!-- tested -->" in (ROOT / name).read_text()
]

PRINT_FLOW_NAMES = """
import sys
from prefect.flows import load_flow_from_entrypoint
for entrypoint in sys.argv[1:]:
    flow = load_flow_from_entrypoint(entrypoint, use_placeholder_flow=False)
    assert flow.description, f"{entrypoint} has no description for the UI"
    print(flow.name)
"""

#: Runs a program as on another system. Arguments: the system's name, the modules that it lacks, and the command.
RUN_ON_OTHER_SYSTEM = """
import runpy, sys
import click, importlib.metadata  # they would load the other system's modules
_, sys.platform, missing_modules, *sys.argv = sys.argv
sys.modules.update(dict.fromkeys(missing_modules.split()))
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel of a checkout in which a user keeps a cluster file and a key."""
    checkout = copy_checkout(tmp_path_factory.mktemp("checkout"))
    for name in ("prod-a.yaml", "prod-a-age.key"):
        (checkout / "deployments/clusters" / name).write_text("private")
    return build_wheel(tmp_path_factory.mktemp("wheel"), checkout)


def test_the_wheel_has_exactly_the_tracked_files_of_the_three_packages(wheel: Path) -> None:
    packaged_files = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    assert packaged_files == {name for name in list_project_files() if name.startswith(PACKAGES)}


@pytest.mark.parametrize("form", ["module", "file"])
def test_prefect_loads_every_flow_from_the_entrypoints_in_its_docstring(form: str, tmp_path: Path) -> None:
    """A module's entrypoint works in any directory, and a file's in a checkout."""
    entrypoints = []
    for flow in FLOWS_BY_NAME.values():
        file = f"flows/{flow.module_name}.py"
        entrypoint = flow.entrypoint if form == "module" else f"{file}:{flow.module_name}"
        assert f"``{entrypoint}``" in (ROOT / file).read_text().split('"""')[1]
        entrypoints.append(entrypoint)
    argv = [str(install_from_readme() / "python"), "-c", PRINT_FLOW_NAMES, *entrypoints]
    result = subprocess.run(argv, cwd=tmp_path if form == "module" else ROOT, capture_output=True, text=True)
    assert result.stdout.split() == list(FLOWS_BY_NAME), result.stderr[-2000:]


@pytest.mark.parametrize(("platform", "missing_modules"), [("darwin", ""), ("win32", "fcntl grp pwd resource termios")])
def test_on_other_systems_the_first_command_names_the_container(
    platform: str, missing_modules: str, tmp_path: Path
) -> None:
    programs = install_from_readme()
    command = [str(programs / "etcd-flows"), "init", "prod-a", "ubuntu@192.0.2.11"]
    argv = [str(programs / "python"), "-c", RUN_ON_OTHER_SYSTEM, platform, missing_modules, *command]
    result = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 2, result.stderr
    assert f"runs only on Linux, and this system is {platform}" in result.stderr
    assert "docker build" in result.stderr


@pytest.mark.parametrize("page", PAGES_WITH_TESTED_BLOCKS)
def test_commands_marked_as_tested_print_what_is_shown(page: str, tmp_path: Path) -> None:
    path = f"{link_installed_program(tmp_path).parent}:{os.environ['PATH']}"
    runner = DocsRunner(page, "", tmp_path, {"HOME": str(tmp_path), "PATH": path, "LC_ALL": "C.UTF-8"})
    page_blocks = parse_blocks((ROOT / page).read_text())
    for block in page_blocks:
        if block.file:
            (tmp_path / block.file).write_text(block.text)
    transcript = "".join(block.text for block in page_blocks if block.mark == "tested")
    for command, documented_output in re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", transcript, re.MULTILINE):
        output_lines = runner.run_commands(command).splitlines()
        for line in documented_output.splitlines():
            assert line == "..." or line in output_lines, f"{page}: {command}: {line!r} is not in {output_lines}"


@pytest.mark.extended  # test_serve.py approves a restore with the packages of constraints.txt
@pytest.mark.timeout(1800)
def test_a_restore_is_approved_with_the_newest_packages(wheel: Path, tmp_path: Path) -> None:
    """Without constraints.txt, pip installs the newest versions that the requirements allow."""
    venv = tmp_path / "venv"
    subprocess.run([ROOT / ".ci/venv", venv], env={**os.environ, "PYTHON": sys.executable}, check=True, timeout=300)
    subprocess.run([venv / "bin/pip", "install", "-q", f"{wheel}[demo,dev]"], check=True, timeout=900)
    approval = "tests/component/test_serve.py::test_a_restore_is_approved_by_plain_http"
    words: list[str | Path] = [venv / "bin/python", "-m", "pytest", "-q", "-n0", "-p", "no:cacheprovider", approval]
    result = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert result.returncode == 0, result.stdout[-4000:]
