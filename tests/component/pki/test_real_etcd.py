"""Certificates as a real shell writes them and real etcd members use them, with mutual TLS on loopback."""

import getpass
import grp
import http.client
import os
import shutil
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster, Host
from tasks.errors import CommandFailed
from tasks.machines.etcd.health import list_members_via_peer_port
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import FactQuery, read_host_facts
from tasks.machines.install.config import render_etcd_env
from tasks.machines.pki.authority import CertificateAuthority, create_ca, load_ca
from tasks.machines.pki.certificates import HOST_CERT_NAMES
from tasks.machines.pki.client import ensure_client_certificate
from tasks.machines.pki.plan import PkiPlan, plan_certificates
from tasks.machines.pki.renewal import pki_fact_paths
from tasks.machines.pki.writing import WriteCertificates, issue_and_write_certificates
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tasks.machines.ssh.shell import FileWrite, Shell
from tasks.machines.timelines.record import StateFile
from tests.support.pki.factory import make_cluster, make_host
from tests.support.ports import free_ports

pytestmark = pytest.mark.component
GROUP = grp.getgrgid(os.getgid()).gr_name


@pytest.fixture(scope="session")
def binaries(etcd_binaries: Callable[..., Path]) -> Path:
    """A directory with etcd and etcdctl."""
    return etcd_binaries()


def local_cluster(base: Path, key_type: str) -> Cluster:
    hosts = []
    for name in ("e_1", "e_2", "e_3"):
        client, peer, metrics = free_ports(3)
        ports = {"client_port": client, "peer_port": peer, "metrics_port": metrics}
        default_host = make_host(name, "127.0.0.1", **ports, connection="local")
        paths = replace(
            default_host.paths, prefix=str(base / name), pki_dir=f"{base / name}/pki", data_dir=f"{base / name}/data"
        )
        hosts.append(
            replace(default_host, paths=paths, ssh=default_host.ssh.replace(user=getpass.getuser(), sudo="none"))
        )
    cluster = make_cluster(base / "state", hosts, key_type=key_type)
    return replace(cluster, etcd=cluster.etcd.replace(user=GROUP))


def read_facts(host: Host) -> HostFacts:
    stats, contents = pki_fact_paths(host)
    return read_host_facts(Shell(host), FactQuery.for_host(host, user=GROUP, stat=stats, contents=contents))


def plan_from_disk(cluster: Cluster, authority: CertificateAuthority | None) -> PkiPlan:
    return plan_certificates(
        cluster, {host.name: read_facts(host) for host in cluster.hosts}, authority, now=datetime.now(UTC)
    )


def converge(cluster: Cluster) -> CertificateAuthority:
    plan = plan_from_disk(cluster, load_ca(cluster.pki, with_key=False))
    now = datetime.now(UTC)
    authority = create_ca(cluster.pki, cluster.name, now) if plan.authority.create else load_ca(cluster.pki)
    assert authority is not None
    for step in plan.steps:
        assert isinstance(step.action, WriteCertificates)
        issue_and_write_certificates(Shell(cluster.host(step.host)), step.action, authority, now=now)
    return authority


@contextmanager
def run_members(cluster: Cluster, binaries: Path) -> Iterator[None]:
    members = [_start(cluster, host, binaries) for host in cluster.hosts]
    try:
        yield
    finally:
        for member in members:
            member.kill()
            member.wait()


def _start(cluster: Cluster, host: Host, binaries: Path) -> subprocess.Popen[bytes]:
    state = StateFile(1, host.paths.data_dir, cluster.initial_cluster, "test-token").to_bytes().decode()
    settings = parse_env_file(render_etcd_env(cluster, host)) | parse_env_file(state)
    with Path(host.paths.prefix, "log").open("wb") as log:
        return subprocess.Popen([binaries / "etcd"], stdout=log, stderr=log, env=settings)


def etcdctl(binaries: Path, host: Host, login: Sequence[str], *words: str) -> subprocess.CompletedProcess[str]:
    flags = [f"--endpoints={host.client_url}", "--dial-timeout=2s", "--command-timeout=3s", *login]
    command = [str(binaries / "etcdctl"), *flags, *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)


def retry_until_success(attempt: Callable[[], subprocess.CompletedProcess[str]], seconds: float = 30) -> None:
    until = time.monotonic() + seconds
    while (result := attempt()).returncode != 0:
        assert time.monotonic() < until, result.stderr
        time.sleep(0.2)


