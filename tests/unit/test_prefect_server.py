"""The settings of Prefect's server: Prefect recognizes them, and the server's systemd unit has them too."""

from pathlib import Path

import pytest
from prefect.settings import Settings

from deployments.cli.commands import serve
from deployments.server.process import LOW_LOAD_SETTINGS, SERVER_SETTINGS
from deployments.service.unit import UNITS, ServiceUnit

SETTINGS = SERVER_SETTINGS | LOW_LOAD_SETTINGS
UNIT = Path(__file__).parents[2] / "docs/units/prefect-server.service"


def test_the_systemd_unit_has_all_server_settings() -> None:
    lines = UNIT.read_text().splitlines()
    assert [name for name, value in SETTINGS.items() if f"Environment={name}={value}" not in lines] == []


def test_logs_do_not_fill_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "MAX_CHILD_LOG_BYTES", 8)
    log, family = tmp_path / "worker.log", serve._ChildProcesses()
    family.started = {"server": ([], tmp_path / "deleted", ()), "worker": ([], log, ())}
    with log.open("ab", buffering=0) as child:
        child.write(b"12345678")
        family.shorten_logs()
        assert log.read_bytes() == b"12345678"
        child.write(b"9")
        family.shorten_logs()
        child.write(b"0")
    assert log.read_bytes() == b"67890"


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_a_run_without_memory_does_not_stop_the_others(unit: ServiceUnit) -> None:
    """Systemd's default is to stop the whole service, with restores of other clusters."""
    assert "OOMPolicy=continue" in unit.text.splitlines()


def test_prefect_recognizes_all_server_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prefect silently ignores unknown settings."""
    before = Settings().to_environment_variables(exclude_unset=True)
    of_prefect = {name: value for name, value in SETTINGS.items() if name.startswith("PREFECT_")}
    for name, value in of_prefect.items():
        monkeypatch.setenv(name, value)
    now = Settings().to_environment_variables(exclude_unset=True)
    assert {name: value for name, value in now.items() if name not in before} == of_prefect
