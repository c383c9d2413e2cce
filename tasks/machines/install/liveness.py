"""The liveness check of a member before there is a quorum: it has to run, and to serve its peers."""

import ipaddress
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster, Host
from tasks.base.polling import poll_for
from tasks.errors import HealthCheckFailed
from tasks.machines.etcd.health import list_members_via_peer_port
from tasks.machines.hosts.kinds import describe_log_location, get_host_kind
from tasks.machines.install.actions import (
    EXIT_MEMBER_FAILS,
    check_runs_given_data,
    member_wait_script,
    not_ready_reason,
    run_member_wait_script,
)
from tasks.machines.plans.model import PlainAction, RunContext, Step
from tasks.machines.ssh.shell import ScriptOutput, Shell


def plan_liveness_check(cluster: Cluster, host: Host) -> Step:
    """Plan the step that waits until a member serves its peers; it needs no quorum."""
    summary = "check that it is running and responds to its peers (clients must wait for a quorum)"
    return Step(host.name, "gate", summary, WaitUntilLive(cluster.etcd.start_timeout))


@dataclass(frozen=True)
class WaitUntilLive(PlainAction):
    """Wait until the member serves its peers; it can't serve clients before there is a quorum."""

    seconds: float

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Wait until the member stays up."""
        for _ in poll_for(self.seconds, interval=0.5):
            output = run_member_wait_script(shell, liveness_script(host, self.seconds), self.seconds)
            if output.code != 0:
                break
            # Without a metrics port, the script has only seen a process.
            if get_host_kind(host).guarantees_metrics_port or list_members_via_peer_port([host]):
                check_runs_given_data(shell)
                return
        raise _not_live_error(host, output, self.seconds)


def _not_live_error(host: Host, output: ScriptOutput, seconds: float) -> HealthCheckFailed:
    problem = (
        "does not stay up"
        if output.code == EXIT_MEMBER_FAILS
        else f"does not respond to its peers within {seconds:.0f} s"
    )
    return HealthCheckFailed(
        f"etcd {problem}: {not_ready_reason(output.stderr)}",
        host=host.name,
        remedy=f"{describe_log_location(host)} show the rest",
    )


def metrics_port_open_script(host: Host) -> str:
    """A shell test: whether process ``$pid`` has opened the member's metrics port.

    etcd opens this port last, when it has loaded its data and serves its peers. The process is checked because another
    program may use the port.
    """
    address = ipaddress.ip_address(host.loopback_address)
    packed = address.packed
    words = [packed[offset : offset + 4][::-1].hex().upper() for offset in range(0, len(packed), 4)]
    table = "/proc/net/tcp" if address.version == 4 else "/proc/net/tcp6"
    # proc_pid_net(5): the state (0A: it listens) is followed by five fields and the socket's inode.
    line = f"^ *[0-9]+: {''.join(words)}:{host.metrics_port:04X} [0-9A-F:]+ 0A( +[^ ]+){{5}} +([0-9]+) .*"
    return f"""ls -l "/proc/$pid/fd" 2>/dev/null | grep -q "socket:\\[$(sed -nE 's/{line}/\\2/p' {table})\\]" """


def liveness_script(host: Host, seconds: float) -> str:
    """Return a script that waits until the member serves its peers.

    Errors that only occur with a quorum are found by the gates of the members that start after it.
    """
    is_live = metrics_port_open_script(host) if get_host_kind(host).guarantees_metrics_port else '[ "$pid" != 0 ]'
    return member_wait_script(host, seconds, is_live)
