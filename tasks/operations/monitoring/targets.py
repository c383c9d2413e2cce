"""Updating Prometheus's targets after members have changed, and the last task of flows that add or adopt members."""

import hashlib
from collections.abc import Mapping
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.base.run import task
from tasks.data.cluster.facts import gather_all_facts, gather_certificate_facts
from tasks.data.cluster.member_status import get_member_statuses, publish_member_table, require_healthy_members
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.ssh.shell import FileWrite, open_shell
from tasks.operations.monitoring.programs import PROMETHEUS
from tasks.operations.monitoring.prometheus import render_prometheus_files


class PublishedMembers(NamedTuple):
    """The members that respond, and the facts of their hosts by name."""

    cluster: Cluster
    statuses: tuple[MemberStatus, ...]
    facts: Mapping[str, HostFacts]


@task("publish-members")
def update_targets_and_read_members(cluster: Cluster, reachable: Cluster) -> PublishedMembers:
    """Let Prometheus scrape all members of the cluster file, and publish the status of those that respond.

    Args:
        reachable: The cluster with only the hosts that the run has reached.
    """
    update_prometheus_targets(cluster)
    facts = gather_all_facts(reachable)
    statuses = tuple(get_member_statuses(reachable, facts).values())
    publish_member_table(reachable, statuses, facts)
    return PublishedMembers(reachable, statuses, facts)


@task("publish-members")
def publish_members_after_adoption(cluster: Cluster) -> None:
    """Let Prometheus scrape all members, and publish their status.

    Raises:
        HealthCheckFailed: The members do not agree on one cluster and one leader.
    """
    update_prometheus_targets(cluster)
    publish_member_table(cluster, require_healthy_members(cluster), gather_certificate_facts(cluster))


def update_prometheus_targets(cluster: Cluster) -> None:
    """Update Prometheus's targets after members or addresses have changed.

    On the monitoring host, only the targets file is written, which Prometheus reads again without a reload. If that
    fails, or if alert rules depend on the change (heartbeat_ms), a warning names the command to run.
    """
    if cluster.monitoring is None:
        return
    if cluster.monitoring_host is None:
        command = Command("monitoring", cluster=cluster)
        emit("info", Message("to update targets and alert rules in your own Prometheus: ", command))
        return
    command = Command("enable-monitoring", cluster=cluster)
    contents_by_path = {
        f"{PROMETHEUS.clusters_dir}/{name}": text.encode() for name, text in render_prometheus_files(cluster).items()
    }
    targets_path, rules_path = (
        f"{PROMETHEUS.clusters_dir}/etcd-{cluster.name}.{kind}.yml" for kind in ("targets", "rules")
    )
    try:
        with open_shell(cluster.monitoring_host.host) as shell:
            script = (
                f"if [ -e {targets_path} ]; then cat {targets_path} | sha256sum; cat {rules_path} | sha256sum; fi\n"
            )
            checksums = shell.run(script, what="reading Prometheus's targets").text.split()[::2]
            if not checksums:
                emit("info", Message(f"{cluster.name} is not monitored yet; to start monitoring it: ", command))
                return
            if checksums[1] != hashlib.sha256(contents_by_path[rules_path]).hexdigest():
                emit(
                    "warning",
                    Message(
                        "Prometheus still has alert rules from the previous cluster file; run ", command.in_backticks
                    ),
                )
            if checksums[0] == hashlib.sha256(contents_by_path[targets_path]).hexdigest():
                return
            shell.write_files([FileWrite(targets_path, contents_by_path[targets_path], 0o644)])
    except EtcdFlowsError as error:
        emit(
            "warning",
            Message("Prometheus's targets could not be updated: ", error.message, "; run ", command.in_backticks),
        )
        return
    emit(
        "info", f"Prometheus scrapes the members in the cluster file: {', '.join(host.name for host in cluster.hosts)}"
    )
