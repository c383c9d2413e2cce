"""Forwards ports through SSH, for ports that can only be reached from a host.

A tunnel opens its own connection, because those of the pool run one operation at a time. After
:data:`RECONNECT_AFTER_BYTES` bytes, new streams get a new connection; the old one keeps its open streams.
"""

import contextlib
import socket
import ssl
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

lazy import httpx
lazy import paramiko

from tasks.base.config.cluster import Host
from tasks.errors import AccessDenied, HostUnreachable
from tasks.machines.ssh.pool import RECONNECT_AFTER_BYTES, create_ssh_connection
lazy from tasks.machines.ssh.pool import SshConnection

_CHUNK_BYTES = 64 << 10


class _Stream(Protocol):
    def recv(self, size: int, /) -> bytes: ...

    def sendall(self, data: bytes, /) -> Any: ...

    def shutdown(self, how: int, /) -> Any: ...


@contextlib.contextmanager
def open_socket_via_host(host: Host, address: str, port: int, timeout: float) -> Iterator[socket.socket]:
    """A connection to a port that a host can reach, through SSH unless the host is this machine."""
    if host.connection == "local":
        with socket.create_connection((address, port), timeout) as stream:
            yield stream
    else:
        with open_ssh_tunnel(host, address, port) as path, socket.socket(socket.AF_UNIX) as stream:
            stream.settimeout(timeout)
            stream.connect(str(path))
            yield stream


@contextlib.contextmanager
def open_http_client_via_host(
    host: Host, url: str, verify: ssl.SSLContext | bool, timeout: float
) -> Iterator[httpx.Client]:
    """An HTTP client for a URL that a host can reach, through SSH unless the host is this machine.

    Raises:
        AccessDenied: The host's sshd does not allow forwarding.
    """
    base_url = httpx.URL(url)
    with contextlib.ExitStack() as stack:
        path = None
        if host.connection != "local":
            port = base_url.port or {"https": 443, "http": 80}[base_url.scheme]
            path = str(stack.enter_context(open_ssh_tunnel(host, base_url.host, port)))
            base_url = base_url.copy_with(host="127.0.0.1")
        transport = httpx.HTTPTransport(verify=verify, uds=path)
        yield stack.enter_context(
            httpx.Client(base_url=base_url, transport=transport, timeout=timeout, trust_env=False)
        )


@contextlib.contextmanager
def open_ssh_tunnel(host: Host, address: str, port: int) -> Iterator[Path]:
    """A socket on this machine that is forwarded to a port that the host can reach.

    It is a unix socket in a private directory: any user of this machine could connect to a port.

    Args:
        address: The address to connect to, as the host sees it.

    Raises:
        HostUnreachable: No connection to the host, or from the host to that port.
        AccessDenied: The host does not allow forwarding, or refused the login.
    """
    tunnel = _Tunnel(host, address, port)
    with tempfile.TemporaryDirectory(prefix="etcd-flows-") as directory, socket.socket(socket.AF_UNIX) as server:
        path = Path(directory, "s")
        server.bind(str(path))
        server.listen()
        try:
            tunnel.open().close()  # fails here, not at first use, if the port can't be reached
            threading.Thread(target=tunnel.serve, args=(server,), name=f"tunnel-{host.name}", daemon=True).start()
            yield path
        finally:
            with contextlib.suppress(OSError):
                server.shutdown(socket.SHUT_RDWR)  # ends accept()
            tunnel.close()


class _Tunnel:
    """Forwards each client of a unix socket to a port, through a host."""

    def __init__(self, host: Host, address: str, port: int) -> None:
        self._host = host
        self._destination = (address, port)
        self._connections: list[SshConnection] = []
        self._bytes_transferred = 0
        self._lock = threading.Lock()
        self._is_closed = False

    def open(self) -> paramiko.Channel | socket.socket:
        connection = self._ensure_connected()
        try:
            return connection.forward(*self._destination)
        except HostUnreachable:
            if connection.is_alive or self._is_closed:
                raise
        return self._ensure_connected().forward(*self._destination)

    def _ensure_connected(self) -> SshConnection:
        with self._lock:
            if (
                not self._connections
                or not self._connections[-1].is_alive
                or self._bytes_transferred > RECONNECT_AFTER_BYTES
            ):
                connection = create_ssh_connection(self._host)
                connection.open()
                self._connections.append(connection)
                self._bytes_transferred = 0
            return self._connections[-1]

    def serve(self, server: socket.socket) -> None:
        while True:
            try:
                client, _ = server.accept()
            except OSError:
                return  # the socket is closed
            threading.Thread(target=self._forward_client, args=(client,), daemon=True).start()

    def _forward_client(self, client: socket.socket) -> None:
        # If the port can't be reached, the client's connection is closed. Closing the channel fails if SSH has ended.
        with client, contextlib.suppress(HostUnreachable, AccessDenied, OSError, EOFError), self.open() as channel:
            return_thread = threading.Thread(target=self._copy, args=(channel, client), daemon=True)
            return_thread.start()
            self._copy(client, channel)
            return_thread.join()

    def _copy(self, source: _Stream, target: _Stream) -> None:
        with contextlib.suppress(OSError, EOFError):
            while chunk := source.recv(_CHUNK_BYTES):
                target.sendall(chunk)
                self._bytes_transferred += len(chunk)
        with contextlib.suppress(OSError, EOFError):
            target.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._is_closed = True
        for connection in self._connections:
            connection.close()
