"""Running scripts and writing files through a real sshd and on this machine."""

import contextlib
import os
import signal
import socket
import stat
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Host
from tasks.base.config.secrets import SecretRef
from tasks.errors import AccessDenied, CommandFailed, CommandTimeout, InputError, TransientHostError
from tasks.machines.ssh import pool, scripts
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import FileWrite, Shell, close_all_connections, open_shell
from tests.support.ssh.sshd import Sshd, local_host

pytestmark = pytest.mark.component

EVERY_BYTE = bytes(range(256)) * 20_000


@pytest.fixture(params=["ssh", "openssh", "local"])
def shell(request: pytest.FixtureRequest) -> Iterator[Shell]:
    if request.param == "openssh":
        host = request.getfixturevalue("ssh_client").add_host(request.getfixturevalue("sshd"))
    else:
        host = request.getfixturevalue("sshd").host() if request.param == "ssh" else local_host()
    with open_shell(host) as shell:
        yield shell


def names_in(directory: Path) -> list[str]:
    return sorted(entry.name for entry in directory.iterdir())


def find_processes(words: str) -> list[int]:
    pids = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            if entry.name.isdigit() and words.encode() in (entry / "cmdline").read_bytes().replace(b"\0", b" "):
                pids.append(int(entry.name))
    return pids


def wait_for(condition: Callable[[], object], seconds: float = 25.0) -> None:
    until = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < until, "did not happen in time"
        time.sleep(0.02)


def test_output_and_exit_code_are_returned_unchanged(shell: Shell) -> None:
    output = shell.run("echo complaint >&2; cat; exit 7", stdin=[EVERY_BYTE], check=False)
    assert (output.code, output.stdout, output.stderr) == (7, EVERY_BYTE, "complaint\n")


@pytest.mark.parametrize("stream", ["", " >&2"])
def test_a_host_cannot_fill_the_memory(shell: Shell, stream: str) -> None:
    started = time.monotonic()
    with pytest.raises(CommandFailed, match="printed more than 32 MiB, and was stopped"):
        shell.run(f"cat /dev/zero{stream}", check=False)
    assert time.monotonic() - started < 30
    assert shell.run("echo still there").text == "still there"


def test_a_host_can_not_write_to_the_terminal(shell: Shell) -> None:
    clear = r"printf 'a\033[2J\302\233b\r\n\tc'"
    output = shell.run(f"{clear}; {clear} >&2; exit 1", check=False)
    assert output.text == output.stderr == "a\ufffd[2J\ufffdb\ufffd\n\tc"
    with pytest.raises(CommandFailed) as excinfo:
        shell.run(f"{clear} >&2; exit 1")
    assert "\033" not in str(excinfo.value)


def test_stdin_data_reaches_the_script_unchanged(shell: Shell) -> None:
    output = shell.run('a=$(head -c 3); b=$(head -c 4); echo "$b$a"; cat', stdin=[b"abc", b"defg", b"rest"])
    assert output.stdout == b"defgabc\nrest"


def test_scripts_stop_at_the_first_failure_and_at_unset_variables(shell: Shell) -> None:
    with pytest.raises(CommandFailed, match="trying it failed with exit code 1"):
        shell.run("false; echo not reached", what="trying it")
    with pytest.raises(CommandFailed):
        shell.run('echo "$no_such_variable"')
    with pytest.raises(CommandFailed, match="exit code 127: a required program is missing"):
        shell.run("no-such-program 2>/dev/null")


def test_new_files_are_private(shell: Shell) -> None:
    assert shell.run("umask").text == "0077"


def test_a_script_may_contain_any_text(shell: Shell) -> None:
    text = "größe 'quoted' \"twice\" \\ back $dollar `tick` !bang"
    assert shell.run(f"cat <<'EOF'\n{text}\nEOF\n\n\n").text == text


def test_a_command_that_ends_early_does_not_hang(shell: Shell) -> None:
    started = time.monotonic()
    assert shell.run("exit 0", stdin=(bytes(1 << 20) for _ in range(64))).ok
    assert time.monotonic() - started < 40


def test_a_source_that_fails_stops_the_command(shell: Shell) -> None:
    def broken() -> Iterator[bytes]:
        yield b"some"
        raise InputError("the source broke")

    with pytest.raises(InputError, match="the source broke"):
        shell.run("cat >/dev/null; sleep 30", stdin=broken())
    assert shell.run("echo on").text == "on"


def test_timeout_leaves_no_orphan(shell: Shell) -> None:
    started = time.monotonic()
    with pytest.raises(TransientHostError, match="within 1 s"):
        shell.run("sleep 31.4159 & sleep 31.4159; true", timeout=1)
    assert time.monotonic() - started < 25
    wait_for(lambda: not find_processes("31.4159"))


