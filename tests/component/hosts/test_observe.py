"""Facts of this machine, and of a supervisor's program, through the real script."""

import hashlib
import os
import platform
import pwd
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Host
from tasks.errors import AccessDenied
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import FactQuery, build_facts_script, parse_host_facts, read_host_facts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.supervisor import supervisor_program_path, supervisorctl_command
from tasks.machines.ssh.scripts import PRIVILEGE_FUNCTIONS
from tasks.machines.ssh.shell import open_shell
from tests.support.ssh.sshd import Sshd, local_host

pytestmark = pytest.mark.component


def wait_for(condition: Callable[[], object], seconds: float = 10.0) -> None:
    until = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < until, "did not happen in time"
        time.sleep(0.1)


def gather_facts(host: Host, *stat: str, contents: tuple[str, ...] = (), **changes: str) -> HostFacts:
    query = FactQuery.for_host(host, user="daemon", stat=stat, contents=contents)
    with open_shell(host) as shell:
        return read_host_facts(shell, replace(query, **changes))  # type: ignore[arg-type]


def test_host_facts_match_this_machine(sshd: Sshd) -> None:
    facts = gather_facts(sshd.host())
    assert facts.host == "etcd-01"
    assert facts.hostname == platform.node()
    assert facts.machine == platform.machine()
    assert facts.kernel == platform.release()
    assert facts.cpus >= 1
    assert facts.memory_bytes > 1 << 26
    assert facts.login_user == pwd.getpwuid(os.getuid()).pw_name
    assert facts.os_id
    assert facts.etcd_user
    assert facts.missing_tools == ()


def test_the_clock_offset_is_within_its_error_bound(sshd: Sshd) -> None:
    gather_facts(sshd.host())
    facts = gather_facts(sshd.host())
    assert facts.clock_offset is not None
    assert abs(facts.clock_offset) <= facts.clock_error + 0.005
    assert facts.clock_error < 2


def test_files_are_reported_with_kind_mode_owner_and_checksum(tmp_path: Path) -> None:
    odd_path = tmp_path / "an 'odd'\tname $(touch x)"
    odd_path.write_bytes(b"\0\xff\n")
    odd_path.chmod(0o640)
    (tmp_path / "link").symlink_to("/nonexistent")
    (tmp_path / "deep").mkdir(mode=0o750)
    absent_path = f"{tmp_path}/no/such/file"
    below_a_file = f"{odd_path}/x"
    stat = (f"{tmp_path}/link", f"{tmp_path}/deep", absent_path, below_a_file, "/dev/null", "/etc/passwd")
    facts = gather_facts(local_host(), *stat, contents=(str(odd_path),))
    fact = facts.file(str(odd_path))
    assert (fact.kind, fact.mode, fact.size, fact.content) == ("file", 0o640, 3, b"\0\xff\n")
    assert fact.sha256 == hashlib.sha256(b"\0\xff\n").hexdigest()
    assert fact.owner == odd_path.owner()
    assert [facts.file(path).kind for path in stat] == ["absent", "dir", "absent", "absent", "other", "file"]
    passwd = facts.file("/etc/passwd")
    assert passwd.content is None
    assert passwd.sha256 == hashlib.sha256(Path("/etc/passwd").read_bytes()).hexdigest()
    with pytest.raises(KeyError):
        facts.file("/not/asked/for")


def test_a_program_is_hashed_like_a_small_file(sshd: Sshd, tmp_path: Path) -> None:
    large = tmp_path / "etcd"
    large.write_bytes(os.urandom(1 << 20) * 3)
    fact = gather_facts(sshd.host(), str(large)).file(str(large))
    assert (fact.size, fact.sha256) == (3 << 20, hashlib.sha256(large.read_bytes()).hexdigest())


def test_a_program_is_read_again_when_it_has_changed(tmp_path: Path) -> None:
    program, programs = tmp_path / "etcd", tmp_path / "programs"
    program.write_bytes(b"old")
    stamp = subprocess.run(["stat", "-c", "%d:%i:%.9Z", program], capture_output=True, text=True, check=True).stdout
    programs.write_text(f"={stamp.strip()} {'ab' * 32}\n")
    checksums = [gather_facts(local_host(), str(program), programs=str(programs)).file(str(program)).sha256]
    program.write_bytes(b"new")
    checksums.append(gather_facts(local_host(), str(program), programs=str(programs)).file(str(program)).sha256)
    assert checksums == ["ab" * 32, hashlib.sha256(b"new").hexdigest()]


