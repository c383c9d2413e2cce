"""The commands for a cluster: whether its file permits one, and how messages name those that need more than a name."""

from tasks.base.config.cluster import Cluster, ClusterCapability, Host
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.errors import InputError


def find_host(cluster: Cluster, name: str) -> Host:
    """Return the host of a member.

    Raises:
        InputError: The cluster file has no such member.
    """
    names = [host.name for host in cluster.hosts]
    if name not in names:
        raise InputError(f"{cluster.name} has no member {name!r}", remedy=f"use one of {', '.join(names)}")
    return cluster.host(name)


def build_member_command(cluster: Cluster, flow: str, member: str, *options: str) -> Command:
    """Return the command that adds, removes or replaces one member, with the confirmation that it requires."""
    return Command(flow, member, *options, "--confirm", cluster.name, cluster=cluster)


def describe_unregistering(cluster: Cluster) -> Message:
    """Say how to end a cluster's schedules and alerts. Deployments have the name of the cluster file."""
    deployment_name = cluster.source.stem if cluster.source else cluster.name
    removal = Command("deploy", "--remove", deployment_name, cluster=NO_CLUSTER)
    return Message(f"delete {cluster.source or 'its cluster file'}, and run ", removal.in_backticks)


def check_cluster_supports(cluster: Cluster, capability: ClusterCapability, command: str) -> None:
    """Check that the cluster has the capability that ``command`` needs.

    Raises:
        InputError: The cluster file has `endpoints` instead of `hosts`, or `etcd.existing`.
    """
    if cluster.supports(capability):
        return
    if cluster.endpoints and capability == "setup":
        raise InputError(
            f"{command} works only with `hosts` that etcd-flows manages, and {cluster.source or cluster.name} has "
            "`endpoints`",
            remedy=Message(
                "use the tool that has set up etcd. To take full control of an etcd that runs as a systemd unit, "
                "replace `endpoints` by `hosts`, and run: ",
                Command("adopt-cluster", "--plan", cluster=cluster),
            ),
        )
    if cluster.endpoints:
        raise InputError(
            f"{command} works only with `hosts`, and {cluster.source or cluster.name} has `endpoints`",
            remedy="replace `endpoints` by `hosts: [{name: MEMBER, address: ADDRESS}, ...]`, and set etcd.existing "
            "if another tool has set up etcd. k3s and rke2 restore a fetched snapshot with their own command",
        )
    remedy = Message(
        "use that tool; for a broken host or expiring certificates, its steps are printed by ",
        Command("check-cluster", cluster=cluster).in_backticks,
    )
    if not cluster.hosts[0].is_kubeadm_node and not cluster.hosts[0].paths.prefix:  # a second cluster is never ours
        adoption = Command("adopt-cluster", "--plan", cluster=cluster)
        remedy += Message(
            ". To take full control of a healthy cluster, remove `existing` from its file, and run: ", adoption
        )
    raise InputError(
        f"{command} changes programs, settings or certificates of etcd, which another tool manages here "
        f"(etcd.existing: {cluster.etcd.existing})",
        remedy=remedy,
    )
