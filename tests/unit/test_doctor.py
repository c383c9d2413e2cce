"""``etcd-flows doctor``: its findings about machines, files, keys and APIs."""

import ctypes
import json
import os
import subprocess
import sys
import threading
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pyrage
import pytest

from deployments.cli.commands import doctor as machine
from deployments.cli.commands import doctor_prefect
from deployments.cli.commands.doctor import (
    DoctorCheck,
    doctor_exit_code,
    load_clusters_with_findings,
    run_doctor_checks,
    secret_findings,
)
from deployments.server.api import PrefectApi, find_prefect_api
from tasks.base.config.cluster import Cluster, find_secret_references
from tasks.base.config.load import parse_cluster
from tasks.base.config.release import RELEASE_ARCH_BY_MACHINE, ReleaseSpec
from tasks.base.config.secrets import SecretRef
from tasks.base.config.snapshots import S3Settings, StoreSettings
from tasks.base.findings import Finding
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import StoreError
from tasks.health.checks import access
from tasks.health.checks import stores as store_checks
from tasks.health.checks.clocks import local_clock_findings
from tasks.health.observe import Observation
from tasks.health.registry import load_checks
from tasks.health.registry import run_checks as run_declared_checks
from tasks.machines.releases import sources
from tasks.machines.ssh.shell import close_all_connections
from tests.support.prefect.scripted_api import scripted_api
from tests.support.snapshots.store_builder import TRUSTED, add_stored_snapshot, read_store_catalog
from tests.support.ssh.sshd import Sshd

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]

FILE = """\
name: prod-a
hosts:
  - {name: etcd-01, address: 192.0.2.11}
  - {name: etcd-02, address: 192.0.2.12}
  - {name: etcd-03, address: 192.0.2.13}
"""
API = PrefectApi("https://prefect.example.com/api", "admin:Canary", "PREFECT_API_URL")


def make_cluster(tmp_path: Path, extra: str = "") -> Cluster:
    return parse_cluster((FILE + extra).encode(), tmp_path / "prod-a.yaml", {"HOME": str(tmp_path)}).cluster


def levels(findings: list[Finding]) -> list[str]:
    return [f"{finding.level} {finding.check}" for finding in findings]


def judge_keys(cluster: Cluster) -> list[Finding]:
    checks = [check for check in load_checks() if check.id in ("state directory", "signing key", "encryption")]
    results = run_declared_checks(checks, Observation.of_cluster_file(cluster))
    return [finding for result in results for finding in result.findings]


def test_a_newer_prefect_than_the_tested_one_is_reported() -> None:
    assert f"prefect=={machine.TESTED_PREFECT_VERSION}" in (ROOT / "constraints.txt").read_text().splitlines()
    assert machine.prefect_version_findings(machine.TESTED_PREFECT_VERSION) == []
    (finding,) = machine.prefect_version_findings("3.99.0")
    assert finding.level == "warning"
    assert "prefect 3.99.0 is not known to work" in finding.text
    assert "constraints.txt" in finding.remedy


def test_an_unsynchronized_clock_is_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    for state, expected in ((0, []), (5, ["warning clock"])):
        monkeypatch.setattr(ctypes, "CDLL", lambda _, state=state: SimpleNamespace(adjtimex=lambda _: state))
        assert levels(local_clock_findings()) == expected
    monkeypatch.setattr(ctypes, "CDLL", lambda _: SimpleNamespace())
    assert local_clock_findings() == []


def test_cluster_files_are_found_and_their_errors_reported(tmp_path: Path) -> None:
    (tmp_path / "good.yaml").write_text(FILE)
    (tmp_path / "bad.yaml").write_text("name: prod-a\nhost: []\n")
    open_file = tmp_path / "open.yaml"
    open_file.write_text(FILE)
    open_file.chmod(0o646)
    (tmp_path / "twin.yaml").write_text(FILE)
    environ = {"ETCD_FLOWS_CLUSTERS": f"{tmp_path}:{tmp_path / 'none'}", "HOME": str(tmp_path)}
    clusters, findings = load_clusters_with_findings(None, environ)
    assert set(clusters) == {"good", "twin"}
    problems = {(finding.host, finding.level) for finding in findings if finding.level != "ok"}
    assert problems == {(None, "error"), ("bad", "error")}
    assert f"{open_file} is ignored, since every user can change it" in [finding.text for finding in findings]
    assert "error cluster file" in levels(load_clusters_with_findings(str(open_file), environ)[1])
    assert any(f"{tmp_path / 'bad.yaml'}:2:1: error: host: " in finding.text for finding in findings)
    assert any(
        f"both {tmp_path / 'good.yaml'} and {tmp_path / 'twin.yaml'} have `name: " in finding.text
        for finding in findings
    )


