"""Defragmenting members by restarting them, if their databases contain more free space than data.

A member that defragments while it serves blocks its clients: 32% of the reads of a client that knew all three endpoints
timed out (measured, etcd 3.6). So members defragment during a restart, when clients use the others: 0 of 6,146
reads.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster, Host
from tasks.base.output.units import format_size
from tasks.data.cluster.quorum import Quorum
from tasks.machines.etcd.health import is_fragmented
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.plans.model import Phase, PlainAction, RunContext, Step
from tasks.machines.releases.etcd_versions import version_features
from tasks.machines.ssh.shell import Shell
from tasks.operations.shared_steps.rolling import plan_rolling_restart, restart_downtime_notes

#: Seconds for a compaction or defragmentation; a gigabyte takes 5 to 10 s.
DEFRAGMENT_TIMEOUT_SECONDS = 900.0


@dataclass(frozen=True)
class DefragmentAtStart(PlainAction):
    """Restart the member, and let etcd defragment its database before it joins the others.

    Args:
        setting: Environment setting that makes it do so; see
            :attr:`tasks.machines.releases.etcd_versions.VersionFeatures.defrag_threshold_setting`.
    """

    setting: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Restart the member with the setting, for this start only. The readiness check waits until it is ready."""
        script = get_host_kind(host).restart_and_defragment_script(self.setting)
        shell.run(script, timeout=DEFRAGMENT_TIMEOUT_SECONDS, what="restarting etcd with a defragmentation")


def plan_defragmentation(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    quorum: Quorum,
    statuses: Mapping[str, MemberStatus],
    every: bool,
) -> tuple[list[Phase], list[str]]:
    """Restart the members whose databases are mostly free space, one at a time, the leader last.

    Args:
        statuses: The statuses of all members, by name.
        every: Whether to also defragment the members for which that frees little space.

    Returns:
        The phases, and notes for the plan, such as why a member is skipped.

    Raises:
        Refused: A member is not healthy.
    """
    notes, steps = list[str](), dict[str, tuple[Step, ...]]()
    for name, status in statuses.items():
        if note := explain_skipped_member(status, facts[name].data_dir.free_bytes, every):
            notes.append(note)
            continue
        reason = describe_free_space(status)
        summary = "restart etcd, which defragments its database first"
        setting = version_features(status.version).defrag_threshold_setting
        steps[name] = (Step(name, "defragment", summary, DefragmentAtStart(setting), reason, destructive=True),)
    if steps:
        notes += restart_downtime_notes(quorum)
    leader = next((name for name, status in statuses.items() if status.is_leader), "")
    return plan_rolling_restart(cluster, facts, quorum, leader, steps), notes


def explain_skipped_member(status: MemberStatus, free_disk_bytes: int | None, every: bool) -> str:
    """Why a member is not defragmented; empty if it is.

    Args:
        free_disk_bytes: On the filesystem of its data; None if that is unknown.
        every: Whether it is defragmented even if that frees little space.
    """
    if not every and not is_fragmented(status):
        unused_bytes = status.db_bytes - status.db_in_use_bytes
        return f"{status.name}: database {format_size(status.db_bytes)}, {format_size(unused_bytes)} of it free"
    if free_disk_bytes is not None and free_disk_bytes < 1.1 * status.db_in_use_bytes:
        return (
            f"{status.name} is skipped: defragmentation writes a second copy, which needs "
            f"{format_size(status.db_in_use_bytes)}; {format_size(free_disk_bytes)} is free"
        )
    return ""


def describe_free_space(status: MemberStatus) -> str:
    """The reason for a defragmentation, for the plan."""
    return f"{format_size(status.db_bytes - status.db_in_use_bytes)} of {format_size(status.db_bytes)} is free space"
