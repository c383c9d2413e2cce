"""The versions of etcd that a cluster passes through, and whether it may start on that path.

An upgrade passes through one minor version after the other. As long as one member has the previous version, a restart
is enough to roll back the others (design.md#point-of-no-return). After that, a downgrade has to be enabled in etcd
first.

Members with different versions are a normal start: an interrupted run is continued from there.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.etcd_defects import describe_defects
from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tasks.base.messages import Command
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState
from tasks.errors import InputError, Refused, raise_if_errors
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.machines.hosts.facts import FileFact, HostFacts
from tasks.machines.install import host_steps
from tasks.machines.install.actions import WriteConfig
from tasks.machines.install.unmanaged import has_unmanaged_etcd
from tasks.machines.releases.etcd_versions import (
    NEWEST_ETCD_VERSIONS,
    compute_upgrade_path,
    minor_version_of,
    parse_version,
)
from tasks.operations.shared_steps.rolling import restart_downtime_notes


@dataclass(frozen=True)
class VersionChange:
    """The move of all members to one version, and the situation at its start.

    Args:
        cluster: The cluster with the version to move to.
        running_versions: The version that each member runs, by name.
        leader: Name of the leader; empty if there is none.
        enabled_downgrade: The minor version to which a downgrade is already enabled; empty if none is.
    """

    cluster: Cluster
    facts: Mapping[str, HostFacts]
    quorum: Quorum
    running_versions: Mapping[str, str]
    leader: str
    enabled_downgrade: str

    @property
    def version(self) -> str:
        """The version that all members run afterwards."""
        return self.cluster.release.version

    @property
    def previous_version(self) -> str:
        """The version to which all members are rolled back if one of them does not become healthy."""
        return min(set(self.running_versions.values()) - {self.version}, key=parse_version)

    @property
    def hosts_to_restart(self) -> list[Host]:
        """The hosts whose members run another version."""
        return [host for host in self.cluster.hosts if self.running_versions[host.name] != self.version]


def check_target_version_set(cluster: Cluster) -> None:
    """Raise ``InputError`` if the cluster file has no version of etcd."""
    if not cluster.release.version_set:
        remedy = f'add `version: "{DEFAULT_ETCD_VERSION}"` below `etcd`'
        raise InputError("the cluster file does not say to which version of etcd to upgrade", remedy=remedy)


def check_no_downgrade(state: ClusterState) -> None:
    """Raise ``Refused`` if a member is newer than the version in the cluster file, which may be an old copy."""
    newest_version = max((status.version for status in state.statuses.values()), key=parse_version)
    target_version = state.cluster.release.version
    if parse_version(newest_version) > parse_version(target_version):
        raise Refused(
            f"this would be a downgrade: members run etcd {newest_version}, the cluster file has {target_version}",
            state="nothing was changed",
            remedy=Command("upgrade-cluster", "--downgrade", "--plan", cluster=state.cluster),
        )


def get_running_versions(state: ClusterState) -> dict[str, str]:
    """The version that each healthy member runs, by name; empty if there is no quorum."""
    if state.quorum is None:
        return {}
    return {name: state.statuses[name].version for name in state.quorum.healthy}


def find_version_changes(state: ClusterState) -> list[VersionChange]:
    """The changes that lead from the versions that the members run to that of the cluster file, up or down.

    Returns:
        In order; all but the first are a forecast. Empty if all members have the version, or if a member is unhealthy
        (see :func:`tasks.operations.upgrades.recovery.plan_upgrade_repair`).

    Raises:
        Refused: etcd-flows did not create a member, the cluster needs a repair, or the version must not be used.
    """
    cluster, facts, quorum = state.cluster, state.facts, state.quorum
    raise_if_errors(_unmanaged_member_errors(state))
    if quorum is None or quorum.alarms or quorum.unlisted_voters:
        raise diagnose(Evidence(state)).to_error()
    running_versions = get_running_versions(state)
    if len(running_versions) < len(cluster.hosts):
        return []
    leader = next((name for name, status in state.statuses.items() if status.is_leader), "")
    downgrades = [status.downgrade for status in state.statuses.values() if status.downgrade]
    enabled_downgrade = minor_version_of(downgrades[0]) if downgrades else ""
    changes = []
    for version in version_change_path(tuple(running_versions.values()), cluster.release.version):
        target = cluster.with_version(version)
        changes.append(VersionChange(target, facts, quorum, running_versions, leader, enabled_downgrade))
        facts = {host.name: predict_host_facts(target, host, facts[host.name]) for host in cluster.hosts}
        running_versions = dict.fromkeys(running_versions, version)
        enabled_downgrade = ""
    return changes


def _unmanaged_member_errors(state: ClusterState) -> list[Refused]:
    remedy = Command("check-cluster", cluster=state.cluster)
    return [
        Refused("etcd-flows did not create this member", host=host.name, remedy=remedy)
        for host in state.cluster.hosts
        if has_unmanaged_etcd(host, state.facts[host.name])
    ]


def version_change_path(running_versions: Collection[str], target_version: str) -> tuple[str, ...]:
    """The versions that the members pass through in order, up or down; empty if all run the target version."""
    oldest = min(running_versions, key=parse_version)
    newest = max(running_versions, key=parse_version)
    if parse_version(newest) <= parse_version(target_version):
        return compute_upgrade_path(oldest, target_version)
    oldest_minor, target_minor = minor_version_of(oldest), minor_version_of(target_version)
    path = []
    if oldest_minor not in (minor_version_of(newest), target_minor):
        path.append(oldest)  # all members need the same minor version before the next downgrade
    for patch_release in sorted(NEWEST_ETCD_VERSIONS.values(), key=parse_version, reverse=True):
        if parse_version(target_version)[:2] < parse_version(patch_release)[:2] < parse_version(oldest)[:2]:
            path.append(patch_release)
    return (*path, target_version)


def list_versions(changes: Sequence[VersionChange]) -> list[str]:
    """The version before the first change, and the one after each change."""
    return [changes[0].previous_version, *(change.version for change in changes)]


def predict_host_facts(cluster: Cluster, host: Host, facts: HostFacts) -> HostFacts:
    """The facts that the host will have with the programs and the settings of the cluster's version."""
    version = cluster.release.version
    if facts.etcd_version == version:
        return facts
    files = dict(facts.files)
    write_config = host_steps.plan_write_config(cluster, host, facts)
    if write_config and isinstance(write_config.action, WriteConfig):
        for file in write_config.action.files:
            attributes = (file.mode, file.owner, file.group, len(file.content), file.sha256, file.content)
            files[file.path] = FileFact(file.path, "file", *attributes)
    service = replace(facts.service, environ=None)
    return replace(facts, etcd_version=version, etcd_kept=(*facts.etcd_kept, version), files=files, service=service)


def upgrade_notes(changes: Sequence[VersionChange]) -> list[str]:
    """What the operator should know before these changes, of which there is at least one."""
    versions = list_versions(changes)
    notes = [f"the members are restarted once for each version: {' -> '.join(versions)}"]
    notes += restart_downtime_notes(changes[0].quorum)
    for version in (versions[0], versions[-1]):
        if defects := describe_defects(version):
            notes.append(f"etcd {version}: {defects}")
    return notes
