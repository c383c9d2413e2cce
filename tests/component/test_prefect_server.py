"""Our changes to Prefect's server, and our use of its API."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.prefect.database import copy_newer_database
from tests.support.prefect.server import PrefectServer

pytestmark = pytest.mark.component

# Two writers in parallel: each reads, then writes.
WRITERS = """
import asyncio, sys
import sqlalchemy
from prefect.server.database.configurations import AioSqliteConfiguration
from deployments.server.process import use_immediate_transactions

async def write(config, engine):
    async with await config.session(engine) as session:
        async with config.begin_transaction(session):
            (count,) = (await session.execute(sqlalchemy.text("SELECT count(*) FROM written"))).one()
            await asyncio.sleep(0.5)
            await session.execute(sqlalchemy.text(f"INSERT INTO written VALUES ({count})"))

async def main(config):
    engine = await config.engine()
    async with engine.begin() as connection:
        await connection.execute(sqlalchemy.text("CREATE TABLE written (number INTEGER)"))
    ended = await asyncio.gather(write(config, engine), write(config, engine), return_exceptions=True)
    for error in ended:
        print(type(error).__name__)
    async with engine.connect() as connection:
        print((await connection.execute(sqlalchemy.text("SELECT number FROM written"))).all())

if sys.argv[2] == "immediate":
    use_immediate_transactions()
asyncio.run(main(AioSqliteConfiguration(f"sqlite+aiosqlite:///{sys.argv[1]}")))
"""

BLOCK = """
from prefect.blocks.system import Secret
from flows.runtime.load import read_secret_block
from tasks.errors import InputError

Secret(value="Canary").save("etcd-sudo")
assert read_secret_block("secret/etcd-sudo") == read_secret_block("etcd-sudo") == "Canary"
for name in ("secret/no-such-block", "webhook/etcd-sudo"):
    try:
        read_secret_block(name)
    except InputError as error:
        assert "Canary" not in str(error)
    else:
        raise AssertionError(name)
"""

FILE = """\
name: prod-a
hosts: [{name: etcd-01, address: 192.0.2.11}]
ssh: {user: ops, password: block:secret/etcd-sudo, sudo_password: block:secret/no-such-block}
"""

SHARED = """\
name: prod-a
endpoints: [http://192.0.2.11:2379]
pki: {shared: true}
snapshots: {stores: [{name: local, directory: backups}]}
"""


@pytest.fixture
def environment(server: PrefectServer) -> dict[str, str]:
    return {**os.environ, "PREFECT_HOME": str(server.home / "client"), "PREFECT_API_URL": server.url}


@pytest.mark.parametrize(
    ("transaction_mode", "expected_lines"),
    [
        ("deferred", ["NoneType", "OperationalError", "[(0,)]"]),
        ("immediate", ["NoneType", "NoneType", "[(0,), (1,)]"]),
    ],
)
def test_parallel_sqlite_writers_succeed_only_with_immediate_transactions(
    transaction_mode: str, expected_lines: list[str], tmp_path: Path
) -> None:
    """If Prefect's default ever passes this test, deployments/server/process.py is no longer needed."""
    words = [sys.executable, "-c", WRITERS, str(tmp_path / "written.db"), transaction_mode]
    result = subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)
    lines = result.stdout.splitlines()
    assert [*sorted(lines[:2]), *lines[2:]] == expected_lines, result.stderr[-2000:]


def test_a_secret_is_read_from_its_block(environment: dict[str, str]) -> None:
    result = subprocess.run(
        [sys.executable, "-c", BLOCK], env=environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert result.returncode == 0, result.stderr[-2000:]


@pytest.mark.extended  # starts a server of its own
def test_serve_names_the_remedy_if_a_newer_prefect_has_migrated_its_database(tmp_path: Path) -> None:
    """As after an upgrade that was undone: systemd starts it again and again, and no backup runs."""
    copy_newer_database(tmp_path / "state/prefect")
    (tmp_path / "prod-a.yaml").write_text("name: prod-a\nhosts: [{name: etcd-01, address: 192.0.2.11}]\n")
    words = [sys.executable, "-m", "deployments.cli.main", "serve", "--state", str(tmp_path / "state")]
    words += ["--port", str(free_port())]
    environ = {**os.environ, "ETCD_FLOWS_CLUSTERS": str(tmp_path)}
    result = subprocess.run(words, env=environ, capture_output=True, text=True, timeout=200, check=False)
    assert result.returncode == 1
    assert "a newer version of Prefect has migrated the server's database" in result.stderr
    assert "start the newer version again, or restore the copy of the database" in result.stderr


def test_the_doctor_reports_an_open_api_and_a_missing_block(environment: dict[str, str], tmp_path: Path) -> None:
    """After the test above: one of the two blocks is there."""
    file = tmp_path / "prod-a.yaml"
    file.write_text(FILE)
    words = [sys.executable, "-m", "deployments.cli.main", "doctor", str(file), "--json"]
    result = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=120, check=False)
    findings = json.loads(result.stdout)["findings"]
    api_findings = [(finding["level"], finding["text"]) for finding in findings if finding["check"] == "prefect api"]
    assert [level for level, _ in api_findings] == ["warning", "ok"] or [level for level, _ in api_findings] == [
        "ok",
        "warning",
    ], api_findings
    assert any(
        "anyone who reaches it can start a restore and read all secrets in blocks" in text for _, text in api_findings
    )
    existing, missing_block_text = sorted(finding["text"] for finding in findings if finding["check"] == "secrets")
    assert "block:secret/no-such-block" in missing_block_text
    assert "in Prefect's database; keep the secret in a second place" in existing
    assert "Canary" not in result.stdout


def test_all_workers_share_the_keys_of_a_cluster(environment: dict[str, str], tmp_path: Path) -> None:
    """The third worker had a CA of its own before, and follows the advice."""
    (tmp_path / "backups").mkdir()
    (tmp_path / "prod-a.yaml").write_text(SHARED)

    def key_of(worker: str, *, code: int = 0, shared: bool = True) -> str:
        file = tmp_path / ("prod-a.yaml" if shared else "alone.yaml")
        words = [sys.executable, "-m", "deployments.cli.main", "snapshots", "key", str(file)]
        environ = environment | {"XDG_STATE_HOME": str(tmp_path / worker)}
        result = subprocess.run(words, env=environ, capture_output=True, text=True, timeout=120, check=False)
        assert result.returncode == code, result.stderr
        return result.stdout if code == 0 else result.stderr

    (tmp_path / "alone.yaml").write_text(SHARED.replace("pki: {shared: true}", ""))
    other = key_of("third", shared=False)
    (tmp_path / "third/etcd-flows/prod-a/ca.key").touch(mode=0o600)
    first = key_of("first")
    assert key_of("second") == first != other
    advice = key_of("third", code=3)
    subprocess.run(["sh", "-c", advice[advice.index(" cd ") :]], check=True, timeout=10)
    assert key_of("third") == first
