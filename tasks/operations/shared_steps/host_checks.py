"""Reasons not to write a member's data to a host, for restores and new members. Pure."""

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message
from tasks.base.output.units import format_size
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.settings.client_choice import CLIENT_CERTIFICATE_REMEDY
from tasks.machines.install.host_steps import unmounted_disk_errors
from tasks.machines.install.static_pod_checks import other_manifest_errors
from tasks.machines.install.unmanaged import member_conflict_errors, separate_log_errors, unmanageable_data_errors


def disk_space_errors(host: Host, facts: HostFacts, needed_bytes: int, purpose: str) -> list[Refused]:
    """Return an error if a member's disk is read-only, or has too little free space for its new data.

    Args:
        purpose: What the space is needed for; the message has it in parentheses.
    """
    if facts.data_dir.read_only:
        message = f"the filesystem of {host.paths.data_dir} is read-only"
        return [Refused(message, host=host.name, remedy="check the disk (`dmesg`), and mount it read-write")]
    free_bytes = facts.data_dir.free_bytes
    if free_bytes is None or free_bytes >= needed_bytes:
        return []
    return [
        Refused(
            f"the filesystem of {host.paths.data_dir} has {format_size(free_bytes)} free, "
            f"{format_size(needed_bytes)} is "
            f"needed ({purpose})",
            host=host.name,
            remedy=Message(
                "free up disk space there; ", Command("prune-data-dirs").in_backticks, " removes old data directories"
            ),
        )
    ]


def host_ownership_errors(cluster: Cluster, host: Host, facts: HostFacts) -> list[EtcdFlowsError]:
    """Return the reasons not to write to this host: it does not belong to the cluster, or its data disk is missing."""
    return [
        *unmounted_disk_errors(host, facts),
        *(
            member_conflict_errors(cluster, host, facts)
            or unmanageable_data_errors(cluster, host, facts)
            or separate_log_errors(host, facts)
            or other_manifest_errors(host, facts)
            or _next_start_errors(host, facts)
        ),
    ]


def _next_start_errors(host: Host, facts: HostFacts) -> list[Refused]:
    """Only a member that would start, and can be asked, gets data. No flow repairs another tool's setup."""
    planned = facts.service.planned
    if planned and planned.problem and not get_host_kind(host).permits_setup_changes:
        return [Refused(f"etcd would not start: {planned.problem}", host=host.name, remedy="correct that on the host")]
    if not facts.service.login_doubt:
        return []
    message = f"etcd-flows could not log in after the next start of etcd, to verify it: {facts.service.login_doubt}"
    return [Refused(message, host=host.name, remedy=CLIENT_CERTIFICATE_REMEDY)]
