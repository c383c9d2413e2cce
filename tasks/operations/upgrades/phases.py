"""The phases that move all members to one version of etcd. Their order is in :mod:`flows.upgrade_cluster`."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit
from tasks.base.output.units import format_duration
from tasks.base.overrides import Override
from tasks.data.cluster.safety_snapshot import plan_safety_snapshot
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install import host_steps
from tasks.machines.install.binaries import InstallRelease, plan_activate_release, version_dir
from tasks.machines.install.download import fetch_etcd_releases
from tasks.machines.plans.model import Phase, Plan, Step, make_plan
from tasks.machines.plans.phases import ClusterPhase, host_phase
from tasks.machines.releases.etcd_versions import (
    minor_version_of,
    parse_version,
)
from tasks.machines.releases.fetch import CachedRelease
from tasks.operations.shared_steps.rolling import plan_rolling_restart
from tasks.operations.upgrades.actions import (
    CheckV2Store,
    RewriteVotingMembers,
    RunDowngradeCommand,
    WaitForStorageVersion,
)
from tasks.operations.upgrades.rehearsal import rehearse_upgrade
from tasks.operations.upgrades.versions import (
    VersionChange,
    get_running_versions,
    list_versions,
    predict_host_facts,
    version_change_path,
)


def plan_rehearsal(state: ClusterState, changes: Sequence[VersionChange], accept: Collection[str]) -> Phase:
    """Upgrade copies of the members' data. It has a step only before a new minor version that no member runs yet.

    Args:
        changes: The changes of the version; there is at least one.
        accept: The safety checks that the operator overrides; ``no-rehearsal`` matters here.
    """
    versions = list_versions(changes)
    is_new_minor_version = parse_version(versions[0])[:2] < parse_version(versions[-1])[:2]
    has_started = len(set(changes[0].running_versions.values())) > 1
    steps = []
    if is_new_minor_version and not has_started and Override.NO_REHEARSAL not in accept:
        machine = state.cluster.drill_host.host.name if state.cluster.drill_host else "this machine"
        steps.append(Step("", "rehearse", f"upgrade the copies on {machine}: {' -> '.join(versions)}"))
    name = "rehearse the upgrade with copies of the members' data"
    return ClusterPhase("rehearse-upgrade", name, tuple(steps), lambda _: _check_rehearsal_passes(state, versions))


def _check_rehearsal_passes(state: ClusterState, versions: Sequence[str]) -> None:
    """Raise ``Refused`` if the upgrade fails with copies of the data, or can't be rehearsed."""
    override = Message("to upgrade without a rehearsal: ", Options("--accept", Override.NO_REHEARSAL))
    try:
        rehearsal = rehearse_upgrade(state.cluster, state.facts, versions, drill_host=state.cluster.drill_host)
    except EtcdFlowsError as error:
        raise Refused(
            "the upgrade could not be rehearsed",
            host=error.host,
            state="no member was changed",
            remedy=Message(error.remedy or "run it again", "; ", override),
        ).caused_by(error) from error
    if not rehearsal.ok:
        reason = rehearsal.failure or next(version.differences for version in rehearsal.versions if version.differences)
        raise Refused(
            f"the upgrade failed with copies of the data: {reason}",
            state="no member was changed",
            remedy=Message("keep the current version, and correct the cause; ", override),
        )
    if rehearsal.snapshot_only_reason:
        emit("warning", Message("rehearsed only with a snapshot on one member: ", rehearsal.snapshot_only_reason))
    slowest = max(seconds for version in rehearsal.versions for _, seconds in version.restart_seconds)
    emit("detail", f"the upgrade works with copies of the data; the slowest restart took {format_duration(slowest)}")


def plan_snapshot_before_upgrade(state: ClusterState, accept: Collection[str]) -> Phase:
    """Store the members' current data; see :func:`tasks.data.cluster.safety_snapshot.take_safety_snapshot`."""
    step = Step(state.cluster.hosts[0].name, "backup", "store the members' current data")
    snapshot = plan_safety_snapshot(state, accept, "before an upgrade of etcd")
    return replace(snapshot, name="store a snapshot", steps=(step,))


def plan_prepared_restart_cleanup(
    cluster: Cluster, running_versions: Mapping[str, str], facts: Mapping[str, HostFacts]
) -> Phase:
    """Give each host the programs and settings of its running member again, if an interrupted run has changed them.

    Otherwise the member's next restart, perhaps after a crash, would start another version.
    """
    steps = list[Step | None]()
    for host in cluster.hosts:
        version, host_facts = running_versions[host.name], facts[host.name]
        if host_facts.etcd_version == version:
            continue
        if version in host_facts.etcd_kept:
            steps.append(plan_activate_release(host.name, version))
        else:
            steps.append(_plan_install_release(host, version, host_facts, activate=True))
        steps.append(host_steps.plan_write_config(cluster.with_version(version), host, host_facts))
    return host_phase("clean-up-host", "undo what was prepared for the restart of a member", steps)


def plan_installation(change: VersionChange) -> Phase:
    """Install the new programs next to the current ones; nothing uses them yet."""
    steps = plan_missing_releases(change.version, change.hosts_to_restart, change.facts)
    return host_phase("install-etcd", f"install etcd {change.version} next to the current version", steps)


def plan_missing_releases(version: str, hosts: Iterable[Host], facts: Mapping[str, HostFacts]) -> list[Step]:
    """A step that installs this version, without activating it, for each of these hosts that lacks it."""
    return [
        _plan_install_release(host, version, facts[host.name])
        for host in hosts
        if version not in facts[host.name].etcd_kept
    ]


