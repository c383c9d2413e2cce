"""A tunnel through a real sshd to a local port of a host."""

import contextlib
import hashlib
import os
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tasks.errors import AccessDenied, HostUnreachable
from tasks.machines.ssh import tunnel as module
from tasks.machines.ssh.tunnel import open_ssh_tunnel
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


def test_bytes_pass_both_ways_and_a_broken_connection_is_reopened(sshd: Sshd, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = hashlib.sha256(DATA).hexdigest()
    with digest_server() as port, open_ssh_tunnel(sshd.host(), "127.0.0.1", port) as path:
        assert path.parent.stat().st_mode & 0o077 == 0, "other users could connect"
        assert request_digest(path) == expected
        sshd.kill_sessions()
        with contextlib.suppress(OSError):  # it may not have been noticed yet
            request_digest(path)
        assert request_digest(path) == expected
        monkeypatch.setattr(module, "RECONNECT_AFTER_BYTES", 1 << 20)
        before = len(sshd.children())
        assert request_digest(path) == expected
        assert len(sshd.children()) > before, "what has moved much gets no new streams"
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