def test_no_cluster_file_is_no_error(tmp_path: Path) -> None:
    _, findings = load_clusters_with_findings(None, {"ETCD_FLOWS_CLUSTERS": str(tmp_path)})
    assert levels(findings) == ["warning cluster file"]


def test_secrets_are_looked_up_and_not_shown(tmp_path: Path) -> None:
    secret = tmp_path / "password"
    secret.write_text("Canary")
    secret.chmod(0o640)
    cluster = make_cluster(
        tmp_path, f"ssh: {{user: ops, password: file:{secret}, sudo_password: env:SUDO, key_passphrase: env:K}}\n"
    )
    findings = secret_findings("prod-a", cluster, {"SUDO": "Canary"})
    assert levels(findings) == ["error secrets", "warning secrets"] or levels(findings) == [
        "warning secrets",
        "error secrets",
    ]
    assert "K" in " ".join(str(finding.text) for finding in findings if finding.level == "error")
    assert "Canary" not in str(findings)
    secret.chmod(0o600)
    (resolved,) = secret_findings("prod-a", cluster, {"SUDO": "Canary", "K": "Canary"})
    assert resolved.text == "3 references, all can be resolved"
    assert len(list(find_secret_references(cluster))) == 3, "what all hosts share is told once"


def test_logins_are_checked_on_every_host_that_flows_use(tmp_path: Path) -> None:
    extra = "drill: {machine: 192.0.2.31}\nmonitoring: {host: {machine: 192.0.2.21}}\n"
    extra += "restore: {before_stop: [{name: a, machine: 192.0.2.41, command: b}, {name: c, command: d}]}\n"
    names = [host.name for host in access.list_ssh_hosts(make_cluster(tmp_path, extra))]
    assert names == ["etcd-01", "etcd-02", "etcd-03", "192.0.2.21", "192.0.2.31", "192.0.2.41"]
    sshd = Sshd(tmp_path / "sshd").start()
    try:
        question = DoctorCheck("logins", "prod-a etcd-01", lambda: access.ssh_login_findings(sshd.host()))
        (finding,) = machine.run_doctor_check(question)
        assert (finding.level, finding.host) == ("error", "prod-a etcd-01")
        assert "known_hosts" in finding.remedy
        sshd.write_known_hosts()
        assert levels([*machine.run_doctor_check(question)]) == ["ok logins"]
    finally:
        close_all_connections()
        sshd.stop()
    assert levels([*machine.run_doctor_check(question)]) == ["warning logins"], (
        "flows continue without a host that is down"
    )
    secret = SecretRef("block", "secret/pw")
    offsite = StoreSettings(name="offsite", s3=S3Settings(bucket="backups", access_key=secret, secret_key=secret))
    for unread in (
        access.ssh_login_findings(sshd.host(password=secret)),
        store_checks.store_access_findings(make_cluster(tmp_path), offsite),
    ):
        assert [(finding.level, "not checked" in finding.text) for finding in unread] == [("ok", True)]


def test_the_identity_must_decrypt_what_the_recipients_encrypt(tmp_path: Path) -> None:
    own_identity, other = pyrage.x25519.Identity.generate(), pyrage.x25519.Identity.generate()
    file = tmp_path / "age.key"
    file.write_text(f"{own_identity}\n")
    file.chmod(0o600)
    stores = f"snapshots:\n  stores: [{{name: local, directory: {tmp_path}}}]\n"

    def finding(encryption: str) -> Finding:
        return judge_keys(make_cluster(tmp_path, stores + encryption))[-1]

    assert "not encrypted" in finding("").text
    encryption_template = "  encryption: {{recipients: [{}], identity: 'file:{}'}}\n"
    assert finding(encryption_template.format(own_identity.to_public(), file)).level == "ok"
    problems = finding(encryption_template.format(other.to_public(), file))
    assert (problems.level, str(other.to_public()) in problems.remedy) == ("error", True)
    assert finding(f"  encryption: {{recipients: [{own_identity.to_public()}]}}\n").level == "warning"
    file.chmod(0o644)
    assert finding(encryption_template.format(own_identity.to_public(), file)).level == "warning"
    assert str(own_identity) not in str(finding(encryption_template.format(own_identity.to_public(), file)))


