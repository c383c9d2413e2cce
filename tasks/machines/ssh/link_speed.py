"""Measures whether the link to a host is so slow that compressing on the host saves time."""

from tasks.base.config.cluster import Host
from tasks.machines.ssh.pool import reserve_connection
from tasks.machines.ssh.shell import Shell

#: Less data takes only seconds on a slow link, so that measuring would save little.
MIN_BYTES_TO_MEASURE = 32 << 20
#: 100 Mbit/s. Even gzip is faster than that, and even on data that it can't compress.
SLOW_BYTES_PER_SECOND = 12_500_000
#: A host that is closer is in the local network, and is not measured: a busy machine would make its link seem slow.
LOCAL_ROUND_TRIP_SECONDS = 0.002
_SAMPLE_BYTES = 1 << 20
#: The first sample may be delayed by the slow start of TCP, and any by a busy machine.
_SAMPLE_COUNT = 2


def is_worth_compressing(host: Host, size: int) -> bool:
    """Whether data of this many bytes is large, and the link from its host is slow.

    The link is measured once in a run, and only if it is open: nothing waits for a host that SSH has not reached.

    Raises:
        HostError: The host has stopped responding.
    """
    if host.connection != "ssh" or size < MIN_BYTES_TO_MEASURE:
        return False
    with reserve_connection(host) as connection:
        if connection.is_slow is None and connection.link is not None:
            round_trip = connection.link.read_min_round_trip()
            is_local = round_trip is not None and round_trip < LOCAL_ROUND_TRIP_SECONDS
            connection.is_slow = not is_local and _is_slow(Shell(host))
        return bool(connection.is_slow)


def _is_slow(shell: Shell) -> bool:
    overhead_seconds = _time_download(shell, 0)  # round trips, sudo, and the start of the shell
    limit_seconds = overhead_seconds + _SAMPLE_BYTES / SLOW_BYTES_PER_SECOND
    return all(_time_download(shell, _SAMPLE_BYTES) > limit_seconds for _ in range(_SAMPLE_COUNT))


def _time_download(shell: Shell, size: int) -> float:
    output = shell.run(f"head -c {size} /dev/urandom", what="measuring the speed of the connection")
    return output.ended - output.began
