"""Other users of the operator's machine can neither influence its commands nor use Prefect's API."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from deployments.cli.commands.serve import SERVE_READY_MESSAGE
from deployments.cli.init_encryption import _read_public_key
from deployments.server.api import LocalPrefectServer
from tasks.base.config.ownership import describe_foreign_control
from tasks.base.local.scratch import local_scratch_directory
from tasks.errors import InputError
from tests.lab.system import wait_until
from tests.support.cli.subprocess_runner import CLI, ROOT
from tests.support.config.cluster_files import CLUSTER
from tests.support.ports import free_ports
from tests.support.processes import NOBODY, process_tree
from tests.support.skips import NOT_RUN
from tests.support.snapshots.encryption import KEYS

pytestmark = [
    pytest.mark.component,
    pytest.mark.skipif(os.geteuid() != 0, reason="starts a process of another user"),
]

#: Prints the password of each request, and looks like Prefect's server, so that more requests follow.
LISTENER = """
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print(self.path, self.headers["authorization"], flush=True)
        self.send_response(500 if "version" in self.path else 200)
        self.end_headers()
    def log_message(self, *_):
        pass
server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
print("listening", flush=True)
server.serve_forever()
"""


@contextmanager
def record_requests(port: int, *as_user: str) -> Iterator[list[str]]:
    """Listen on a port during the block; afterwards, the yielded list has what was received."""
    words = [*as_user, "/usr/bin/python3", "-c", LISTENER, str(port)]
    received: list[str] = []
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, cwd="/") as process:
        assert process.stdout
        assert process.stdout.readline() == "listening\n"
        try:
            yield received
        finally:
            process.terminate()
        received += process.stdout.read().splitlines()


#: Runs a command with a /proc/net as a kernel without IPv6 has it.
WITHOUT_TCP6 = (
    "unshare",
    "--mount",
    "sh",
    "-ec",
    "mkdir -p proc; mount --rbind /proc proc; mount -t tmpfs none /proc; mkdir /proc/net; "
    'ln -s "$PWD/proc/self" /proc; ln -s "$PWD/proc/net/tcp" /proc/net; exec "$0" "$@"',
)
PLAN = ("prune-snapshots", "alone", "--plan")


def run_in(directory: Path, *words: str, launcher: tuple[str, ...] = (), **environ: str) -> str:
    """Run a command in a directory that is also the user's home; returns all that it has printed."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("PREFECT_")}
    places = {"XDG_STATE_HOME": str(directory), "HOME": str(directory), "PYTHONPATH": str(ROOT)}
    environ = {**clean, **places, "PREFECT_CLIENT_MAX_RETRIES": "0", **environ}
    result = subprocess.run([*launcher, *CLI, *words], cwd=directory, env=environ, capture_output=True, text=True)
    return result.stdout + result.stderr


@pytest.mark.parametrize("launcher", [WITHOUT_TCP6, ()], ids=["without IPv6", "with IPv6"])
def test_another_user_on_the_port_of_serve_gets_no_password(tmp_path: Path, launcher: tuple[str, ...]) -> None:
    words = ("trigger", "check-cluster", "alone")
    if launcher and subprocess.run([*launcher, "true"], cwd=tmp_path).returncode:
        pytest.skip(f"{NOT_RUN}mounts are not allowed here")
    local_server = LocalPrefectServer(tmp_path / "etcd-flows.server")
    local_server.ensure_credentials()
    (port,) = free_ports(1)
    local_server.url_file.write_text(f"http://127.0.0.1:{port}/api\n")
    (tmp_path / "alone.yaml").write_text(CLUSTER.format(name="alone", store="."))
    with record_requests(port, *NOBODY) as received:
        assert "does not respond (ConnectError)" in run_in(tmp_path, *words, launcher=launcher)
    assert received == []
    with record_requests(port) as received:
        run_in(tmp_path, *words, launcher=launcher)
    assert any("Basic " in line for line in received), "the owner of the password gets it"


def write_as_other_user(file: Path, text: str) -> None:
    """Write a file as another user would, in a directory like /tmp."""
    file.parent.chmod(0o1777)
    file.write_text(text)
    shutil.chown(file, "nobody")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        (".env", "PREFECT_API_URL={url}"),
        pytest.param("prefect.toml", "api.url = '{url}'", marks=pytest.mark.extended),
        pytest.param("pyproject.toml", "tool.prefect.api.url = '{url}'", marks=pytest.mark.extended),
    ],
)
def test_settings_of_another_user_lead_no_command_to_their_server(tmp_path: Path, name: str, text: str) -> None:
    (port,) = free_ports(1)
    write_as_other_user(tmp_path / name, text.format(url=f"http://127.0.0.1:{port}/api"))
    cluster_text = CLUSTER.format(name="alone", store=".")
    (tmp_path / "alone.yaml").write_text(cluster_text)
    (tmp_path / "shared.yaml").write_text(cluster_text.replace("pki: {", "pki: {shared: true, "))
    with record_requests(port, *NOBODY) as received:
        without_prefect, with_prefect = run_in(tmp_path, *PLAN), run_in(tmp_path, "snapshots", "list", "shared")
    assert received == []
    assert name not in without_prefect
    assert f"{name}, but it belongs to another user" in with_prefect


def test_a_cluster_file_of_another_user_is_used_only_by_its_path(tmp_path: Path) -> None:
    write_as_other_user(tmp_path / "theirs.yaml", "name: theirs\nendpoints: ['http://127.0.0.1:1']\n")
    assert "theirs.yaml is ignored, since it belongs to another user" in run_in(tmp_path, "status")
    assert "not used, since it belongs to another user" in run_in(tmp_path, "validate", "theirs")
    assert "another user" not in run_in(tmp_path, "validate", "theirs.yaml")


