"""A tunnel through a real sshd to a local port of a host."""

import contextlib
import hashlib
import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tasks.errors import AccessDenied, HostUnreachable
from tasks.machines.ssh import pool
from tasks.machines.ssh.shell import Shell, close_all_connections
from tasks.machines.ssh.tunnel import open_socket_via_host, open_ssh_tunnel
from tests.lab.system import wait_until
from tests.support.ports import free_port
from tests.support.ssh.sshd import Sshd

pytestmark = pytest.mark.component
DATA = os.urandom(3 << 20)


@contextlib.contextmanager
def digest_server() -> Iterator[int]:
    """A server that responds with the SHA-256 of the received data, once the client has closed its side."""

    def answer(client: socket.socket) -> None:
        with client, contextlib.suppress(OSError):
            digest = hashlib.sha256()
            while piece := client.recv(1 << 16):
                digest.update(piece)
            client.sendall(digest.hexdigest().encode())

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=answer, args=(server.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        yield server.getsockname()[1]
        server.shutdown(socket.SHUT_RDWR)


def request_digest(path: Path) -> str:
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(60)
        client.connect(str(path))
        client.sendall(DATA)
        client.shutdown(socket.SHUT_WR)
        return client.makefile().read()


def count_logins(sshd: Sshd) -> int:
    return (sshd.directory / "log").read_text().count("Accepted publickey")


def test_bytes_pass_both_ways_and_a_broken_connection_is_reopened(sshd: Sshd, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = hashlib.sha256(DATA).hexdigest()
    with digest_server() as port, open_ssh_tunnel(sshd.host(), "127.0.0.1", port) as path:
        assert path.parent.stat().st_mode & 0o077 == 0, "other users could connect"
        assert request_digest(path) == expected
        sshd.kill_sessions()
        with contextlib.suppress(OSError):  # it may not have been noticed yet
            request_digest(path)
        assert request_digest(path) == expected
        monkeypatch.setattr(pool, "RECONNECT_AFTER_BYTES", 1 << 20)
        before = count_logins(sshd)
        assert request_digest(path) == expected
        assert count_logins(sshd) > before, "what has moved much gets no new streams"
    assert not path.exists()


def test_an_unreachable_destination_is_reported_when_the_tunnel_is_opened(
    sshd: Sshd, make_sshd: Callable[..., Sshd]
) -> None:
    with (
        pytest.raises(HostUnreachable, match="does not forward connections to"),
        open_ssh_tunnel(sshd.host(), "127.0.0.1", free_port()),
    ):
        pass
    strict = make_sshd("strict", options=("AllowTcpForwarding no",))
    strict.write_known_hosts()
    with (
        digest_server() as port,
        pytest.raises(AccessDenied) as excinfo,
        open_ssh_tunnel(strict.host(), "127.0.0.1", port),
    ):
        pass
    assert "AllowTcpForwarding" in (excinfo.value.remedy or "")


def test_tunnels_use_the_login_of_a_command_that_is_running(make_sshd: Callable[..., Sshd], tmp_path: Path) -> None:
    sshd, started, done = make_sshd(options=("MaxSessions 1",)), tmp_path / "started", tmp_path / "done"
    sshd.write_known_hosts()
    with digest_server() as port, ThreadPoolExecutor() as threads:
        command = threads.submit(Shell(sshd.host()).run, f"touch {started}; until [ -e {done} ]; do sleep 0.05; done")
        wait_until("the command runs", started.exists, 30)
        for _ in range(2):
            with open_ssh_tunnel(sshd.host(), "127.0.0.1", port) as path:
                assert request_digest(path) == hashlib.sha256(DATA).hexdigest()
        done.touch()
        assert command.result().ok
    assert count_logins(sshd) == 1


def test_a_stream_keeps_its_connection_open_until_it_ends(sshd: Sshd) -> None:
    with digest_server() as port, open_socket_via_host(sshd.host(), "127.0.0.1", port, 60) as stream:
        stream.sendall(DATA)
        close_all_connections()
        stream.shutdown(socket.SHUT_WR)
        assert stream.makefile().read() == hashlib.sha256(DATA).hexdigest()
    wait_until("the connection has ended", lambda: not sshd.children(), 30)


def test_closing_a_tunnel_ends_a_stream_whose_destination_hangs(sshd: Sshd) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        with open_socket_via_host(sshd.host(), "127.0.0.1", server.getsockname()[1], 60) as stream:
            server.accept()[0].close()  # the tunnel's test of the port
            destination, _ = server.accept()
            destination.sendall(b"x")
            assert stream.recv(1) == b"x"
        with destination:
            close_all_connections()
            wait_until("the connection has ended", lambda: not sshd.children(), 30)


def test_tunnels_that_are_refused_at_the_same_time_all_get_the_reason(make_sshd: Callable[..., Sshd]) -> None:
    sshd = make_sshd(options=("AllowTcpForwarding no",))
    sshd.write_known_hosts()

    def open_tunnel(_number: int) -> None:
        with pytest.raises(AccessDenied), open_ssh_tunnel(sshd.host(), "127.0.0.1", sshd.port):
            pass

    with ThreadPoolExecutor(16) as threads:
        list(threads.map(open_tunnel, range(200)))