def test_older_snapshots_keep_the_encryption_that_they_had(tmp_path: Path) -> None:
    """None, and that of a key that was replaced. Those of the current key, and pinned ones, are not mentioned."""
    keys = [pyrage.x25519.Identity.generate() for _ in range(2)]
    before, now = (str(key.to_public()) for key in keys)
    store = DirectoryStore("local", tmp_path / "backups", "prod-a")
    plain_snapshot = add_stored_snapshot(store, number=1)
    add_stored_snapshot(store, number=4, pinned=True)
    encrypted, _ = (
        add_stored_snapshot(store, number=2 + n, encryption="age", recipients=(key,))
        for n, key in enumerate((before, now))
    )
    file = tmp_path / "age.key"

    def encryption_texts(secret: str) -> list[str]:
        file.write_text(secret)
        file.chmod(0o600)
        text = f"snapshots:\n  stores: [{{name: local, directory: {tmp_path}/backups}}]\n"
        text += f"  signing: {{trusted_keys: ['{TRUSTED}']}}\n"
        cluster = make_cluster(tmp_path, f"{text}  encryption: {{recipients: [{now}], identity: 'file:{file}'}}\n")
        findings = store_checks.store_access_findings(cluster, cluster.snapshots.stores[0])
        return [str(finding.text) for finding in findings if finding.check == "encryption"]

    unencrypted = f"local: snapshots without encryption: 1, the newest is {plain_snapshot.id}"
    assert encryption_texts(str(keys[1])) == [
        unencrypted,
        f"local: snapshots that can't be decrypted here: 1, the newest is {encrypted.id}",
    ]
    assert encryption_texts(f"{keys[1]}\n{keys[0]}\n") == [unencrypted]


def test_missing_encryption_is_a_warning_and_a_world_readable_state_directory_is_an_error(tmp_path: Path) -> None:
    state = tmp_path / "state"
    cluster = make_cluster(
        tmp_path, f"pki: {{state_dir: {state}}}\nsnapshots: {{stores: [{{name: a, directory: {tmp_path}}}]}}\n"
    )
    assert levels(judge_keys(cluster)) == [
        "ok state directory",
        "ok signing key",
        "warning encryption",
    ]
    state.mkdir(mode=0o755)
    state.chmod(0o755)
    findings = judge_keys(cluster)
    assert levels(findings)[0] == "error state directory"
    assert "chmod 0700" in findings[0].remedy