def test_files_are_written_with_their_content_and_mode(shell: Shell, tmp_path: Path) -> None:
    names = ["plain", "it's $(odd) 'name'", "-dash", "new/dir/file"]
    files = [FileWrite(f"{tmp_path}/d/{name}", EVERY_BYTE + name.encode(), 0o640) for name in names]
    shell.write_files([*files, FileWrite(f"{tmp_path}/d/empty", b"", 0o600)])
    for file in files:
        assert Path(file.path).read_bytes() == file.content
        assert stat.S_IMODE(Path(file.path).stat().st_mode) == 0o640
    assert names_in(tmp_path / "d") == sorted(["plain", "it's $(odd) 'name'", "-dash", "new", "empty"])
    assert stat.S_IMODE((tmp_path / "d/new/dir").stat().st_mode) == 0o755


def test_write_replaces_links_and_old_temporaries_but_no_directory(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "victim").write_text("untouched")
    (tmp_path / "link").symlink_to(tmp_path / "victim")
    (tmp_path / "dir").mkdir()
    (tmp_path / "dirlink").symlink_to(tmp_path / "dir")
    (tmp_path / ".link.etcd-flows-abcdefgh").write_text("left by a killed run")
    shell.write_files([FileWrite(f"{tmp_path}/{name}", b"new", 0o644) for name in ("link", "dirlink")])
    assert (tmp_path / "victim").read_text() == "untouched"
    assert not (tmp_path / "link").is_symlink()
    assert (tmp_path / "dirlink").is_file()
    with pytest.raises(CommandFailed, match="is a directory"):
        shell.write_files([FileWrite(f"{tmp_path}/dir", b"new", 0o644)])
    assert names_in(tmp_path) == sorted(
        {"victim", "link", "dir", "dirlink"} | ({"sshd"} if (tmp_path / "sshd").exists() else set())
    )


def test_owner_that_does_not_exist_leaves_nothing(shell: Shell, tmp_path: Path) -> None:
    if os.getuid() != 0:
        pytest.skip("only root changes owners")
    target = tmp_path / "d" / "file"
    with pytest.raises(CommandFailed, match="no-such-user"):
        shell.write_files([FileWrite(str(target), b"x", 0o600, "no-such-user", "root")])
    assert names_in(target.parent) == []
    shell.write_files([FileWrite(str(target), b"x", 0o640, "root", "nogroup")])
    assert target.group() == "nogroup"


def test_content_and_script_are_never_in_a_command_line(shell: Shell, tmp_path: Path) -> None:
    canary = "canary-4711"
    matching_pids: list[int] = []
    stop = threading.Event()

    def watch() -> None:
        while not stop.is_set():
            matching_pids.extend(find_processes(canary))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        for number in range(5):
            shell.write_files([FileWrite(f"{tmp_path}/secret{number}", canary.encode() * 1000, 0o600)])
        shell.run(f"x={canary}; sleep 0.3")
    finally:
        stop.set()
        watcher.join()
    assert matching_pids == []


def test_a_connection_cut_during_a_write_leaves_no_partial_file(sshd: Sshd, tmp_path: Path) -> None:
    target = tmp_path / "d" / "file"
    target.parent.mkdir()
    target.write_text("old")
    staged = threading.Event()

    def cut_when_staged() -> None:
        wait_for(lambda: len(names_in(target.parent)) > 1)
        staged.set()
        sshd.kill_sessions()

    cutter = threading.Thread(target=cut_when_staged)
    cutter.start()
    with open_shell(sshd.host()) as shell, pytest.raises(TransientHostError) as excinfo:
        shell.write_files([FileWrite(str(target), bytes(400 << 20), 0o600)])
    cutter.join()
    assert staged.is_set()
    assert "may have run" in str(excinfo.value.state)
    wait_for(lambda: names_in(target.parent) == ["file"])
    assert target.read_text() == "old"


