"""A machine outside the lab's network, like a laptop with a VPN: a namespace behind :mod:`tests.lab.relay`."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.lab.lab import Lab
from tests.lab.system import LabError, delete_namespace, run

_RELAY = Path(__file__).with_name("relay.py")
_ADDRESS = "198.18.0.2/24"
#: Cards in the lab's namespace: the other end of the machine's card; a pair whose second one is in the switch.
_MACHINE_SIDE, _LAB_SIDE, _SWITCH_PORT = "slow-m", "slow-l", "slow-s"


class Traffic(NamedTuple):
    """Bytes that the machine has received and sent, with the headers of their frames."""

    down: int
    up: int


@dataclass(frozen=True)
class RemoteMachine:
    """The machine behind a slow link. It has the files of this one."""

    namespace: str

    @property
    def command_prefix(self) -> tuple[str, ...]:
        """The words that run a program there."""
        return ("/usr/bin/env", "ip", "netns", "exec", self.namespace)

    def read_traffic(self) -> Traffic:
        """Return what has crossed the link so far."""
        counters = (f"/sys/class/net/eth0/statistics/{direction}_bytes" for direction in ("rx", "tx"))
        return Traffic(*map(int, run(*self.command_prefix, "cat", *counters).split()))


@contextmanager
def open_slow_link(lab: Lab, round_trip_ms: float, mbit_per_second: float) -> Iterator[RemoteMachine]:
    """Connect a machine to the lab's first switch, until the block ends. The rate is that of each direction."""
    machine = RemoteMachine(f"{lab.namespace}-etcd-remote")  # named like a host's, so it is removed with the lab
    with ExitStack() as cleanup:
        run("ip", "netns", "add", machine.namespace)
        cleanup.callback(delete_namespace, machine.namespace)
        for card in (_MACHINE_SIDE, _LAB_SIDE):
            cleanup.callback(run, "ip", "-n", lab.namespace, "link", "del", card, check=False)
        _configure_network(
            lab.namespace,
            f"link add {_MACHINE_SIDE} type veth peer name eth0 netns {machine.namespace}",
            f"link add {_LAB_SIDE} type veth peer name {_SWITCH_PORT}",
            f"link set {_MACHINE_SIDE} up arp off",
            f"link set {_LAB_SIDE} up arp off",
            f"link set {_SWITCH_PORT} master br0 up",
        )
        _configure_network(machine.namespace, "link set lo up", f"addr add {_ADDRESS} dev eth0", "link set eth0 up")
        argv = ["ip", "netns", "exec", lab.namespace, sys.executable, str(_RELAY), _MACHINE_SIDE, _LAB_SIDE]
        argv += [str(round_trip_ms), "0", str(mbit_per_second)]
        relay = cleanup.enter_context(subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE))
        cleanup.callback(relay.kill)
        if relay.stdout is None or relay.stdout.readline() != b"ready\n":
            raise LabError("the relay of the slow link did not start")
        yield machine


def _configure_network(namespace: str, *commands: str) -> None:
    run("ip", "-n", namespace, "-batch", "-", stdin="\n".join(commands))