def test_stores_report_their_newest_snapshot_and_releases_their_availability(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = datetime(2026, 11, 24, 18, 0, tzinfo=UTC)
    store = DirectoryStore("local", tmp_path / "backups", "prod-a")
    assert "no snapshot of this cluster yet" in store_checks.store_catalog_finding(read_store_catalog(store), now).text
    for taken in (now - timedelta(hours=26), now - timedelta(hours=2, minutes=5)):
        add_stored_snapshot(store, taken)
    finding = store_checks.store_catalog_finding(read_store_catalog(store), now)
    assert finding.text == f"local ({store.where}): 2 snapshots, the newest 2 h 5 min old"

    def run_checks(release: ReleaseSpec) -> list[str]:
        return levels(
            [
                *machine.run_doctor_check(
                    DoctorCheck("release", "prod-a", lambda: access.release_access_findings(release))
                )
            ]
        )

    release = replace(make_cluster(tmp_path).release, source=str(tmp_path), cache=tmp_path / "cache")
    assert run_checks(release) == ["error release"]
    (release.cache / "v3.6.1").mkdir(parents=True)
    (release.cache / "v3.6.1/etcd-v3.6.1-linux-amd64.tar.gz").touch()
    assert run_checks(release) == ["warning release"], "an existing cluster keeps its own"
    assert run_checks(replace(release, version_set=True)) == ["error release"]
    arch = RELEASE_ARCH_BY_MACHINE.get(os.uname().machine, os.uname().machine)
    tarball = tmp_path / f"etcd-v{release.version}-linux-{arch}.tar.gz"
    tarball.touch()
    (tmp_path / "SHA256SUMS").write_text(f"{'0' * 64}  another.tar.gz\n")
    assert run_checks(release) == ["warning release"]
    (tmp_path / "SHA256SUMS").write_text(f"{'0' * 64}  {tarball.name}\n")
    assert run_checks(release) == ["ok release"]

    monkeypatch.setattr(sources, "_ATTEMPTS", 1)
    pinned = replace(release, source="http://127.0.0.1:9", pins={release.version: "0" * 64}, version_set=True)
    assert run_checks(pinned) == ["error release"]
    (release.cache / ".part-killed").mkdir()
    (release.cache / ".part-killed" / tarball.name).touch()
    assert run_checks(pinned) == ["error release"], "only a part of it is in the cache"
    assert run_checks(replace(pinned, source=str(tmp_path))) == ["ok release"]


@pytest.mark.parametrize(
    ("api", "version", "ahead", "expected"),
    [
        (API, '"3.8.8"', 0.2, ["ok prefect api"]),
        (API, '"3.7.1"', 0, ["warning prefect api"]),
        (API, "<html>", 0, ["warning prefect api"]),
        (API, '"3.8.8"', -90, ["ok prefect api", "warning clock"]),
        (replace(API, auth=""), '"3.8.8"', 0, ["ok prefect api", "warning prefect api"]),
        (
            replace(API, url="http://u:Canary@prefect.example.com/api"),
            '"3.8.8"',
            0,
            ["ok prefect api", "warning prefect api"],
        ),
        (replace(API, url="http://127.0.0.1:4200/api"), '"3.8.8"', 0, ["ok prefect api"]),
    ],
)
def test_version_and_clock_of_the_api_are_checked_without_showing_its_password(
    api: PrefectApi, version: str, ahead: float, expected: list[str]
) -> None:
    findings = doctor_prefect.responding_api_findings(api, version, ahead, installed="3.8.8")
    assert levels(findings) == expected
    assert "Canary" not in f"{findings} {api!r}".replace(api.url, "")


@pytest.mark.parametrize(
    ("responses", "problem", "level"),
    [({"GET /": (401, {})}, "rejects these credentials", "error"), ({}, "does not respond", "warning")],
)
def test_an_unusable_api_is_reported_with_the_secrets_that_need_it(
    responses: dict[str, tuple[int, object]], problem: str, level: str
) -> None:
    with scripted_api(responses) as url:
        findings = doctor_prefect.prefect_api_findings(replace(API, url=url), [SecretRef("block", "secret/pw")])
    assert all(problem in finding.text for finding in findings)
    assert levels(findings) == [f"{level} prefect api", "error secrets"]
    assert "Canary" not in str(findings)


def test_the_served_api_is_used_unless_the_environment_names_another(tmp_path: Path) -> None:
    home = {"HOME": str(tmp_path)}
    assert find_prefect_api(home, tmp_path) is None
    server_dir = tmp_path / ".local/state/etcd-flows.server"
    server_dir.mkdir(parents=True)
    (server_dir / "url").write_text("http://127.0.0.1:4200/api\n")
    (server_dir / "auth").write_text("admin:Canary\n")
    (server_dir / "auth").chmod(0o644)
    served_api = find_prefect_api(home, tmp_path)
    assert served_api
    assert (served_api.url, served_api.auth) == ("http://127.0.0.1:4200/api", "admin:Canary")
    assert levels(doctor_prefect.server_password_findings(home)) == ["error prefect api"]
    configured_api = find_prefect_api({**home, "PREFECT_API_URL": "https://elsewhere/api"}, tmp_path)
    assert configured_api
    assert configured_api.url == "https://elsewhere/api"


@pytest.mark.parametrize(
    ("name", "text", "is_read"),
    [
        ("pyproject.toml", "[project]\ndependencies = ['prefect', 'fastapi']\n[project.urls]\n", False),
        ("pyproject.toml", "[tool]\nprefect.api.url = 'http://elsewhere/api'\n", True),
        ("prefect.toml", "[api]\nurl = 'http://elsewhere/api'\n", True),
        (".env", "PREFECT_LOGGING_LEVEL=INFO\nSHOP_API_URL=http://elsewhere/api\n", False),
        (".env", "prefect_api_url=http://elsewhere/api\n", True),
    ],
)
def test_prefect_is_imported_only_for_a_file_that_may_set_its_api(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, text: str, is_read: bool
) -> None:
    (tmp_path / name).write_text(text)
    monkeypatch.setattr(PrefectApi, "from_prefect_settings", lambda _source: API)
    assert find_prefect_api({"HOME": str(tmp_path)}, tmp_path) == (API if is_read else None)


@pytest.mark.parametrize(("active", "port"), [("team", 4201), ("local", 4200)])
def test_commands_prefer_the_api_in_the_prefect_profile_to_a_served_one(tmp_path: Path, active: str, port: int) -> None:
    """Prefect reads its profiles before it is known that the active one has no API."""
    server_dir = tmp_path / ".local/state/etcd-flows.server"
    server_dir.mkdir(parents=True)
    (server_dir / "url").write_text("http://127.0.0.1:4200/api\n")
    (server_dir / "auth").write_text("admin:Canary\n")
    team = '[profiles.team]\nPREFECT_API_URL = "http://127.0.0.1:4201/api"\n[profiles.local]\n'
    (tmp_path / "profiles.toml").write_text(f'active = "{active}"\n{team}')
    environment = {"HOME": str(tmp_path), "PREFECT_HOME": str(tmp_path), "PATH": os.environ["PATH"]}
    script = (
        "from deployments.server.api import configure_prefect_client as configure_prefect_client; "
        "print(configure_prefect_client())"
    )
    words = [sys.executable, "-c", script]
    result = subprocess.run(words, capture_output=True, text=True, env=environment, cwd=tmp_path, timeout=120)
    assert result.stdout.strip() == f"http://127.0.0.1:{port}/api", result.stderr


def test_checks_that_hang_or_raise_become_findings() -> None:
    never_set = threading.Event()

    def hang() -> list[Finding]:
        never_set.wait(300)
        return []

    def failing() -> list[Finding]:
        raise StoreError("it burns", remedy="put it out")

    findings = run_doctor_checks(
        [DoctorCheck("a", None, hang, "warning"), DoctorCheck("b", "prod-a", failing)], seconds=1.0
    )
    never_set.set()
    assert levels(findings) == ["warning a", "error b"]
    assert (findings[1].text, findings[1].remedy) == ("it burns", "put it out")


def test_a_check_that_crashes_is_an_error_with_its_traceback_and_no_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    (finding,) = run_doctor_checks([DoctorCheck("a", None, lambda: dict[str, list[Finding]]()["VersionId"], "warning")])
    (details,) = tmp_path.iterdir()
    assert (finding.level, finding.text) == ("error", f"this check has crashed with KeyError; details are in {details}")
    assert "KeyError: 'VersionId'" in details.read_text()


def test_errors_exit_with_1_and_an_invalid_named_cluster_file_with_2() -> None:
    bad_file = Finding("error", "cluster file", "x", "prod-a")
    assert doctor_exit_code(None, [Finding("warning", "clock", "x")]) == 0
    assert doctor_exit_code(None, [bad_file]) == 1
    assert doctor_exit_code("prod-a", [bad_file]) == 2
    assert doctor_exit_code("prod-a", [Finding("error", "store", "x", "prod-a")]) == 1


def test_the_command_changes_nothing_and_does_without_prefect(tmp_path: Path) -> None:
    (tmp_path / "clusters").mkdir()
    file = tmp_path / "clusters/prod-a.yaml"
    (tmp_path / "backups").mkdir()
    stores = f"snapshots: {{stores: [{{name: local, directory: {tmp_path / 'backups'}}}]}}\n"
    logins = "ssh: {password: env:PASSWORD, jump: {address: 127.0.0.1, port: 1}}\n"
    file.write_text(FILE + f"etcd: {{release: {{source: {tmp_path}}}}}\n" + logins + stores)
    environ = {"HOME": str(tmp_path), "PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PASSWORD": "Canary"}
    before = sorted(tmp_path.rglob("*"))
    words = [sys.executable, "-X", "importtime", "-m", "deployments.cli.main", "doctor", str(file), "--json"]
    result = subprocess.run(words, env=environ, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    answer = json.loads(result.stdout)
    assert result.returncode == 1, "no release is there"
    assert {finding["check"] for finding in answer["findings"] if finding["level"] == "error"} == {"release"}
    assert all(finding["remedy"] for finding in answer["findings"] if finding["level"] == "error")
    assert "Canary" not in result.stdout
    assert sorted(tmp_path.rglob("*")) == before
    assert not any(line.rpartition("|")[2].strip() == "prefect" for line in result.stderr.splitlines())
