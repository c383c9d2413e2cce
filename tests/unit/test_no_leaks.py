"""By default, no secret reaches Git, and no analytics reach Prefect's makers."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from deployments.cli.init_encryption import EncryptionOptions, set_up_age_key
from tasks.base.local.output_files import OutputFile, write_output_files
from tasks.base.local.state_dir import ensure_state_dir
from tasks.errors import InputError
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.git import list_files_that_git_adds, run_git

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("name", ["app.key", "[a]*\\ b ", "#!a\nb"])
@pytest.mark.parametrize("rules", [b"", b"old.log", b"\xef\xbb\xbfold.log\r\n", b"/app.key\n!*.key\n"])
def test_git_does_not_add_a_private_file(tmp_path: Path, name: str, rules: bytes) -> None:
    run_git(tmp_path, "init")
    directory = tmp_path / "clusters"
    directory.mkdir()
    (directory / ".gitignore").write_bytes(rules)
    files = [OutputFile(directory / name, b"secret"), OutputFile(directory / "app.crt", b"public", 0o644)]
    write_output_files(files, "")
    assert list_files_that_git_adds(tmp_path) == ["clusters/.gitignore", "clusters/app.crt"]
    first_rules = (directory / ".gitignore").read_bytes()
    assert first_rules.splitlines()[:-1] == rules.splitlines()
    write_output_files(files, "")
    assert (directory / ".gitignore").read_bytes() == first_rules


def test_no_secret_is_written_if_git_cannot_be_made_to_ignore_it(tmp_path: Path) -> None:
    """Git does not follow a link with that name."""
    run_git(tmp_path, "init")
    (tmp_path / "rules").touch()
    (tmp_path / ".gitignore").symlink_to("rules")
    with pytest.raises(InputError, match=r"could not add app\.key"):
        write_output_files([OutputFile(tmp_path / "app.key", b"secret")], "")
    assert not (tmp_path / "app.key").exists()


@pytest.mark.parametrize("is_repository", [True, False], ids=["in a repository", "before git init"])
def test_git_does_not_add_the_age_key_of_init(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_repository: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    if is_repository:
        run_git(tmp_path, "init")
    key = set_up_age_key(load_cluster_text(MINIMAL), EncryptionOptions())
    assert key is not None
    assert key.file.read_text().startswith("AGE-SECRET-KEY")
    assert list_files_that_git_adds(tmp_path) == [".gitignore"]


@pytest.mark.parametrize("exists", [False, True], ids=["new", "existing"])
def test_git_does_not_add_the_keys_in_a_state_directory(tmp_path: Path, exists: bool) -> None:
    """``snapshots bundle`` creates one below the current directory, and ``pki.state_dir`` may name one there."""
    run_git(tmp_path, "init")
    directory = tmp_path / "state"
    if exists:
        directory.mkdir(0o700)
    ensure_state_dir(directory)
    (directory / "ca.key").write_text("secret")
    assert list_files_that_git_adds(tmp_path) == []


def run_python(code: str, home: Path) -> str:
    environ = {"PATH": os.environ["PATH"], "HOME": str(home)}
    command = [sys.executable, "-c", code]
    return subprocess.run(command, cwd=ROOT, env=environ, check=True, capture_output=True, text=True).stdout


@pytest.mark.parametrize("module", ["flows.prefect_tasks", "deployments.server.register"])
def test_analytics_are_off_before_prefect_is_imported(tmp_path: Path, module: str) -> None:
    code = f"""
import os, sys

class Watcher:
    def find_spec(self, name, *_):
        if name == "prefect":
            print(os.environ.get("DO_NOT_TRACK"), os.environ.get("PREFECT_SERVER_ANALYTICS_ENABLED"), flush=True)
            os._exit(0)

sys.meta_path.insert(0, Watcher())
import {module}
import prefect
"""
    assert run_python(code, tmp_path) == "1 false\n"


def test_prefect_understands_that_its_analytics_are_off(tmp_path: Path) -> None:
    code = """
import deployments
from prefect._internal.analytics import is_telemetry_enabled
from prefect.settings import get_current_settings
print(is_telemetry_enabled(), get_current_settings().server.analytics_enabled)
"""
    assert run_python(code, tmp_path) == "False False\n"