@pytest.mark.parametrize("key_type", ["ec-p256", pytest.param("rsa-2048", marks=pytest.mark.extended)])
def test_members_accept_only_clients_of_their_ca_and_reload_certificates(
    tmp_path: Path, binaries: Path, key_type: str
) -> None:
    cluster = local_cluster(tmp_path, key_type)
    authority = converge(cluster)
    assert plan_from_disk(cluster, authority).steps == ()
    operator_files = ensure_client_certificate(cluster.pki, authority, datetime.now(UTC))
    first, last = cluster.hosts[0], cluster.hosts[-1]
    pki = first.paths.pki_dir
    operator = (f"--cacert={operator_files.ca}", f"--cert={operator_files.cert}", f"--key={operator_files.key}")
    with run_members(cluster, binaries):
        retry_until_success(lambda: etcdctl(binaries, first, operator, "put", "greeting", "hello"))
        for name in ("etcdctl-etcd-client", "apiserver-etcd-client", "metrics-etcd-client"):
            login = (f"--cacert={pki}/ca.crt", f"--cert={pki}/{name}.crt", f"--key={pki}/{name}.key")
            assert etcdctl(binaries, last, login, "get", "--print-value-only", "greeting").stdout == "hello\n"
        assert etcdctl(binaries, last, (f"--cacert={operator_files.ca}",), "get", "greeting").returncode != 0
        foreign_certificate = ensure_client_certificate(
            cluster.pki.replace(state_dir=tmp_path / "f"),
            create_ca(cluster.pki.replace(state_dir=tmp_path / "f"), "other", datetime.now(UTC)),
            datetime.now(UTC),
        )
        stranger = (
            f"--cacert={operator_files.ca}",
            f"--cert={foreign_certificate.cert}",
            f"--key={foreign_certificate.key}",
        )
        assert etcdctl(binaries, last, stranger, "get", "greeting").returncode != 0
        # Members take a re-issued pair at the next handshake, without a restart.
        extended_cluster = replace(cluster, pki=cluster.pki.replace(extra_sans=("127.0.0.9",)))
        assert {step.host for step in plan_from_disk(extended_cluster, authority).steps} == {"e_1", "e_2", "e_3"}
        converge(extended_cluster)
        assert plan_from_disk(extended_cluster, authority).steps == ()
        assert etcdctl(binaries, last, operator, "get", "--print-value-only", "greeting").stdout == "hello\n"
        assert "127.0.0.9" in _served_sans(last, operator_files.ca, operator_files.cert, operator_files.key)


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_only_members_are_peers(tmp_path: Path, etcd_binaries: Callable[..., Path], version: str) -> None:
    """Clients have certificates of the same CA. With one, Prometheus could list members and open a raft stream."""
    cluster = local_cluster(tmp_path, "ec-p256")
    cluster = replace(cluster, release=replace(cluster.release, version=version))
    converge(cluster)
    first, last = cluster.hosts[0], cluster.hosts[-1]
    pki, paths = last.paths.pki_dir, ("members", "raft/stream/message/1")
    login = [f"--cacert={pki}/ca.crt", f"--cert={pki}/server.crt", f"--key={pki}/server.key"]
    programs = etcd_binaries(version)
    with run_members(cluster, programs):
        retry_until_success(lambda: etcdctl(programs, last, login, "put", "greeting", "hello"))
        http_statuses = {name: [_request_status(first, name, path) for path in paths] for name in HOST_CERT_NAMES}
        assert len(list_members_via_peer_port([first])) == 3
    # 412: etcd would open the stream for a member's ID.
    assert http_statuses.pop("peer") == [200, 412]
    assert http_statuses == {name: [0, 0] for name in HOST_CERT_NAMES if name != "peer"}


def _request_status(host: Host, name: str, path: str) -> int:
    """HTTP status of a request to the peer port with one of the host's certificates; 0 if the connection is refused."""
    pki = host.paths.pki_dir
    context = ssl.create_default_context(cafile=f"{pki}/ca.crt")
    context.load_cert_chain(f"{pki}/{name}.crt", f"{pki}/{name}.key")
    connection = http.client.HTTPSConnection("127.0.0.1", host.peer_port, context=context, timeout=10)
    try:
        connection.request("GET", f"/{path}")
        return connection.getresponse().status
    except ssl.SSLError, ConnectionError:
        return 0
    finally:
        connection.close()