def test_a_cluster_file_on_a_read_only_mount_is_found_by_its_name_whatever_the_mode(tmp_path: Path) -> None:
    """The layout is that of a ConfigMap volume."""
    volume = tmp_path / "volume"
    (volume / "..data").mkdir(parents=True)
    (volume / "..data/alone.yaml").write_text(CLUSTER.format(name="alone", store=tmp_path))
    (volume / "alone.yaml").symlink_to("..data/alone.yaml")
    volume.chmod(0o2777)
    read_only = ("unshare", "--mount", "sh", "-ec", 'mount --bind -o ro volume volume; exec "$0" "$@"')
    if subprocess.run([*read_only, "true"], cwd=tmp_path).returncode:
        pytest.skip(f"{NOT_RUN}mounts are not allowed here")
    assert describe_foreign_control(volume / "alone.yaml") == "every user can replace it in its directory"
    assert "alone: valid" in run_in(tmp_path, "validate", "alone", launcher=read_only, ETCD_FLOWS_CLUSTERS=str(volume))


def test_a_key_or_password_of_another_user_is_not_adopted(tmp_path: Path) -> None:
    """That user could decrypt all backups, or run any command through Prefect's API."""
    write_as_other_user(tmp_path / "prod-a-age.key", KEYS.identity.reveal())
    (tmp_path / "prod-a-age.key").chmod(0o600)
    with pytest.raises(InputError, match="belongs to another user"):
        _read_public_key(tmp_path / "prod-a-age.key", ())
    write_as_other_user(tmp_path / "auth", "admin:known")
    with pytest.raises(InputError, match="belongs to another user"):
        LocalPrefectServer(tmp_path).ensure_credentials()


@pytest.mark.parametrize(("owner", "depth"), [("nobody", 1), ("nobody", 1500), ("root", 1500)])
def test_what_others_leave_in_the_temporary_directory_stops_no_drill(tmp_path: Path, owner: str, depth: int) -> None:
    """In our own directories, an exploited etcd may have left it."""
    leftover = tmp_path / "etcd-flows-scratch-x"
    script = f"mkdir -p {leftover}{'/d' * depth}; touch {leftover}/.lock; chown -R {owner} {leftover}"
    subprocess.run(script, shell=True, check=True)
    try:
        with local_scratch_directory(tmp_path):
            assert owner == "root" or leftover.exists()
    finally:
        subprocess.run(["rm", "-rf", leftover], check=True)


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("chmod 1777 .", ""),
        ("chmod g+w . file", ""),
        ("chown nobody file", "it belongs to another user"),
        ("mv file own; ln -s own file; chown -h nobody file", "it belongs to another user"),
        ("mv file theirs; chown nobody theirs; ln -s theirs file", "it belongs to another user"),
        ("chmod o+w file", "every user can change it"),
        ("chmod 777 .", "every user can replace it in its directory"),
        ("chown nobody .", "another user"),
    ],
)
def test_each_way_to_control_a_file_is_noticed(tmp_path: Path, command: str, problem: str) -> None:
    subprocess.run(f"touch file; {command}", shell=True, cwd=tmp_path, check=True)
    assert describe_foreign_control(tmp_path / "file").partition(" (uid")[0] == problem


def plant_modules(directory: Path, marker: Path) -> None:
    """Put a module there for each name that Python might import; each creates the marker."""
    directory.mkdir()
    for name in {*sys.stdlib_module_names, *packages_distributions(), "flows", "tasks"}:
        if name.isidentifier():
            write_as_other_user(directory / f"{name}.py", f"open({str(marker)!r}, 'a').write(__name__)")


def test_serve_gives_other_users_neither_its_port_nor_its_files_and_runs_none_of_their_code(tmp_path: Path) -> None:
    """Not even while its server restarts: the worker and its runs would send the password."""
    (port,) = free_ports(1)
    places = {"XDG_STATE_HOME": str(tmp_path), "HOME": str(tmp_path), "ETCD_FLOWS_CLUSTERS": str(tmp_path)}
    places["PYTHONPATH"] = str(ROOT)
    (tmp_path / "alone.yaml").write_text(CLUSTER.format(name="alone", store="."))
    shared, marker = tmp_path / "shared", tmp_path / "imported"
    plant_modules(shared, marker)
    words = [sys.executable, "-P", "-m", "deployments.cli.main", "serve", "--port", str(port)]
    log = tmp_path / "serve.log"
    with log.open("wb") as output:
        process = subprocess.Popen(words, cwd=shared, env=os.environ | places, stdout=output, umask=0o022)
    try:
        wait_until("serve is ready", lambda: SERVE_READY_MESSAGE in log.read_text() or marker.exists(), 240)
        assert not marker.exists()
        directory = tmp_path / "etcd-flows.server"
        # Prefect's worker imports from its working directory when it loads a flow.
        _server, worker, _watcher = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        worker_cwd = Path(f"/proc/{worker}/cwd")
        wait_until("the worker has left that directory", lambda: worker_cwd.samefile(directory), 120)
        assert not marker.exists()
        files = [file for file in directory.rglob("*") if file.is_file() and "ui" not in file.parts]
        assert {"prefect.db", "server.log", "worker.log", "url", "auth"} <= {file.name for file in files}
        assert [file for file in files if file.stat().st_mode & 0o077] == []
        os.kill(process_tree(process.pid)[1], signal.SIGKILL)
        wait_until("the server is missed", lambda: "the server exited" in log.read_text(), 60)
        listener_command = [*NOBODY, "/usr/bin/python3", "-c", LISTENER, str(port)]
        assert (
            "Address already in use"
            in subprocess.run(listener_command, capture_output=True, text=True, check=False).stderr
        )
    finally:
        process.terminate()
        process.wait(120)