def test_half_a_script_is_not_run(shell: Shell, tmp_path: Path) -> None:

    evidence = tmp_path / "ran"
    real = scripts.build_script_stdin("m", f"touch {evidence}\n" + "# filler\n" * 10, [], None)
    complete_input = b"".join(real)
    for length in (0, 5, len(complete_input) // 2, len(complete_input) - 1):

        def cut(mark: str, *_: object, part: bytes = complete_input[:length]) -> Iterator[bytes]:
            return iter([part.replace(b"m\n", mark.encode() + b"\n", 1)])

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(scripts, "build_script_stdin", cut)
            with pytest.raises(TransientHostError, match="the script arrived incomplete"):
                shell.run("unused")
    assert not evidence.exists()


def test_connection_cut_between_commands_is_opened_again(sshd: Sshd) -> None:
    with open_shell(sshd.host()) as shell:
        first = shell.run("echo $PPID").text
        sshd.kill_sessions()
        assert shell.run("echo $PPID").text != first


def test_a_connection_cut_during_a_command_is_a_transient_error(sshd: Sshd) -> None:
    with open_shell(sshd.host()) as shell:
        shell.run("true")
        started = time.monotonic()
        with pytest.raises(TransientHostError) as excinfo:
            shell.run(f"{sshd.kill_sessions_command()}; sleep 20.002")
        assert time.monotonic() - started < 15
        assert "may have run" in str(excinfo.value.state)
        assert shell.run("echo back").text == "back"
    for pid in find_processes("20.002"):
        os.kill(pid, signal.SIGKILL)


def test_a_command_ends_at_its_deadline_after_its_connection_was_cut(sshd: Sshd) -> None:
    with open_shell(sshd.host()) as shell:
        shell.run("true")
        with pytest.raises(TransientHostError):
            shell.run("sleep 21.003", timeout=2)
    wait_for(lambda: not find_processes("21.003"), 6)


def test_the_shell_recovers_from_a_server_that_hung_between_commands(sshd: Sshd) -> None:
    with open_shell(sshd.host(connect_timeout=2.0)) as shell:
        shell.run("true")
        sshd.kill_sessions(signal.SIGSTOP)
        started = time.monotonic()
        assert shell.run("echo back").text == "back"
        assert time.monotonic() - started < 30


def test_a_server_that_hangs_during_a_command_is_a_transient_error(sshd: Sshd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tasks.machines.ssh.shell.TIMEOUT_GRACE_SECONDS", 1.0)
    monkeypatch.setattr("tasks.machines.ssh.runner.RESPONSE_SECONDS", 1.0)
    with open_shell(sshd.host()) as shell:
        shell.run("true")
        started = time.monotonic()
        with pytest.raises(TransientHostError, match="no response within 4 s") as excinfo:
            shell.run(f"{sshd.kill_sessions_command(signal.SIGSTOP)}; echo done", timeout=3)
        assert is_transient_host_error(excinfo.value), "it may have been the network"
        assert time.monotonic() - started < 20
        assert shell.run("echo back").text == "back"


@pytest.mark.parametrize("sessions", [1, 10])
def test_a_command_that_hangs_is_not_repeated(
    make_sshd: Callable[..., Sshd], monkeypatch: pytest.MonkeyPatch, sessions: int
) -> None:
    """Not even the host can end a process that waits for a broken disk."""
    sshd = make_sshd(options=(f"MaxSessions {sessions}",))
    sshd.write_known_hosts()
    monkeypatch.setattr("tasks.machines.ssh.shell.TIMEOUT_GRACE_SECONDS", -2.0)
    with open_shell(sshd.host()) as shell, pytest.raises(CommandTimeout, match="did not end within 1 s") as excinfo:
        shell.run("sleep 3", timeout=3)
    assert not is_transient_host_error(excinfo.value)


def test_a_shell_reconnects_after_all_connections_were_closed(sshd: Sshd) -> None:
    with open_shell(sshd.host()) as shell:
        shell.run("true")
        close_all_connections()
        wait_for(lambda: not sshd.sessions())
        assert shell.run("echo back").text == "back"


def test_a_connection_is_closed_only_once_nobody_uses_it(sshd: Sshd) -> None:
    """One flow or task may end while another one still runs in the same process."""
    with pool.keep_connections_open(), open_shell(sshd.host()) as shell:
        shell.run("true")
        with pool.reserve_connection(shell.host) as connection:
            link = connection.link
        pool.close_unused_connections()
        assert link is not None
        assert link.is_alive
    pool.close_unused_connections()
    wait_for(lambda: not sshd.sessions())


def test_the_end_of_a_run_does_not_wait_for_a_login(sshd: Sshd) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent_server, ThreadPoolExecutor() as threads:
        host = sshd.host(port=silent_server.getsockname()[1], connect_timeout=4.5)
        command = threads.submit(Shell(host).run, "true")
        with silent_server.accept()[0]:
            close_all_connections()
            assert not wait([command], 0.1).done


def test_threads_share_one_connection_and_one_session(make_sshd: Callable[..., Sshd]) -> None:
    sshd = make_sshd(options=("MaxSessions 1",))
    sshd.write_known_hosts()
    outputs: list[str] = []

    def work(number: int) -> None:
        with open_shell(sshd.host()) as shell:
            outputs.extend(shell.run(f"echo {number}.{turn}").text for turn in range(5))

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert sorted(outputs) == sorted(f"{number}.{turn}" for number in range(8) for turn in range(5))
    assert (sshd.directory / "log").read_text().count("Accepted publickey") == 1


def test_a_connection_is_renewed_after_its_byte_limit(sshd: Sshd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "RECONNECT_AFTER_BYTES", 1 << 20)
    with open_shell(sshd.host()) as shell:
        shell.run("cat >/dev/null", stdin=[bytes(2 << 20)])
        shell.run("true")
        shell.run("true")
    assert (sshd.directory / "log").read_text().count("Accepted publickey") == 2


def test_noise_of_the_login_shell_is_not_output(sshd: Sshd, tmp_path: Path) -> None:
    noisy = sshd.directory / "authorized"
    noisy.write_text(f'command="echo Welcome; exec /bin/sh -c \\"$SSH_ORIGINAL_COMMAND\\"" {noisy.read_text()}')
    with open_shell(sshd.host()) as shell:
        assert shell.run("echo only this").stdout == b"only this\n"


def test_a_login_that_cannot_run_commands_is_reported(sshd: Sshd) -> None:
    authorized = sshd.directory / "authorized"
    authorized.write_text(f'command="echo This account is not available." {authorized.read_text()}')
    with open_shell(sshd.host()) as shell, pytest.raises(CommandFailed, match="could not start a script"):
        shell.run("true")


FAKE_SUDO = """#!/bin/sh
# Reads the password one character at a time, as sudo -S does, unless it is not needed.
echo "$@" >>{log}
case " $* " in
  *" -S "*) [ -e {nopasswd} ] || { IFS= read -r given; [ "$given" = "s3cret pass" ] || {
      echo "Sorry, try again." >&2
      IFS= read -r given && echo "second try: $given" >>{log}
      echo "sudo: 1 incorrect password attempt" >&2; exit 1; }; } ;;
  *" -n "*) [ -e {nopasswd} ] || { echo "sudo: a password is required" >&2; exit 1; } ;;
esac
while [ "$1" != -- ]; do shift; done
shift
exec "$@"
"""


@pytest.fixture(params=["ssh", "local"])
def sudo_host(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    """A host with a fake sudo; the login must not appear to be root."""
    bin_dir = tmp_path / "bin"
    bin_dir.mkdir()
    script = FAKE_SUDO.replace("{log}", str(tmp_path / "log")).replace("{nopasswd}", str(tmp_path / "nopasswd"))
    (bin_dir / "sudo").write_text(script)
    (bin_dir / "sudo").chmod(0o755)
    monkeypatch.setenv("SUDO_SECRET", "s3cret pass")
    monkeypatch.setattr(Shell, "_needs_sudo", lambda self: True)
    if request.param == "local":
        monkeypatch.setenv("PATH", f"{bin_dir}:{os.environ['PATH']}")
        host = local_host()
    else:
        path = f"PATH={bin_dir}:/usr/bin:/bin"
        server: Sshd = request.getfixturevalue("make_sshd")(options=(f"SetEnv {path}",))
        server.write_known_hosts()
        host = server.host()
    return replace(host, ssh=host.ssh.replace(sudo="auto"))


def with_password(host: Host) -> Host:
    return replace(host, ssh=host.ssh.replace(sudo_password=SecretRef("env", "SUDO_SECRET")))


@pytest.mark.parametrize("nopasswd", [False, True])
def test_the_sudo_password_never_reaches_the_script(sudo_host: Host, tmp_path: Path, nopasswd: bool) -> None:
    if nopasswd:
        (tmp_path / "nopasswd").touch()
    with open_shell(with_password(sudo_host)) as shell:
        assert shell.run("cat", stdin=[EVERY_BYTE]).stdout == EVERY_BYTE
        assert shell.run("cat").stdout == b""
    log = (tmp_path / "log").read_text()
    assert "-S" in log
    assert "s3cret" not in log


def test_sudo_without_a_password_works_only_if_none_is_required(sudo_host: Host, tmp_path: Path) -> None:
    with open_shell(sudo_host) as shell:
        with pytest.raises(AccessDenied, match="none is configured") as excinfo:
            shell.run("true")
        assert "sudo_password" in str(excinfo.value.remedy)
        (tmp_path / "nopasswd").touch()
        assert shell.run("echo yes").text == "yes"


def test_a_wrong_sudo_password_is_tried_once_and_not_printed(
    sudo_host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_SECRET", "guess")
    with open_shell(with_password(sudo_host)) as shell, pytest.raises(AccessDenied) as excinfo:
        shell.run("true", stdin=[bytes(8 << 20)])
    assert "refused the password" in str(excinfo.value)
    assert "second try" not in (tmp_path / "log").read_text(), "more failures than one lock accounts (pam_faillock)"
    assert "guess" not in str(excinfo.value)
