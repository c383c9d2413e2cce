"""Each way in which real etcd refuses the settings of an earlier version is recognized, and its remedy works."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.machines.hosts.service_logs import explain_service_failure, find_unknown_flag, is_setup_error
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS, find_flag_successor

type Programs = Callable[[str], Path]


def run_etcd(programs: Programs, series: str, *words: str, directory: Path) -> subprocess.CompletedProcess[str]:
    """The words are variables and arguments."""
    variables = dict(word.split("=", 1) for word in words if word.startswith("ETCD_"))
    program = str(programs(NEWEST_ETCD_VERSIONS[series]) / "etcd")
    command = [program, *(word for word in words if not word.startswith("ETCD_"))]
    return subprocess.run(command, env=variables, cwd=directory, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("series", "words", "named"),
    [
        ("3.6", "--enable-v2", "enable-v2"),
        ("3.6", "--v2-deprecation=not-yet", "v2-deprecation"),
        ("3.6", "ETCD_V2_DEPRECATION=not-yet", "ETCD_V2_DEPRECATION"),
        ("3.6", "ETCD_DISCOVERY_FALLBACK=proxy", "discovery-fallback"),
        ("3.6", "--experimental-initial-corrupt-check --feature-gates=InitialCorruptCheck=true", "both flags"),
        ("3.6", "ETCD_NAME=a --name=b", "ETCD_NAME"),
        ("3.6", "ETCD_ROOT_PASSWORD=hunter2 --enable-log-rotation", "log-outputs"),
        ("3.7", "--experimental-initial-corrupt-check", "experimental-initial-corrupt-check"),
        ("3.7", "--feature-gates=Removed=true", "Removed"),
        ("3.7", "--config-file=missing.yml", "missing.yml"),
    ],
)
def test_a_refused_setting_is_named_whatever_the_previous_process_has_logged(
    etcd_binaries: Programs, tmp_path: Path, series: str, words: str, named: str
) -> None:
    result = run_etcd(etcd_binaries, series, *words.split(), directory=tmp_path)
    earlier = '{"level":"error","msg":"setting up serving from embedded etcd failed.","error":"http: Server closed"}'
    reason = explain_service_failure(f"\n\n{earlier}\n{result.stderr}")
    assert is_setup_error(reason), reason
    assert named in reason
    assert "hunter2" not in reason


def test_each_flag_that_a_later_version_lacks_has_a_successor_that_it_accepts(
    etcd_binaries: Programs, tmp_path: Path
) -> None:
    def list_flags(series: str) -> set[str]:
        result = run_etcd(etcd_binaries, series, "--help", directory=tmp_path)
        return set(re.findall(r"^  --([a-z0-9-]+)", result.stdout + result.stderr, re.MULTILINE))

    def find_refused_flag(word: str) -> str:
        result = run_etcd(etcd_binaries, "3.7", word, "--version", "--version", directory=tmp_path)
        assert "feature gate" not in result.stderr
        return find_unknown_flag(result.stderr)

    removed = {
        flag for flag in (list_flags("3.5") | list_flags("3.6")) - list_flags("3.7") if find_refused_flag(f"--{flag}")
    }
    successors = {flag: find_flag_successor(flag) for flag in removed}
    assert len(successors) > 25
    assert [flag for flag, successor in successors.items() if successor is None] == []
    assert [successor for successor in successors.values() if successor and find_refused_flag(successor)] == []
