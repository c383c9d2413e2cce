"""The command line and what standard input carries, run by real shells without any host."""

import io
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tasks.errors import InputError
from tasks.machines.ssh import scripts

ROOT = Path(__file__).parents[3]
#: Makes the scripts of several modules after the files have been replaced by those of another version.
UPGRADED = """
from pathlib import Path
from types import SimpleNamespace
from tasks.machines.hosts import gather
from tasks.machines.preflight import connectivity, probe
from tasks.machines.hosts.kinds import get_host_kind
files = sorted(Path("tasks").rglob("*.sh"))
for file in files:
    file.write_text("another version")
paths = SimpleNamespace(data_dir="/data", state_file="/state", install_dir="/bin", prefix="")
member = {"name": "h", "peer_port": 2380, "client_port": 2379, "service": "systemd", "existing": "etcd.service"}
kind = get_host_kind(type("Host", (), {"paths": paths, **member})())
query = gather.FactQuery("h", frozenset(), frozenset(), "/data", "/etcd", "etcd", kind)
made = [gather.build_facts_script(query), connectivity.connectivity_script(()), probe.listening_sockets_script([2379])]
made.append(kind.prelude_script())
assert files
assert "another version" not in "".join(made)
"""


def join_chunks(pieces: Iterable[bytes]) -> bytes:
    return b"".join(piece for piece in pieces if not isinstance(piece, scripts.WaitForOutput))


def test_nothing_of_the_script_is_in_the_command_line() -> None:
    command = scripts.build_remote_command("m", 60, sudo=True, sudo_password=True)
    assert command == scripts.build_remote_command("m", 60, sudo=True, sudo_password=True)
    assert "sudo -k -S -p '' -- timeout -k 5 60.000 " in command
    assert "sudo -n -- " in scripts.build_remote_command("m", 60, sudo=True, sudo_password=False)
    assert "sudo" not in scripts.build_remote_command("m", 60, sudo=False, sudo_password=False)
    assert "\\" not in command, "fish and csh treat it differently inside quotes"


@pytest.mark.parametrize("login_shell", ["sh", "bash", "dash", "csh", "tcsh", "fish", "zsh"])
def test_any_login_shell_runs_the_script(login_shell: str) -> None:
    shell = shutil.which(login_shell)
    if shell is None:
        pytest.skip(f"no {login_shell} here")
    command = scripts.build_remote_command("mark", 10, sudo=False, sudo_password=False)
    data = join_chunks(scripts.build_script_stdin("mark", "cat; exit 4", [b"x\0y"], b"not needed"))
    process = subprocess.run([shell, "-c", command], input=data, capture_output=True, check=False)
    assert (process.returncode, scripts.extract_script_output("mark", process.stdout)) == (4, b"x\0y")


def test_variables_exported_by_a_profile_do_not_affect_scripts(tmp_path: Path) -> None:
    """Options after operands, sizes in blocks, and variables that etcdctl does not take next to flags."""
    (tmp_path / "one").write_text("x" * 5000)
    exported = {"POSIXLY_CORRECT": "1", "BLOCK_SIZE": "1M", "ETCDCTL_ENDPOINTS": "https://other:2379", "KEPT": "kept"}
    script = 'ls one -s --block-size=1 >/dev/null; ls -s one; env | grep -c "^ETCDCTL_" || :; echo "$KEPT"'
    payload = join_chunks(scripts.build_script_stdin("mark", script, [], None))
    command = scripts.build_remote_command("mark", 10, sudo=False, sudo_password=False)
    environ = {"PATH": os.environ["PATH"], **exported}
    process = subprocess.run(["sh", "-c", command], input=payload, capture_output=True, env=environ, cwd=tmp_path)
    output = scripts.extract_script_output("mark", process.stdout)
    assert output is not None
    assert process.returncode == 0, process.stderr
    blocks, *rest = output.split()
    assert int(blocks) >= 4, "KiB"
    assert rest == [b"one", b"0", b"kept"]


@settings(max_examples=40)
@given(
    st.binary(max_size=300), st.text(alphabet=st.characters(exclude_characters="\0\n\r", codec="utf-8"), max_size=40)
)
def test_stdin_data_and_variables_arrive_unchanged(data: bytes, text: str) -> None:
    command = scripts.build_remote_command("mark", 10, sudo=False, sudo_password=False)
    payload = join_chunks(
        scripts.build_script_stdin("mark", f"{scripts.shell_assignments(t=text)}printf '%s|' \"$t\"; cat", [data], None)
    )
    process = subprocess.run(["sh", "-c", command], input=payload, capture_output=True, check=True)
    assert scripts.extract_script_output("mark", process.stdout) == text.encode() + b"|" + data


@settings(max_examples=25)
@given(st.data())
def test_a_truncated_script_does_not_run(data: st.DataObject) -> None:
    stdin = join_chunks(scripts.build_script_stdin("mark", "echo ran\n", [], None))
    part = stdin[: data.draw(st.integers(0, len(stdin) - 1))]
    command = scripts.build_remote_command("mark", 10, sudo=False, sudo_password=False)
    process = subprocess.run(["sh", "-c", command], input=part, capture_output=True, check=False)
    assert process.returncode == scripts.EXIT_SCRIPT_INCOMPLETE
    assert scripts.extract_script_output("mark", process.stdout) is None


def test_data_from_files_and_bytes_is_sent_in_chunks() -> None:
    big = bytes(3 * scripts.STDIN_CHUNK_BYTES + 1)
    pieces = list(scripts.build_script_stdin("m", "", [io.BytesIO(big), big, bytearray(b"z")], None))
    assert max(map(len, pieces)) <= scripts.STDIN_CHUNK_BYTES
    assert b"".join(pieces).endswith(big + big + b"z")


def test_the_sudo_password_is_sent_first_and_only_once() -> None:
    data = join_chunks(scripts.build_script_stdin("m", "true", [], b"pa ss"))
    assert data.startswith(b"pa ss\nm\n")
    assert data.count(b"pa ss") == 1
    pieces = list(scripts.build_script_stdin("m", "true", [], b"pa ss"))
    assert isinstance(pieces[1], scripts.WaitForOutput), "nothing follows a password before it was taken"
    assert not any(
        isinstance(piece, scripts.WaitForOutput) for piece in scripts.build_script_stdin("m", "true", [], None)
    )


def test_output_before_the_marker_is_dropped() -> None:
    assert scripts.extract_script_output("m", b"Welcome\nm\nm\nout\nm\n") == b"out\nm\n"
    assert scripts.extract_script_output("m", b"Welcome\nm\n") is None
    assert scripts.extract_script_output("m", b"Welcome\n") is None


def test_a_script_with_a_nul_byte_is_refused() -> None:
    with pytest.raises(InputError):
        scripts.build_script_stdin("m", "a\0b", [], None)


def test_an_upgrade_does_not_change_the_scripts_of_a_running_flow(tmp_path: Path) -> None:
    """Its parsers stay those of the version that it has imported."""
    shutil.copytree(ROOT / "tasks", tmp_path / "tasks", ignore=shutil.ignore_patterns("__pycache__"))
    environ = {**os.environ, "PYTHONPATH": str(tmp_path)}
    subprocess.run([sys.executable, "-c", UPGRADED], cwd=tmp_path, env=environ, check=True, timeout=120)
