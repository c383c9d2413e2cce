"""The wheel as it is installed: every flow loads from it in an empty directory, and is the object that is imported."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from flows import declarations
from tests.support.ci.wheel import build_wheel

ROOT = Path(__file__).parents[2]

FLOWS = sorted(declaration.flow.module_name for declaration in declarations.FLOWS)

LOAD = """
import importlib, sys
from pathlib import Path
from prefect.flows import load_flow_from_entrypoint
import flows, tasks, deployments
home = Path(sys.argv[1])
for package in (flows, tasks, deployments):
    assert Path(package.__file__).parent.parent == home, package.__file__
for name in sys.argv[2:]:
    entry = f"flows.for_prefect.{name}"
    loaded = load_flow_from_entrypoint(entry)
    assert loaded is getattr(importlib.import_module(f"flows.{name}"), name).prefect, entry
    assert loaded.name == name.replace("_", "-"), loaded.name
    assert loaded.description, f"{name} has no description for the UI"
    print("loaded", entry)
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("wheel"))


def test_the_wheel_contains_the_packages_and_their_data_and_no_tests(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    tops = {name.split("/")[0] for name in names if ".dist-info" not in name}
    assert tops == {"flows", "tasks", "deployments"}
    for data in (
        "tasks/hosts/observe.sh",
        "tasks/keys/kubernetes_fields.json",
        "tasks/py.typed",
        "flows/py.typed",
        "deployments/py.typed",
    ):
        assert data in names
    sources = {str(path.relative_to(ROOT)) for top in tops for path in (ROOT / top).rglob("*.py")}
    assert sources <= set(names), sorted(sources - set(names))


def test_every_flow_loads_from_an_empty_directory(wheel: Path, tmp_path: Path) -> None:
    home, empty = tmp_path / "installed", tmp_path / "empty"
    empty.mkdir()
    zipfile.ZipFile(wheel).extractall(home)
    result = subprocess.run(
        [sys.executable, "-c", LOAD, str(home), *FLOWS],
        cwd=empty,
        env={**os.environ, "PYTHONPATH": str(home)},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert result.returncode == 0, result.stderr[-2000:]
    assert result.stdout.count("loaded ") == len(FLOWS)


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