def _plan_install_release(host: Host, version: str, facts: HostFacts, *, activate: bool = False) -> Step:
    summary = f"install etcd {version} in {version_dir(host, version)}"
    return Step(host.name, "release", summary, InstallRelease(version, facts.arch, activate))


def fetch_upgrade_releases(state: ClusterState, cluster: Cluster, plan: Plan) -> dict[str, CachedRelease]:
    """Download the releases that the plan installs, and those of the versions that follow if it is only a repair.

    Raises:
        ReleaseError: A release is unavailable, or its checksum does not match; no host was changed.
    """
    installations = list[Phase]()
    for version in version_change_path(tuple(get_running_versions(state).values()), cluster.release.version):
        installations.append(host_phase("install-etcd", "", plan_missing_releases(version, cluster.hosts, state.facts)))
    return fetch_etcd_releases(cluster, make_plan(plan.flow, plan.cluster, [*plan.stages, *installations]))


def plan_preparation_for_etcd_3_6(change: VersionChange) -> list[Phase]:
    """From etcd 3.5 to 3.6: check for keys of the v2 API, and write the voters to where 3.6 reads them.

    See design.md#upgrade-path.
    """
    old_members = [name for name, version in change.running_versions.items() if minor_version_of(version) == "3.5"]
    if minor_version_of(change.version) != "3.6" or not old_members:
        return []
    check_summary = "check that there are no keys of the v2 API"
    checks = [
        Step(name, "v2", check_summary, CheckV2Store(change.running_versions[name], change.facts[name].data_dir.path))
        for name in old_members
    ]
    rewrite_summary = "record who may vote in the format of etcd 3.6"
    rewrite = Step(old_members[0], "votes", rewrite_summary, RewriteVotingMembers(change.quorum.voters))
    return [host_phase("check-v2-keys", check_summary, checks), host_phase("record-voters", rewrite_summary, [rewrite])]


def plan_downgrade_switch(change: VersionChange) -> list[Phase]:
    """Enable the downgrade if all members have a newer minor version; cancel one that is no longer wanted."""
    minor_version, first_member = minor_version_of(change.version), change.cluster.hosts[0].name
    oldest_version = min(change.running_versions.values(), key=parse_version)
    phases = list[Phase]()
    if parse_version(oldest_version)[:2] > parse_version(change.version)[:2]:
        if change.enabled_downgrade != minor_version:
            command = RunDowngradeCommand(f"enable {minor_version}")
            enable = Step(first_member, "downgrade", f"enable a downgrade to {minor_version}", command)
            phases.append(host_phase("enable-downgrade", "announce the downgrade", [enable]))
        phases.append(_plan_wait_for_storage_version(change.cluster))
    elif change.enabled_downgrade not in ("", minor_version):
        summary = f"cancel the downgrade to etcd {change.enabled_downgrade}"
        cancel = Step(first_member, "downgrade", summary, RunDowngradeCommand("cancel"))
        phases.append(host_phase("cancel-downgrade", summary, [cancel]))
    return phases


def plan_restarts_with_new_version(change: VersionChange) -> list[Phase]:
    """Restart one member after the other, the leader last. One that stays unhealthy gets its previous version again.

    Except the last one of a new minor version: as soon as it has joined, all members convert their data, and the
    previous version can't start any more. :mod:`tasks.operations.upgrades.recovery` finds out whether that has
    happened.
    """
    cluster = change.cluster
    facts = {  # after plan_prepared_restart_cleanup
        name: predict_host_facts(cluster.with_version(version), cluster.host(name), change.facts[name])
        for name, version in change.running_versions.items()
    }
    steps, undo_steps = dict[str, list[Step]](), dict[str, list[Step]]()
    for host in change.hosts_to_restart:
        host_facts, running_version = facts[host.name], change.running_versions[host.name]
        steps[host.name] = [plan_activate_release(host.name, change.version)]
        if write_config := host_steps.plan_write_config(cluster, host, host_facts):
            steps[host.name].append(write_config)
        steps[host.name].append(
            host_steps.plan_restart_member(cluster, host, host_facts, (f"it runs etcd {running_version}",))
        )
        undo_reason = f"etcd {change.version} did not become healthy"
        undo_steps[host.name] = [
            plan_activate_release(host.name, running_version),
            host_steps.plan_config_rollback(cluster, host, host_facts),
            host_steps.plan_restart_member(cluster, host, host_facts, (undo_reason,), rolled_back=True),
            host_steps.plan_readiness_check(cluster, host, host_facts, after_restart=True),
        ]
    phases = plan_rolling_restart(cluster, facts, change.quorum, change.leader, steps, undo_steps)
    if steps and _is_new_minor_version(change):
        phases[-1] = replace(phases[-1], undo=())
    return phases


def _is_new_minor_version(change: VersionChange) -> bool:
    return parse_version(change.previous_version)[:2] < parse_version(change.version)[:2]


def plan_wait_for_new_format(change: VersionChange) -> list[Phase]:
    """After an upgrade to a new minor version: wait until all members have converted their data."""
    if _is_new_minor_version(change):
        return [_plan_wait_for_storage_version(change.cluster)]
    return []


def _plan_wait_for_storage_version(cluster: Cluster) -> Phase:
    minor_version = minor_version_of(cluster.release.version)
    summary = f"wait until the data has the format of etcd {minor_version}"
    steps = [Step(host.name, "format", summary, WaitForStorageVersion(minor_version)) for host in cluster.hosts]
    return host_phase("await-format", summary, steps)
