"""Commands run without Prefect unless a server will show the run; then they are Prefect's runs.

Neither listens on a port, nor unpickles anything, like all runs that tests start: see
tests/support/site/sitecustomize.py.
"""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from deployments.server.api import LocalPrefectServer
from flows.runtime.prefect.blocks import read_secret_block
from tasks.errors import InputError
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.cli.subprocess_runner import ROOT
from tests.support.config.cluster_files import CLUSTER
from tests.support.prefect.server import PrefectServer

pytestmark = pytest.mark.component

RUN = """
import sys
from deployments.cli.main import main
try:
    main(["prune-snapshots", sys.argv[1], "--plan"])
finally:
    print("imported" if "prefect" in sys.modules else "not imported")
"""


def run(directory: Path, name: str, store: str = ".", **environ: str) -> subprocess.CompletedProcess[str]:
    """Run a command that reads a store; its output shows whether it has imported Prefect."""
    (directory / f"{name}.yaml").write_text(CLUSTER.format(name=name, store=store))
    clean = {name: value for name, value in os.environ.items() if not name.startswith("PREFECT_")}
    env = {
        **clean,
        "PYTHONPATH": f"{ROOT}/tests/support/site:{ROOT}",
        "XDG_STATE_HOME": str(directory),
        "HOME": str(directory),
        **environ,
    }
    words = [sys.executable, "-c", RUN, f"{name}.yaml"]
    return subprocess.run(words, cwd=directory, env=env, capture_output=True, text=True, check=False, timeout=120)


@pytest.mark.parametrize("forked", [False, True])
@pytest.mark.parametrize(
    "code",
    ["import socket; socket.create_server(('127.0.0.1', 0))", "import pickle; pickle.loads(b'cos\\nsystem\\n.')"],
)
def test_a_run_that_listens_or_unpickles_is_ended(tmp_path: Path, forked: bool, code: str) -> None:
    """This audit applies to each run that a test starts."""
    (tmp_path / "bad.py").write_text(code)
    environ = {"PREFECT_HOME": str(tmp_path)} if forked else {}
    result = FORK_SERVER.run([sys.executable, "-m", "bad"], tmp_path, environ, 60)
    assert "a flow must not do this" in result.stderr
    assert result.returncode == 70


def test_prefect_is_not_imported_without_a_server(tmp_path: Path) -> None:
    result = run(tmp_path, "alone")
    assert result.stdout.splitlines()[-1] == "not imported"
    assert "Prefect" not in result.stderr


def test_a_flow_does_not_join_the_server_of_serve_on_this_machine(server: PrefectServer, tmp_path: Path) -> None:
    local_server = LocalPrefectServer(tmp_path / "etcd-flows.server")
    local_server.ensure_credentials()
    local_server.url_file.write_text(server.url)
    assert run(tmp_path, "unseen").stdout.splitlines()[-1] == "not imported"


@pytest.mark.parametrize(
    ("words", "exit_code"),
    [
        ("--confirm tpyo", 3),
        ("--plan --accept nothing", 2),
        ("--plan --dead etcd-9", 2),
        ("--plan --store lcoal", 2),
        ("--plan --snapshot 'before noon'", 2),
        ("--plan --snapshot 0badc0de", 2),
    ],
)
def test_a_typo_in_a_restore_is_no_run(server: PrefectServer, tmp_path: Path, words: str, exit_code: int) -> None:
    (tmp_path / "typo.yaml").write_text(CLUSTER.format(name="typo", store="."))
    command = [sys.executable, "-m", "deployments.cli.main", "disaster-restore", "typo.yaml", *shlex.split(words)]
    environ = {"PREFECT_API_URL": server.url, "PREFECT_HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    result = FORK_SERVER.run(command, tmp_path, environ, 120)
    assert result.returncode == exit_code, result.stderr
    query = {"flow_runs": {"name": {"like_": "restore typo"}}}
    assert httpx.post(f"{server.url}/flow_runs/filter", json=query, timeout=60).json() == []


def test_frequent_flows_and_their_checks_import_no_slow_library_before_they_need_it() -> None:
    script = """
import sys
from flows.runtime.cluster_flow import import_without_prefect
for name in sys.argv[1:]:
    import_without_prefect(name)
from flows.runtime.inspection import list_checks
list_checks()
print(*sys.modules)
"""
    flows = ["bootstrap_cluster", "check_cluster", "snapshot_backup", "disaster_restore"]
    imported = subprocess.check_output([sys.executable, "-c", script, *flows], text=True).split()
    assert {"prefect", "grpc", "paramiko", "boto3", "httpx", "pyrage"}.intersection(imported) == set()


def test_a_secret_in_prefect_starts_no_server() -> None:
    with pytest.raises(InputError, match="no Prefect API is configured"):
        read_secret_block("secret/etcd-sudo")


def test_a_run_warns_and_continues_when_the_server_is_down(tmp_path: Path) -> None:
    """It may depend on the etcd that is to be restored."""
    result = run(tmp_path, "late", PREFECT_API_URL="http://127.0.0.1:9/api")
    assert result.stdout.splitlines()[-1] == "not imported"
    assert "http://127.0.0.1:9/api does not respond: this run will not be visible there" in result.stderr


def test_a_server_shows_the_run(server: PrefectServer, tmp_path: Path) -> None:
    result = run(tmp_path, "shown", PREFECT_API_URL=server.url, PREFECT_HOME=str(tmp_path))
    assert result.stdout.splitlines()[-1] == "imported"
    query = {"flow_runs": {"name": {"like_": "snapshots of shown"}}}
    (flow_run,) = httpx.post(f"{server.url}/flow_runs/filter", json=query).json()
    assert (flow_run["state_type"], flow_run["parameters"]["plan_only"]) == ("COMPLETED", True)
    assert flow_run["state"]["data"] is None, "no result is kept that a client could load"


def test_a_failed_result_is_a_failed_run(server: PrefectServer, tmp_path: Path) -> None:
    result = run(tmp_path, "failed", "./gone", PREFECT_API_URL=server.url, PREFECT_HOME=str(tmp_path))
    assert result.returncode == 1
    assert "gone does not exist" in result.stdout
    query = {"flow_runs": {"name": {"like_": "snapshots of failed"}}}
    (flow_run,) = httpx.post(f"{server.url}/flow_runs/filter", json=query).json()
    assert (flow_run["state_type"], "gone does not exist" in flow_run["state"]["message"]) == ("FAILED", True)


#: Loads etcd3 while another thread, as that of a store with boto3, is in the middle of importing six.
_CONCURRENT_IMPORT = """
import sys, threading, time

has_started = threading.Event()

def delay_six(event, arguments):
    if event == "exec" and arguments[0].co_filename.endswith("/six.py"):
        has_started.set()
        time.sleep(5)

sys.addaudithook(delay_six)
threading.Thread(target=__import__, args=("six",)).start()
assert has_started.wait(60)
import tasks.machines.etcd.rpc
"""


def test_etcd3_is_loaded_while_another_thread_imports_six() -> None:
    result = subprocess.run([sys.executable, "-c", _CONCURRENT_IMPORT], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
