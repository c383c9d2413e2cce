"""Whatever etcdctl reaches can be backed up: over http, TLS and mutual TLS, with and without a password."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

import pytest

from tasks.base.config.hosts import ClientLogin
from tasks.base.config.release import NEWEST_ETCD_VERSIONS, RELEASES_VARIABLE
from tasks.base.config.secrets import SecretRef
from tasks.data.snapshots.segments.files import parse_segment_key
from tasks.machines.etcd import watch
from tasks.machines.etcd.client import connect_etcd
from tests.lab.system import wait_until
from tests.support.cli.checks import has_no_error
from tests.support.cli.outputs import assert_matches_schema
from tests.support.etcd.loopback import CLI, ROOT
from tests.support.existing_clusters.secured_etcd import SecuredEtcd, Transport, run_secured_etcd
from tests.support.leaks.canaries import Canaries, WorkerSampler, find_leaks_on_disk

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]

CANARIES = Canaries()
PASSWORD = CANARIES.new("password")
MINOR_VERSIONS = ("3.5", "3.6")


@dataclass
class OperatorShell:
    """A shell with the member's ``ETCDCTL_*`` variables, in an empty directory."""

    directory: Path
    etcd: SecuredEtcd
    mirror: Path

    def __post_init__(self) -> None:
        (self.directory / "backups").mkdir(parents=True)

    def environment(self, **variables: str) -> dict[str, str]:
        environ = {"HOME": str(self.directory), "PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)}
        return environ | {RELEASES_VARIABLE: str(self.mirror)} | self.etcd.variables | variables

    def run_text(self, *words: str, code: int = 0, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run etcd-flows, and assert its exit code and that it has not printed the password."""
        environ = self.environment(**variables)
        result = subprocess.run(
            [*CLI, *words], cwd=self.directory, env=environ, capture_output=True, text=True, check=False, timeout=120
        )
        assert result.returncode == code, result.stdout + result.stderr
        assert CANARIES.find_in((result.stdout + result.stderr).encode()) == set()
        return result

    def init(self, code: int = 0, **variables: str) -> str:
        result = self.run_text("init", "prod-a", "--backups", "backups", code=code, **variables)
        return result.stdout + result.stderr

    def run(self, command: str, *words: str, code: int = 0, **variables: str) -> Any:
        result = self.run_text(*command.split(), "prod-a", *words, "--json", code=code, **variables)
        return assert_matches_schema(command.replace(" ", "-"), result.stdout)


class OpenShell:
    """Starts a member, which runs until the test ends, and returns a shell for it."""

    def __init__(self, stack: ExitStack, directory: Path, mirror: Path) -> None:
        self._stack, self._directory, self._mirror = stack, directory, mirror

    def __call__(self, minor: str, transport: Transport, *flags: str, has_password: bool = True) -> OperatorShell:
        version = NEWEST_ETCD_VERSIONS[minor]
        etcd = self._stack.enter_context(run_secured_etcd(self._directory / "etcd", version, transport, *flags))
        if has_password:
            etcd.enable_authentication(PASSWORD)
        return OperatorShell(self._directory / "operator", etcd, self._mirror)


@pytest.fixture
def open_shell(tmp_path: Path, etcd_release_dir: Path) -> Iterator[OpenShell]:
    with ExitStack() as stack:
        yield OpenShell(stack, tmp_path, etcd_release_dir)


def list_combinations() -> Iterator[Any]:
    for minor in MINOR_VERSIONS:
        for transport in get_args(Transport):
            for has_password in (False, True):
                # The one that needs most of this code; test_endpoints.py has 3.5 with mutual TLS.
                is_in_every_run = (minor, transport, has_password) == ("3.6", "TLS", True)
                name = f"{minor}, {transport}, {'password' if has_password else 'no password'}"
                marks = () if is_in_every_run else pytest.mark.extended
                yield pytest.param(minor, transport, has_password, id=name, marks=marks)


@pytest.mark.parametrize(("minor", "transport", "has_password"), list(list_combinations()))
def test_init_backup_drill_check_and_undo_work_wherever_etcdctl_does(
    minor: str, transport: Transport, has_password: bool, open_shell: OpenShell
) -> None:
    shell = open_shell(minor, transport, has_password=has_password)
    shell.etcd.etcdctl("put", "/app/config", "kept")
    with WorkerSampler() as worker:
        assert "etcd-flows snapshot-backup prod-a.yaml" in shell.init()
        shell.run("snapshot-backup")
        shell.run("restore-drill")
        report = shell.run("check-cluster", code=1)  # the age key has no copy
        findings = report["findings"]
        assert has_no_error(report) == (transport == "http")
        failed_checks = {finding["check"] for finding in findings if finding["level"] == "error"}
        assert failed_checks <= {"certificates"}, "they are valid for a day"
        assert [finding["level"] for finding in findings if finding["check"] == "voters"] == ["ok"]
        shell.etcd.etcdctl("del", "/app/config")
        assert "/app/config" in shell.run_text("history", "prod-a", "--prefix", "/app/").stdout
        plan = shell.run("restore-keys", "--from", "latest", "--prefix", "/app/")["plan"]
        shell.run("restore-keys", "--apply", plan, "--confirm", "prod-a")
    assert shell.etcd.etcdctl("get", "/app/config", "--print-value-only") == "kept\n"
    assert worker.leaks(CANARIES) | find_leaks_on_disk(CANARIES, shell.directory) == set()


@pytest.mark.extended  # they log in like the commands above
@pytest.mark.parametrize("minor", MINOR_VERSIONS)
def test_the_other_commands_work_with_a_ca_alone_and_the_password_in_etcdctl_user(
    minor: str, open_shell: OpenShell
) -> None:
    shell = open_shell(minor, "TLS")
    shell.etcd.variables["ETCDCTL_USER"] = f"root:{shell.etcd.variables.pop('ETCDCTL_PASSWORD')}"
    shell.init()
    shell.run("snapshot-backup")
    assert shell.run("maintain-cluster", "--all")["applied"]
    assert shell.run("status", code=1)["clusters"][0]["diagnosis"] == "healthy"  # its certificates last a day
    shell.run("doctor")
    assert shell.run_text("etcdctl", "prod-a", "--", "user", "list").stdout == "root\n"
    with (shell.directory / "prod-a.yaml").open("a") as file:
        file.write("monitoring: {}\n")
    shell.run("monitoring", "prometheus")
    assert [path.name for path in (shell.directory / "prometheus").glob("*.tls/*")] == ["ca.crt"]
    assert "cert_file" not in (shell.directory / "prometheus/etcd-prod-a.scrape.yml").read_text()
    assert find_leaks_on_disk(CANARIES, shell.directory) == set()


@pytest.mark.extended  # tests/component/etcd/test_connection.py has the errors themselves
@pytest.mark.parametrize(("minor", "transport"), [("3.5", "mutual TLS"), ("3.6", "http")])
def test_a_wrong_password_and_a_missing_role_are_named(minor: str, transport: Transport, open_shell: OpenShell) -> None:
    shell = open_shell(minor, transport)
    wrong_password = "etcd rejects the login: the password in env:ETCDCTL_PASSWORD is wrong, or there is no user backup"
    missing_role = "the etcd user backup lacks the role root"
    shell.etcd.etcdctl("user", "add", f"backup:{PASSWORD}")
    assert wrong_password in shell.init(code=1, ETCDCTL_USER="backup", ETCDCTL_PASSWORD="wrong")
    assert missing_role in shell.init(code=1, ETCDCTL_USER="backup")
    assert "set ETCDCTL_USER and ETCDCTL_PASSWORD" in shell.init(code=1, ETCDCTL_USER="")
    assert not (shell.directory / "prod-a.yaml").exists()

    shell.etcd.etcdctl("user", "grant-role", "backup", "root")
    shell.init(ETCDCTL_USER="backup")
    (error,) = shell.run("snapshot-backup", code=1, ETCDCTL_PASSWORD="wrong")["errors"]
    assert error["message"] == wrong_password
    assert wrong_password in shell.run("check-cluster", code=1, ETCDCTL_PASSWORD="wrong")["headline"]

    shell.etcd.etcdctl("user", "revoke-role", "backup", "root")
    (error,) = shell.run("snapshot-backup", code=1)["errors"]
    assert error["message"].startswith(missing_role)
    shell.etcd.etcdctl(*error["remedy"].partition("run: etcdctl ")[2].split())
    shell.run("snapshot-backup")


@pytest.mark.parametrize(
    "minor",
    ["3.6", pytest.param("3.5", marks=pytest.mark.extended)],  # the same tokens
)
def test_a_watch_and_other_requests_continue_when_etcd_has_forgotten_the_token(
    minor: str, open_shell: OpenShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Setting a password, even the same, drops the user's tokens, as their expiry and a restart do."""
    etcd = open_shell(minor, "http").etcd
    monkeypatch.setenv("ETCD_PASSWORD", PASSWORD)
    monkeypatch.setattr(watch, "BATCH_ABOVE_CHANGES_PER_SECOND", 0)  # the watch is started again after each change
    login = ClientLogin(user="root", password=SecretRef("env", "ETCD_PASSWORD"))
    with connect_etcd(etcd.variables["ETCDCTL_ENDPOINTS"], None, None, None, 30, login=login) as client:
        with client.changes(client.newest_revision() + 1) as stream:
            etcd.forget_tokens()
            for key in ("first", "second"):
                etcd.etcdctl("put", key, "x")
                assert [change.key for change in stream.take(etcd.read_revision(), 30)[0]] == [key.encode()]
        etcd.forget_tokens()
        assert client.count_keys() == 2
        etcd.forget_tokens()
        assert list(client.stream_snapshot())


def read_stored_revision(store: Path) -> int:
    """Return the newest revision of the changes in a store."""
    segments = (parse_segment_key("local", str(path.relative_to(store))) for path in store.glob("changes/*/*"))
    return max((segment.until for segment in segments if segment), default=0)


@pytest.mark.extended  # the previous test has the renewal of tokens
@pytest.mark.parametrize("minor", MINOR_VERSIONS)
def test_a_continuous_backup_outlasts_its_tokens_and_a_restart(minor: str, open_shell: OpenShell) -> None:
    shell = open_shell(minor, "TLS", "--auth-token-ttl=1")
    shell.init()
    file = shell.directory / "prod-a.yaml"
    file.write_text(file.read_text().replace("snapshots:\n", "snapshots:\n  continuous: {interval: 4s}\n"))
    shell.run("snapshot-backup")

    def write_and_wait(key: str) -> None:
        shell.etcd.etcdctl("put", key, "x")
        revision = shell.etcd.read_revision()
        wait_until(f"{key} is stored", lambda: read_stored_revision(shell.directory / "backups/prod-a") == revision, 90)

    with (shell.directory / "log").open("wb") as log:
        argv = [*CLI, "continuous-backup", "prod-a"]
        run = subprocess.Popen(argv, cwd=shell.directory, env=shell.environment(), stdout=log, stderr=log)
    try:
        write_and_wait("/first")
        etcd_log = shell.etcd.root / "etcd.log"
        run.send_signal(signal.SIGSTOP)  # each request renews a token
        time.sleep(4)
        run.send_signal(signal.SIGCONT)
        wait_until("a token has expired", lambda: "invalid auth token" in etcd_log.read_text(), 60)
        write_and_wait("/after-the-expiry")
        assert "warning" not in (shell.directory / "log").read_text()
        shell.etcd.stop()
        shell.etcd.start()
        write_and_wait("/after-the-restart")
    finally:
        run.kill()
        run.wait()
    assert find_leaks_on_disk(CANARIES, shell.directory) == set()


@pytest.mark.extended  # it waits for logins to time out
def test_without_a_quorum_the_login_is_named_as_the_cause(open_shell: OpenShell) -> None:
    shell = open_shell("3.6", "http")
    shell.init()
    shell.etcd.etcdctl("member", "add", "absent", "--peer-urls=http://127.0.0.1:1")
    (error,) = shell.run("snapshot-backup", code=1)["errors"]
    assert "etcd checks passwords only while it has a quorum" in error["message"]
    assert shell.run("check-cluster", code=1)["headline"].startswith("QUORUM LOST")
