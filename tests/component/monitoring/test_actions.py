"""Steps on a monitoring host that need no service manager, applied to directories of this machine."""

import hashlib
import io
import tarfile
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from tasks.errors import Refused, ReleaseError
from tasks.machines.plans.model import RunContext
from tasks.machines.releases.fetch import BinaryInfo, CachedRelease
from tasks.machines.ssh.shell import Shell
from tasks.operations.monitoring import actions, programs
from tasks.operations.monitoring.actions import (
    ConfigureMonitoringProgram,
    InstallMonitoringProgram,
    MonitoringConfigFile,
)
from tasks.operations.monitoring.programs import PROMETHEUS, MonitoringProgram
from tests.support.ssh.sshd import local_host

pytestmark = pytest.mark.component


@pytest.fixture(autouse=True)
def temporary_install_dirs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "MONITORING_INSTALL_DIR", f"{tmp_path}/opt")
    for module in (actions, programs):
        monkeypatch.setattr(module, "MONITORING_STATE_DIR", f"{tmp_path}/notes")
    monkeypatch.setattr(MonitoringProgram, "config_dir", property(lambda self: f"{tmp_path}/etc/{self.service}"))


def make_release(path: Path, monitoring_program: MonitoringProgram, top: str) -> CachedRelease:
    """A release with its programs below ``top`` in the tarball, which are not executable there."""
    names = [f"{top}{name}" for name in monitoring_program.product.programs]
    with tarfile.open(path, "w:gz") as archive:
        for name in (*names, f"{top}LICENSE"):
            info = tarfile.TarInfo(name)
            info.size = 5
            archive.addfile(info, io.BytesIO(b"hello"))
    binaries = {name.rpartition("/")[2]: BinaryInfo(hashlib.sha256(b"hello").hexdigest(), 5, name) for name in names}
    return CachedRelease("1.2.3", "amd64", path, hashlib.sha256(path.read_bytes()).hexdigest(), binaries)


def install(monitoring_program: MonitoringProgram, local: CachedRelease) -> None:
    context = cast(RunContext, type("M", (), {"releases": {monitoring_program.product.name: local}}))
    host = local_host()
    InstallMonitoringProgram(monitoring_program.product.name, "1.2.3", "amd64").apply(Shell(host), host, context)


@pytest.mark.parametrize("top", ["x-1/", "./", ""])
def test_programs_are_where_their_units_start_them(tmp_path: Path, top: str) -> None:
    monitoring_program = PROMETHEUS
    local = make_release(tmp_path / "release.tar.gz", monitoring_program, top)
    for _ in range(2):
        install(monitoring_program, local)
    for name in monitoring_program.product.programs:
        assert Path(monitoring_program.binary_path("1.2.3", name)).stat().st_mode & 0o777 == 0o755
    assert local.sha256 in Path(monitoring_program.receipt_path("1.2.3")).read_text()
    assert [path.name for path in (tmp_path / "opt").iterdir()] == [f"{monitoring_program.product.name}-1.2.3"]


def test_a_damaged_release_is_not_installed(tmp_path: Path) -> None:
    local = make_release(tmp_path / "release.tar.gz", PROMETHEUS, "x-1/")
    with pytest.raises(ReleaseError, match="damaged in transfer"):
        install(PROMETHEUS, replace(local, sha256="0" * 64))
    assert list((tmp_path / "opt").iterdir()) == []


def test_a_configuration_that_its_tool_refuses_changes_nothing(tmp_path: Path) -> None:
    etc, tool = tmp_path / "etc/prometheus", tmp_path / "promtool"
    tool.write_text(
        '#!/bin/sh\necho "Checking $3"\ngrep -q good "$3" || { echo "  FAILED:"; echo "$3: bad"; '
        """for i in 1 2 3 4 5; do printf 'Checking %s\\n  SUCCESS: 9 rules found\\n\\n' $i; done; exit 1; }\n"""
    )
    tool.chmod(0o755)
    host, no_context = local_host(), cast(Any, None)

    def configure(text: bytes) -> None:
        file = MonitoringConfigFile(f"{etc}/prometheus.yml", text)
        ConfigureMonitoringProgram("prometheus", file.path, str(tool), (file,), (), ()).apply(
            Shell(host), host, no_context
        )

    configure(b"good")
    with pytest.raises(Refused, match=f"rejects its new configuration: {etc}/prometheus.yml: bad\n"):
        configure(b"other")
    assert (etc / "prometheus.yml").read_text() == "good"
    assert sorted(path.name for path in etc.parent.iterdir()) == ["prometheus"]