def test_a_data_dir_is_classified_by_its_contents(tmp_path: Path) -> None:
    data = tmp_path / "data"

    def kind() -> tuple[str, tuple[str, ...]]:
        fact = gather_facts(local_host(), data_dir=str(data)).data_dir
        assert fact.free_bytes
        return fact.kind, fact.entries

    assert kind() == ("absent", ())
    data.mkdir(mode=0o700)
    assert kind() == ("empty", ())
    (data / "lost+found").mkdir()
    (data / ".20261222001830.part").mkdir()  # of an interrupted restore
    assert kind() == ("empty", ())
    (data / ".hidden\nname").touch()
    assert kind() == ("foreign", (".hidden | name",))
    (data / "member").mkdir()
    assert kind()[0] == "etcd"
    fact = gather_facts(local_host(), data_dir=str(data)).data_dir
    assert (fact.mode, fact.owner, fact.mount_point) == (0o700, data.owner(), False)
    assert gather_facts(local_host(), data_dir="/proc").data_dir.mount_point
    assert gather_facts(local_host(), data_dir="/etc/passwd").data_dir.kind == "foreign"


def test_all_data_directories_are_listed_with_the_one_in_use(tmp_path: Path) -> None:
    """After a system was reinstalled, there is no state file: the newest data that was not replaced is used."""
    host = local_host(str(tmp_path))
    data, state = Path(host.paths.data_dir), Path(host.paths.state_file)
    files_by_dir = {
        "1": ["timeline.json", "member/wal/0.wal"],
        "2": ["timeline.json", "member/wal/0.wal", "start-empty"],
    }
    files_by_dir |= {"3": ["timeline.json", "replaced"], "4": ["prepared.json"], ".5.part": ["snapshot.db"]}
    for name, files in files_by_dir.items():
        for file in files:
            (data / name / file).parent.mkdir(parents=True, exist_ok=True)
            (data / name / file).write_text(name)
    data_dir = gather_facts(host).data_dir
    assert (data_dir.path, data_dir.kind, data_dir.has_wal) == (str(data / "2"), "etcd", True)
    flags_by_dir = {
        Path(directory.path).name: (directory.log, directory.prepared, directory.start_empty, directory.replaced)
        for directory in data_dir.all
    }
    assert flags_by_dir == {
        "1": (True, False, False, False),
        "2": (True, False, True, False),
        "3": (False, False, False, True),
        "4": (False, True, False, False),
        ".5.part": (False, True, False, False),
    }
    assert [directory.record for directory in data_dir.all] == ["", "1", "2", "3", "4"]
    state.parent.mkdir(parents=True, exist_ok=True)
    state.write_text(f"ETCD_DATA_DIR='{data}/1'\n")
    facts = gather_facts(host)
    assert (facts.data_dir.path, facts.state) == (str(data / "1"), state.read_text().rstrip())


def test_an_inaccessible_path_raises_access_denied(tmp_path: Path) -> None:
    closed_dir = tmp_path / "closed"
    closed_dir.mkdir(mode=0o000)
    host = local_host()
    query = FactQuery.for_host(host, user="nobody", stat=(f"{closed_dir}/file",), contents=())
    if os.getuid() != 0:
        with pytest.raises(AccessDenied, match="can't be read without root"), open_shell(host) as shell:
            read_host_facts(shell, query)
        return
    tmp_path.chmod(0o755)
    for parent in tmp_path.parents:
        if parent.stat().st_uid == os.getuid() and parent not in (Path("/"), Path("/tmp")):
            parent.chmod(parent.stat().st_mode | 0o011)
    for arguments in (
        query,
        replace(query, stat=frozenset(), data_dir=f"{closed_dir}/data"),
        replace(query, data_dir=str(closed_dir)),
    ):
        process = subprocess.run(
            ["sh", "-c", PRIVILEGE_FUNCTIONS + build_facts_script(arguments)],
            capture_output=True,
            check=True,
            user="nobody",
            env={"PATH": "/usr/bin:/bin"},
        )
        with pytest.raises(AccessDenied, match="can't be read without root"):
            parse_host_facts(arguments, process.stdout)


@pytest.mark.parametrize("main_code", [1, 3], ids=["exit", "core dump"])
def test_a_member_that_fails_is_known_to_fail_before_systemd_has_restarted_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, main_code: int
) -> None:
    """The real systemd can't be held at that moment; this one restarts the unit after the first query."""
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(
        f"#!/bin/sh\nprintf '%s\\n' LoadState=loaded ActiveState=activating MainPID=0 ExecMainCode={main_code}\n"
        'case "$*" in *NRestarts*) [ -e "$0.asked" ] && echo NRestarts=1 || echo NRestarts=0; : >"$0.asked" ;; esac\n'
    )
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert gather_facts(replace(local_host(), service="systemd")).service.exits


