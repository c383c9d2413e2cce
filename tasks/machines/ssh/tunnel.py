"""Forwards ports through SSH, for ports that can only be reached from a host.

A tunnel uses the host's connection in :mod:`tasks.machines.ssh.pool`, also while a command runs there.
"""

import contextlib
import socket
import ssl
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

lazy import httpx

from tasks.base.config.cluster import Host
from tasks.errors import AccessDenied, HostUnreachable
from tasks.machines.ssh.pool import PooledConnection, get_pooled_connection
lazy from tasks.machines.ssh.pool import SshConnection

_CHUNK_BYTES = 64 << 10


class _Stream(Protocol):
    def recv(self, size: int, /) -> bytes: ...

    def sendall(self, data: bytes, /) -> Any: ...

    def shutdown(self, how: int, /) -> Any: ...

    def close(self) -> Any: ...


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
    with _forward(host, lambda link: link.check_forwarding(address, port)):
        pass  # fails here, not at first use, if the port can't be reached
    tunnel = _Tunnel(host, address, port)
    with tempfile.TemporaryDirectory(prefix="etcd-flows-") as directory, socket.socket(socket.AF_UNIX) as server:
        path = Path(directory, "s")
        server.bind(str(path))
        server.listen()
        try:
            threading.Thread(target=tunnel.serve, args=(server,), name=f"tunnel-{host.name}", daemon=True).start()
            yield path
        finally:
            with contextlib.suppress(OSError):
                server.shutdown(socket.SHUT_RDWR)  # ends accept()
            tunnel.close()


@contextlib.contextmanager
def _forward[T](host: Host, request: Callable[[SshConnection], T]) -> Iterator[tuple[PooledConnection, T]]:
    """Provide the result of a request to forward, and keep its connection open during the block."""
    connection = get_pooled_connection(host)
    with contextlib.ExitStack() as stack:
        link = stack.enter_context(connection.use_link(host))
        try:
            result = request(link)
        except HostUnreachable:
            if link.is_alive:
                raise
            result = request(stack.enter_context(connection.use_link(host)))  # it had dropped unnoticed
        yield connection, result


class _Tunnel:
    """Forwards each client of a unix socket to a port, through a host."""

    def __init__(self, host: Host, address: str, port: int) -> None:
        self._host = host
        self._destination = (address, port)
        self._streams: set[_Stream] = set()
        self._is_closed = False

    def serve(self, server: socket.socket) -> None:
        while True:
            try:
                client, _ = server.accept()
            except OSError:
                return  # the socket is closed
            threading.Thread(target=self._forward_client, args=(client,), daemon=True).start()

    def _forward_client(self, client: socket.socket) -> None:
        # If the port can't be reached, the client's connection is closed. Closing the channel fails if SSH has ended.
        with (
            client,
            contextlib.suppress(HostUnreachable, AccessDenied, OSError, EOFError),
            _forward(self._host, lambda link: link.forward(*self._destination)) as (connection, channel),
            channel,
        ):
            self._streams |= {client, channel}
            if not self._is_closed:
                return_thread = threading.Thread(target=_copy, args=(channel, client, connection), daemon=True)
                return_thread.start()
                _copy(client, channel, connection)
                return_thread.join()
            self._streams -= {client, channel}

    def close(self) -> None:
        """End all streams, also those whose other side does not respond."""
        self._is_closed = True
        for stream in self._streams.copy():
            with contextlib.suppress(OSError, EOFError):
                if isinstance(stream, socket.socket):
                    stream.shutdown(socket.SHUT_RDWR)  # closing it would not wake the thread that waits for data
                else:
                    stream.close()


def _copy(source: _Stream, target: _Stream, connection: PooledConnection) -> None:
    with contextlib.suppress(OSError, EOFError):
        while chunk := source.recv(_CHUNK_BYTES):
            target.sendall(chunk)
            connection.bytes_transferred += len(chunk)
    with contextlib.suppress(OSError, EOFError):
        target.shutdown(socket.SHUT_WR)
