"""TCP ports for the servers that tests start.

Binding to port 0 and releasing the port is a race: until the server listens, and whenever a test stops it, the kernel
may give that port to another worker or to any outgoing connection. So these ports are below the kernel's ephemeral
range (ip(7), ``ip_local_port_range``), and each process takes them from blocks that it has reserved.
"""

import errno
import random
import socket
import threading
from collections.abc import Iterator

#: Below Linux's ephemeral range, which starts at 32768, and above the ports of the demo.
_PORTS = range(13_000, 32_000)
_BLOCK_SIZE = 200

_lock = threading.Lock()
_reservations: list[socket.socket] = []


def free_port(address: str = "127.0.0.1") -> int:
    """Return a port that is unused on ``address``, and that no other call in any running test process returns.

    Raises:
        RuntimeError: All blocks of ports are reserved.
    """
    with _lock:
        for port in _candidates:
            if _can_bind(address, port):
                return port
    raise RuntimeError(f"all ports from {_PORTS.start} to {_PORTS.stop} are reserved by test processes")


def free_ports(count: int) -> list[int]:
    """Return ``count`` different ports on 127.0.0.1; see :func:`free_port`."""
    return [free_port() for _ in range(count)]


def _reserved_ports() -> Iterator[int]:
    first_ports = list(_PORTS[::_BLOCK_SIZE])
    random.SystemRandom().shuffle(first_ports)  # a run rarely meets the sockets that the previous one left in TIME_WAIT
    for first_port in first_ports:
        if _reserve_block(first_port):
            yield from range(first_port, first_port + _BLOCK_SIZE)


def _reserve_block(first_port: int) -> bool:
    """Bind an abstract Unix socket: like a port, it belongs to the network namespace and ends with the process."""
    reservation = socket.socket(socket.AF_UNIX)
    try:
        reservation.bind(f"\0etcd-flows-test-ports-{first_port}")
    except OSError:
        reservation.close()
        return False
    _reservations.append(reservation)
    return True


def _can_bind(address: str, port: int) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family) as probe:
        try:
            probe.bind((address, port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return False
    return True


_candidates = _reserved_ports()