def _served_sans(host: Host, ca: Path, cert: Path, key: Path) -> str:
    files = ["-CAfile", str(ca), "-cert", str(cert), "-key", str(key)]
    words = ["openssl", "s_client", "-connect", f"127.0.0.1:{host.client_port}", *files]
    pem = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, timeout=30, check=False).stdout
    text = ["openssl", "x509", "-noout", "-ext", "subjectAltName"]
    return subprocess.run(text, input=pem, capture_output=True, timeout=30, check=True).stdout.decode()


class Interrupted(Exception):
    pass


class InterruptedShell(Shell):
    """A real shell whose connection breaks after a given number of files."""

    left = 0

    def write_files(self, files: Sequence[FileWrite], *, before: str = "", after: str = "") -> None:
        super().write_files(files[: self.left], before=before)
        raise Interrupted


def test_a_write_interrupted_after_any_file_is_completed_by_the_next_run(tmp_path: Path) -> None:
    cluster = local_cluster(tmp_path, "ec-p256")
    cluster = replace(cluster, hosts=cluster.hosts[:1])
    authority = create_ca(cluster.pki, cluster.name, datetime.now(UTC))
    host, shell = cluster.hosts[0], InterruptedShell(cluster.hosts[0])
    for remaining_files in range(13):  # marker, ca.crt, five keys, five certificates
        shutil.rmtree(host.paths.pki_dir, ignore_errors=True)
        (action,) = [step.action for step in plan_from_disk(cluster, authority).steps]
        assert isinstance(action, WriteCertificates)
        shell.left = remaining_files
        with pytest.raises(Interrupted):
            issue_and_write_certificates(shell, action, authority, now=datetime.now(UTC))
        (next_action,) = [step.action for step in plan_from_disk(cluster, authority).steps]
        assert isinstance(next_action, WriteCertificates)
        assert next_action.leaves == action.leaves[max(0, remaining_files - 7) :]
        issue_and_write_certificates(Shell(host), next_action, authority, now=datetime.now(UTC))
        assert plan_from_disk(cluster, authority).steps == ()
        assert not Path(host.paths.pki_dir, ".writing").exists()


def test_modes_on_a_real_disk_are_corrected(tmp_path: Path) -> None:
    cluster = local_cluster(tmp_path, "ec-p256")
    authority = converge(cluster)
    pki = Path(cluster.hosts[1].paths.pki_dir)
    assert {path.name: path.stat().st_mode & 0o7777 for path in pki.glob("*r.*")} == {
        "server.crt": 0o644,
        "server.key": 0o640,
        "peer.crt": 0o644,
        "peer.key": 0o640,
    }
    (pki / "server.key").chmod(0o666)
    (pki / "etcdctl-etcd-client.key").chmod(0o644)
    pki.chmod(0o700)  # if others could write to it, root would not use it
    (step,) = plan_from_disk(cluster, authority).steps
    assert isinstance(step.action, WriteCertificates)
    assert not step.action.needs_ca_key
    issue_and_write_certificates(
        Shell(cluster.hosts[1]), step.action, replace(authority, key=None), now=datetime.now(UTC)
    )
    assert plan_from_disk(cluster, authority).steps == ()
    modes = [path.stat().st_mode & 0o7777 for path in (pki, pki / "server.key", pki / "etcdctl-etcd-client.key")]
    assert modes == [0o755, 0o640, 0o600]


def test_expired_certificates_are_issued_again(tmp_path: Path) -> None:
    cluster = local_cluster(tmp_path, "ec-p256")
    authority = converge(cluster)
    after_expiry = datetime.now(UTC) + timedelta(days=400)
    facts = {host.name: read_facts(host) for host in cluster.hosts}
    plan = plan_certificates(cluster, facts, authority, now=after_expiry)
    assert all("expired on" in step.why for step in plan.steps)
    assert len(plan.steps) == 3


def test_no_key_appears_in_the_error_of_a_failed_write(tmp_path: Path) -> None:
    cluster = local_cluster(tmp_path, "ec-p256")
    authority = create_ca(cluster.pki, cluster.name, datetime.now(UTC))
    Path(cluster.hosts[0].paths.prefix).mkdir()
    action = plan_from_disk(cluster, authority).steps[0].action
    assert isinstance(action, WriteCertificates)
    Path(cluster.hosts[0].paths.pki_dir, "peer.key").mkdir(parents=True)  # makes the write fail on the way
    with pytest.raises(CommandFailed) as excinfo:
        issue_and_write_certificates(Shell(cluster.hosts[0]), action, authority, now=datetime.now(UTC))
    assert "PRIVATE" not in str(excinfo.value)
    assert "peer.key" in str(excinfo.value)
