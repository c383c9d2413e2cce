"""One SSH connection per host, kept until the process ends.

A connection is opened when it is first needed; only then are Fabric and paramiko imported. All threads share it: one
command at a time (MaxSessions 1 is enough), and any number of forwarded streams, which are no sessions. It is replaced
when it has dropped, or has moved so much data that SSH would exchange new keys (paramiko has lost transports during
that, at 512 MiB). A connection that was replaced stays open until its last user has ended.
"""

import contextlib
import threading
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field

from tasks.base.config.cluster import Host
from tasks.base.config.secrets import SecretRef, resolve_secret
from tasks.base.contact import forget_contacts, get_contact
from tasks.base.output.progress import report_if_slow
from tasks.machines.ssh.errors import is_transient_host_error
lazy from tasks.machines.ssh.connection import VerifiedConnection, build_ssh_login
lazy from tasks.machines.ssh.openssh import OpenSshConnection

type SshConnection = VerifiedConnection | OpenSshConnection

RECONNECT_AFTER_BYTES = 256 * 1024 * 1024  # bytes


def create_ssh_connection(host: Host) -> SshConnection:
    """Return a connection that is not open yet: OpenSSH's for a host with an alias, otherwise Fabric's."""
    if host.ssh.alias:
        return OpenSshConnection(host.name, host.ssh)
    return VerifiedConnection(build_ssh_login(host))


@dataclass
class PooledConnection:
    """The connection and sudo password of one host. A command holds ``lock``; a forwarded stream need not."""

    lock: threading.RLock = field(default_factory=threading.RLock)
    link: SshConnection | None = None
    bytes_transferred: int = 0
    is_slow: bool | None = None  # see tasks.machines.ssh.link_speed; None until it is measured
    sudo_password: bytes | None = field(default=None, repr=False)
    _login_lock: threading.Lock = field(default_factory=threading.Lock)
    _links_in_use: list[SshConnection] = field(default_factory=list)  # once for each user
    _usage_lock: threading.Lock = field(default_factory=threading.Lock)  # never held while waiting for the host

    @contextlib.contextmanager
    def use_link(self, host: Host) -> Iterator[SshConnection]:
        """Provide the open connection, and keep it open during the block; logs in if there is none."""
        with self._login_lock:
            if (link := self.link) and (not link.is_alive or self.bytes_transferred > RECONNECT_AFTER_BYTES):
                self.disconnect()
            with self._usage_lock:
                link = self.link or create_ssh_connection(host)
                is_open = link is self.link
                self._links_in_use.append(link)
            if not is_open:
                try:
                    with watch_host(host), report_if_slow(f"connecting to {host.name} over SSH"):
                        link.open()
                except BaseException:
                    self._end_use(link)
                    raise
                self.link, self.bytes_transferred = link, 0
        try:
            yield link
        finally:
            self._end_use(link)

    def _end_use(self, link: SshConnection) -> None:
        with self._usage_lock:
            self._links_in_use.remove(link)
            is_needed = link is self.link or link in self._links_in_use
        if not is_needed:
            link.close()

    def disconnect(self) -> None:
        """Close the connection as soon as nothing uses it; the next operation opens another."""
        with self._usage_lock:
            link, self.link = self.link, None
            is_needed = link in self._links_in_use
        if link and not is_needed:
            link.close()

    def get_sudo_password(self, reference: SecretRef) -> bytes:
        """The sudo password, resolved once per process."""
        if self.sudo_password is None:
            self.sudo_password = resolve_secret(reference).reveal().encode()
        return self.sudo_password


_connections: dict[tuple[Hashable, ...], PooledConnection] = {}
_connections_lock = threading.RLock()
#: Number of flows and published tasks that are running in this process.
_user_count = 0


def _pool_key(host: Host) -> tuple[Hashable, ...]:
    # Members of a demo share one machine and the same SSH settings: each gets its own lock.
    return ("ssh", host.ssh) if host.connection == "ssh" else ("local", host.name, host.paths.prefix)


def watch_host(host: Host) -> contextlib.AbstractContextManager[None]:
    """Record whether the host responds to what the block sends; see :class:`tasks.base.contact.Contact`."""
    return get_contact(_pool_key(host), host.name).watch(is_transient_host_error)


def is_host_responding(host: Host) -> bool:
    """Whether the host has responded to the last request of this run; false if it was not asked."""
    return get_contact(_pool_key(host), host.name).is_responding


def get_pooled_connection(host: Host) -> PooledConnection:
    """Return the host's connection, which may not be open yet."""
    with _connections_lock:
        return _connections.setdefault(_pool_key(host), PooledConnection())


@contextlib.contextmanager
def reserve_connection(host: Host) -> Iterator[PooledConnection]:
    """Reserve the host's connection for one command; other commands wait until the block ends."""
    connection = get_pooled_connection(host)
    with connection.lock:
        yield connection


@contextlib.contextmanager
def keep_connections_open() -> Iterator[None]:
    """Protect the block from :func:`close_unused_connections`: users run our flows and tasks in parallel threads."""
    global _user_count
    with _connections_lock:
        _user_count += 1
    try:
        yield
    finally:
        with _connections_lock:
            _user_count -= 1


def close_unused_connections() -> None:
    """Close all connections, unless a thread is inside :func:`keep_connections_open`."""
    with _connections_lock:
        if not _user_count:
            close_all_connections()


def close_all_connections() -> None:
    """Close all connections and discard all secrets; running commands are interrupted after five seconds each."""
    with _connections_lock:
        connections = dict(_connections)
        _connections.clear()
    forget_contacts()
    for key, connection in connections.items():
        # Without a connection, nothing runs on the host: a thread that has the lock waits for one that may be off.
        is_locked = connection.lock.acquire(timeout=5.0 if connection.link or key[0] == "local" else 0)
        try:
            connection.sudo_password = None
            if not is_locked and (link := connection.link):
                link.close()
            connection.disconnect()
        finally:
            if is_locked:
                connection.lock.release()
