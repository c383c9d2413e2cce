"""The short explanation for members that do not respond because no host has etcd, as before the bootstrap."""

from collections.abc import Mapping

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message
from tasks.errors import CommandFailed, EtcdFlowsError, SnapshotError
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import FactQuery, read_host_facts
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.ssh.shell import open_shell


def check_etcd_installed(cluster: Cluster, ssh_errors: Mapping[str, EtcdFlowsError]) -> None:
    """Check whether the members could not be read because etcd is missing on all hosts.

    Args:
        ssh_errors: Why each member could not be queried on its host, by name.

    Raises:
        SnapshotError: All hosts were read, and none has etcd.
    """
    if cluster.is_externally_managed:  # its etcd may be anywhere, such as in a container
        return
    if not all(isinstance(ssh_errors.get(host.name), CommandFailed) for host in cluster.hosts):
        return  # nothing is known about a host that is unreachable, and it is not waited for again
    facts, errors = run_on_hosts(cluster.hosts, in_thread(_read_facts))
    if errors or any(map(_has_etcd, facts.values())):
        return
    has_data = any(host_facts.data_dir.kind not in ("absent", "empty") for host_facts in facts.values())
    has_ca = (cluster.pki.state_dir / "ca.crt").exists()
    if has_data or has_ca:  # there was a cluster, which may need a restore
        raise SnapshotError(
            f"etcd is not installed on any host of {cluster.name}",
            state="nothing was changed",
            remedy=Message(Command("check-cluster", cluster=cluster).in_backticks, " shows the next command"),
        )
    raise SnapshotError(
        "this cluster is not set up yet: none of its hosts has etcd",
        state="nothing was changed",
        remedy=Command("bootstrap-cluster", "--plan", cluster=cluster),
    )


def _read_facts(host: Host) -> HostFacts:
    with open_shell(host) as shell:
        return read_host_facts(shell, FactQuery.for_host(host, user="root", stat=(), contents=()))


def _has_etcd(facts: HostFacts) -> bool:
    return bool(facts.etcd_version or facts.service.known or facts.data_dir.users)