def test_the_etcd_version_and_missing_tools_are_reported(tmp_path: Path) -> None:
    binary = tmp_path / "etcd"
    binary.write_text("#!/bin/sh\necho 'etcd Version: 3.6.16'\necho 'Git SHA: x'\n")
    assert gather_facts(local_host(), etcd=str(binary)).etcd_version is None
    binary.chmod(0o755)
    assert gather_facts(local_host(), etcd=str(binary)).etcd_version == "3.6.16"
    binary.write_text("#!/bin/sh\nexit 1\n")
    assert gather_facts(local_host(), etcd=str(binary)).etcd_version is None


@pytest.fixture
def supervised_host(tmp_path: Path) -> Iterator[Host]:
    prefix = tmp_path / "m1"
    (prefix / "etc").mkdir(parents=True)
    program = "/usr/bin/env -i ETCD_NAME=m1 GOMAXPROCS=2 TOKEN=hidden /bin/sleep 1000"
    (prefix / "etc/supervisord.conf").write_text(
        f"[supervisord]\nlogfile={prefix}/var/log/supervisord.log\npidfile={prefix}/run/supervisord.pid\n"
        f"childlogdir={prefix}/var/log\ndirectory={prefix}\nsilent=true\n"
        f"[unix_http_server]\nfile={prefix}/run/s.sock\nchmod=0700\n"
        "[rpcinterface:supervisor]\nsupervisor.rpcinterface_factory=supervisor.rpcinterface:make_main_rpcinterface\n"
        f"[supervisorctl]\nserverurl=unix://{prefix}/run/s.sock\n"
        f"[program:etcd]\ncommand={program}\nautostart=true\nstartsecs=1\n"
    )
    yield local_host(str(prefix))
    pid = prefix / "run/supervisord.pid"
    if pid.exists():
        os.kill(int(pid.read_text()), 15)
        until = time.monotonic() + 10
        while pid.exists() and time.monotonic() < until:
            time.sleep(0.05)


def assert_answers_as_supervisorctl(host: Host) -> None:
    """Assert that our client answers our scripts' commands like supervisorctl, except for the uptime."""
    configuration = ("-c", f"{host.paths.prefix}/etc/supervisord.conf")
    for command in ("pid", "pid etcd", "status etcd", "status nobody", "start etcd", "stop nobody"):
        our_result, supervisorctl_result = (
            subprocess.run([*program, *configuration, *command.split()], capture_output=True, text=True, check=False)
            for program in (supervisorctl_command(host), (supervisor_program_path(host, "supervisorctl"),))
        )
        assert (
            our_result.stdout.partition("uptime")[0].split()
            == supervisorctl_result.stdout.partition("uptime")[0].split()
        )
        assert our_result.returncode == supervisorctl_result.returncode, command


def test_the_state_of_a_supervised_member_is_reported(supervised_host: Host) -> None:
    kind = get_host_kind(supervised_host)
    assert not gather_facts(local_host("/nowhere")).service.known
    with open_shell(supervised_host) as shell:
        assert gather_facts(supervised_host).service.active == "inactive"
        assert shell.run(kind.status_script()).text == "inactive 0 0"
        shell.run(kind.stop_script())
        shell.run(kind.start_script())
        shell.run(kind.start_script())
        wait_for(lambda: gather_facts(supervised_host).service.active == "active")
        service = gather_facts(supervised_host).service
        assert service.running
        assert (service.known, service.enabled) == (True, True)
        assert shell.run(kind.status_script()).text == f"active {service.main_pid} 0"
        assert service.environ == {"ETCD_NAME": "m1", "GOMAXPROCS": "2"}
        assert service.exe_replaced is False
        assert_answers_as_supervisorctl(supervised_host)
        shell.run(kind.restart_script(), timeout=90)
        new_service = gather_facts(supervised_host).service
        assert new_service.running
        assert new_service.main_pid != service.main_pid
        conf = Path(supervised_host.paths.prefix) / "etc/supervisord.conf"
        conf.write_text(conf.read_text().replace("GOMAXPROCS=2", "GOMAXPROCS=3"))
        shell.run(kind.restart_script(), timeout=90)
        assert gather_facts(supervised_host).service.environ == {"ETCD_NAME": "m1", "GOMAXPROCS": "3"}
        shell.run(kind.stop_script(), timeout=90)
        assert not gather_facts(supervised_host).service.running
        shell.run(kind.stop_script(), timeout=90)
