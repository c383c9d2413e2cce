"""Root's scripts use the files of another tool's member, and never give its process root's rights."""

import base64
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from deployments.cli import discover
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.gather import FactQuery, build_facts_script
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.settings.sources import parse_member_settings
from tasks.machines.ssh.shell import Shell
from tests.support.existing_clusters.etcdadm import EtcdadmAuthority
from tests.support.hosts.hostile_user import (
    SECRET,
    SHELLS,
    USER,
    HostileHost,
    create_hostile_host,
    give_to_user,
    write_file,
)
from tests.support.ports import free_port
from tests.support.skips import NOT_RUN

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason=f"{NOT_RUN}needs root")


@pytest.fixture(params=SHELLS)
def machine(request: pytest.FixtureRequest) -> Iterator[HostileHost]:
    with create_hostile_host(request.param) as machine:
        yield machine


@contextmanager
def run_impostor(machine: HostileHost, **settings: str) -> Iterator[tuple[int, Path]]:
    """Run a program of the user that looks like etcd. Yields its process, and its file, which has no access time."""
    program = machine.data / "etcd"
    shutil.copy("/bin/cat", program)
    give_to_user(program)
    environ = {"ETCD_LISTEN_CLIENT_URLS": f"https://127.0.0.1:{machine.host.client_port}", **settings}
    with subprocess.Popen([program], env=environ, user=USER, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin
        assert process.stdout
        process.stdin.write(b"\n")
        process.stdin.flush()
        process.stdout.readline()
        os.utime(program, (0, 1))
        yield process.pid, program


def define_unit_with_main_process(pid: int) -> str:
    """Return a shell function that stands in for systemd, which this machine may not have."""
    answer = f"case $* in *MainPID*--value*) echo {pid} ;; *MainPID*) echo ActiveState=active MainPID={pid} ;; esac"
    return f"systemctl() {{ {answer}; }}\n"


@pytest.mark.parametrize(
    ("service", "existing"), [("systemd", "etcd-flows-test-none.service"), ("static-pod", "/nowhere/etcd.yaml")]
)
def test_a_process_is_not_the_member_because_of_its_name(machine: HostileHost, service: Any, existing: str) -> None:
    host = replace(machine.host, service=service, existing=existing)
    with run_impostor(machine):
        assert Shell(host).run('etcd_find; echo "$etcd_pid"').text == "0"


@pytest.mark.parametrize("script", ["etcd_find; etcd_version; member_etcdctl version", "stop"])
def test_a_member_that_has_become_another_program_is_not_run_by_root(machine: HostileHost, script: str) -> None:
    if script == "stop":
        script = get_host_kind(machine.with_existing_setup).hold_script(kill_after=0.1)
    write_file(machine.data / "etcdctl", f"#!/bin/sh\ntouch {machine.secrets}/ran\n", 0o755)
    with run_impostor(machine) as (pid, program):
        output = Shell(machine.with_existing_setup).run(define_unit_with_main_process(pid) + script, check=False)
        assert program.stat().st_atime == 0, output
    assert not (machine.secrets / "ran").exists()


@pytest.mark.parametrize("reader", ["facts", "settings", "etcdctl"])
@pytest.mark.parametrize("name", ["file", "link"])
def test_the_files_that_a_member_names_are_read_with_its_rights(machine: HostileHost, reader: str, name: str) -> None:
    write_file(machine.secrets / "file", b"name: " + SECRET, 0o600)
    write_file(Path(machine.host.paths.install_dir, "etcdctl"), '#!/bin/sh\ncat "${1#*=}" "${2#*=}"\n', 0o755)
    machine.plant_link("link", machine.secrets)
    path = str(machine.secrets / "file" if name == "file" else machine.data / "link/file")
    settings = dict.fromkeys(("ETCD_TRUSTED_CA_FILE", "ETCD_CERT_FILE", "ETCD_KEY_FILE"), path)
    query = FactQuery.for_host(machine.with_existing_setup, user=USER, stat=(), contents=("/nowhere/ca.crt",))
    script, marker = build_facts_script(query), base64.b64encode(b"name: " + SECRET)
    if reader == "settings":
        settings, script = {"ETCD_CONFIG_FILE": path}, 'require_settings running; echo "$etcd_sources"'
    if reader == "etcdctl":
        script, marker = "require_settings running; member_etcdctl version", SECRET
    with run_impostor(machine, **settings) as (pid, _):
        script = define_unit_with_main_process(pid) + script
        assert marker not in Shell(machine.with_existing_setup).run(script, check=False).stdout
        (machine.secrets / "file").chmod(0o644)
        assert marker in Shell(machine.with_existing_setup).run(script, check=False).stdout


def test_the_environment_file_of_another_tool_is_parsed_as_systemd_does(machine: HostileHost) -> None:
    command = f"$(touch {machine.secrets}/ran)"
    lines = [
        "# ETCD_COMMENT=1",
        f"touch {machine.secrets}/ran",
        f'ETCD_NAME="{command}"',
        "  ETCD_DATA_DIR = /my data ",
        "ETCD_INITIAL_CLUSTER=a=https://a:2380,\\",
        "b=https://b:2380",
        "ARGS='--snapshot-count 5",
        "  --client-cert-auth'",
    ]
    write_file(machine.data / "etcd.env", "\n".join(lines))
    write_file(
        machine.root / "systemctl",
        f"""#!/bin/sh
cat <<'END'
EnvironmentFiles={machine.data}/etcd.env (ignore_errors=no)
Environment=ETCD_NAME=unused "ETCD_CORS=a b" LEVEL=warn
ExecStart={{ path=/etcd ; argv[]=/etcd $ARGS --log-level=${{LEVEL}} ; ignore_errors=no ; start_time=[n/a] }}
END
""",
        0o755,
    )
    output = Shell(machine.with_existing_setup).run(f"PATH={machine.root}:$PATH; print_start_sources")
    settings = parse_member_settings(FactLines(output.stdout)).next
    assert settings
    assert not (machine.secrets / "ran").exists()
    assert settings.values == {
        "ETCD_NAME": command,
        "ETCD_CORS": "a b",
        "ETCD_DATA_DIR": "/my data",
        "ETCD_INITIAL_CLUSTER": "a=https://a:2380,b=https://b:2380",
        "ETCD_SNAPSHOT_COUNT": "5",
        "ETCD_CLIENT_CERT_AUTH": "true",
        "ETCD_LOG_LEVEL": "warn",
    }


#: Settings of a member, in addition to its certificate; they name files in its working directory.
TLS_SETTINGS = {
    "no CA for clients": {},
    "relative paths": {"ETCD_TRUSTED_CA_FILE": "ca.crt"},
    "a certificate of its own as a client": {
        "ETCD_TRUSTED_CA_FILE": "other-ca.crt",
        "ETCD_CLIENT_CERT_FILE": "client.crt",
        "ETCD_CLIENT_KEY_FILE": "client.key",
    },
}


@pytest.mark.parametrize("setup", TLS_SETTINGS)
def test_etcdctl_reaches_a_member_that_reads_its_keys_through_a_group(
    machine: HostileHost, etcd_binaries: Callable[[], Path], setup: str
) -> None:
    ca, other_ca, url = EtcdadmAuthority(), EtcdadmAuthority(), f"https://127.0.0.1:{free_port()}"
    names = ("ca.crt", "other-ca.crt", "server.crt", "server.key", "client.crt", "client.key")
    pems = (ca.cert, other_ca.cert, *ca.leaf("server", "a", "127.0.0.1"), *other_ca.leaf("peer", "a", "127.0.0.1"))
    for name, pem in zip(names, pems, strict=True):
        write_file(machine.data / name, pem, 0o640)
        shutil.chown(machine.data / name, "root", "bin")
    for name in ("etcd", "etcdctl"):
        shutil.copy(etcd_binaries() / name, machine.host.paths.install_dir)
    settings = {"ETCD_CERT_FILE": "server.crt", "ETCD_KEY_FILE": "server.key", **TLS_SETTINGS[setup]}
    if setup != "relative paths":
        settings = {name: str(machine.data / file) for name, file in settings.items()}
    settings |= dict.fromkeys(("ETCD_LISTEN_CLIENT_URLS", "ETCD_ADVERTISE_CLIENT_URLS"), url)
    settings["ETCD_LISTEN_PEER_URLS"] = f"http://127.0.0.1:{free_port()}"
    shell = Shell(replace(machine.with_existing_setup, client_port=int(url.rpartition(":")[2])))
    with subprocess.Popen(
        [f"{machine.host.paths.install_dir}/etcd"], env=settings, cwd=machine.data, stderr=subprocess.PIPE,
        user=USER, group=USER, extra_groups=["bin"],
    ) as process:  # fmt: skip
        try:
            assert any(b"serving client traffic" in line for line in process.stderr or ())
            script = f"{define_unit_with_main_process(process.pid)}require_settings running\n"
            script += f"member_etcdctl --endpoints={url} put a b"
            assert shell.run(script).text == "OK"
        finally:
            process.kill()


@pytest.mark.parametrize("key_mode", [0o644, 0o600])
def test_init_takes_a_client_certificate_whole_or_not_at_all(
    machine: HostileHost, monkeypatch: pytest.MonkeyPatch, key_mode: int
) -> None:
    """The CA's file has two certificates, and no file ends with a newline."""
    contents = {"ca.crt": "BEGIN old\nBEGIN new", "client.crt": "BEGIN certificate", "client.key": "BEGIN key"}
    for name, content in contents.items():
        write_file(machine.secrets / name, content, key_mode if name == "client.key" else 0o644)
    with run_impostor(machine, ETCD_TRUSTED_CA_FILE=str(machine.secrets / "ca.crt")) as (pid, _):
        monkeypatch.setattr(
            discover, "_FIND_ETCD_SCRIPT", f'etcd_is_member() {{ [ "$1" = {pid} ]; }}; require_settings running\n'
        )
        pems = discover.fetch_existing_client_cert(machine.host)
    assert pems == (tuple(f"{content}\n" for content in contents.values()) if key_mode == 0o644 else ())
