"""Moving a cluster to another version of etcd. Pure: facts in, steps out.

An upgrade passes through one minor version after the other; each is a *stage*, in which one member after the other is
restarted with the new programs, the leader last. As long as one member has the previous version, a restart
is enough to roll back the others (rule 43). After that, etcd has to be told first that a downgrade will follow.

Members of different versions are a normal start: an interrupted run is continued from there.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from tasks.cluster.advice import advise_next_step
from tasks.cluster.quorum import Quorum
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster, Host
from tasks.errors import CommandFailed, HealthCheckFailed, Refused, raise_if_errors
from tasks.etcd import bootstrap
from tasks.etcd.actions import WriteConfig
from tasks.etcd.install import ActivateRelease, InstallRelease
from tasks.etcd.members import MemberListEntry, etcdctl_command, last_error_line
from tasks.etcd.unmanaged import has_unmanaged_etcd
from tasks.etcd.versions import (
    NEWEST_ETCD_VERSIONS,
    compute_upgrade_path,
    minor_version_of,
    parse_version,
    version_features,
)
from tasks.hosts.facts import FileFact, HostFacts
from tasks.members.plan import plan_hash_comparison
from tasks.members.rolling import plan_rolling_restart, restart_downtime_notes
from tasks.plans.model import Phase, PlainAction, RunContext, Step
from tasks.plans.phases import HostPhase
from tasks.ssh.shell import Shell


@dataclass(frozen=True)
class SnapshotBeforeUpgrade(PlainAction):
    """Store a snapshot of the cluster; the flow does that."""


@dataclass(frozen=True)
class CheckV2Store(PlainAction):
    """Make sure that there are no keys of the v2 API, with which etcd 3.6 does not start; works while etcd runs.

    Args:
        version: That the member runs; etcd 3.6 has no such check.
    """

    version: str
    data_dir: str

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Run etcd's own check (etcd.io/docs/v3.6/upgrades/upgrade_3_6)."""
        program = f"{host.paths.install_dir}/etcd-v{self.version}/etcdutl"
        command = shlex.join([program, "check", "v2store", "--data-dir", self.data_dir])
        out = shell.run(f"{command}\n", timeout=300, check=False, what="checking for keys of the v2 API")
        if out.code != 0:
            raise Refused(
                "etcd 3.6 would not start: there are keys of the v2 API",
                host=host.name,
                state="no member was restarted",
                remedy=f"`{command}` shows more; see etcd.io/docs/v3.6/upgrades/upgrade_3_6",
            )


def rewrite_voters_script(ctl: str, members: Iterable[MemberListEntry]) -> str:
    """A script that lets etcd 3.5 write each voting member to where 3.6 reads it (rule 43).

    Args:
        ctl: How to call etcdctl.
    """
    updates = [
        shlex.join(["member", "update", one.member_id, f"--peer-urls={','.join(one.peer_urls)}"])
        for one in members
        if not one.learner
    ]
    return " && ".join(f"{ctl} {update}" for update in updates) + "\n"


@dataclass(frozen=True)
class RewriteVotingMembers(PlainAction):
    """Update each voting member with its current peer URLs, see :func:`rewrite_voters_script`."""

    members: tuple[MemberListEntry, ...]

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Run it on one member; the others apply it, too."""
        shell.run(
            rewrite_voters_script(etcdctl_command(host), self.members), timeout=60, what="updating the member list"
        )


@dataclass(frozen=True)
class RunDowngradeCommand(PlainAction):
    """Tell etcd that the cluster will be downgraded, or that it will not.

    Args:
        command: ``enable 3.6`` or ``cancel``.
    """

    command: str

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Run ``etcdctl downgrade``; a command that has already taken effect is no error."""
        out = shell.run(
            f"{etcdctl_command(host)} downgrade {self.command}\n", timeout=30, check=False, what="downgrading"
        )
        if out.code != 0 and not re.search("in progress|no inflight", out.stderr):
            raise CommandFailed(
                f"etcd refused `downgrade {self.command}`: {last_error_line(out.stderr)}",
                host=host.name,
                state="no member was restarted",
                remedy="see etcd.io/docs/v3.6/downgrades",
            )


@dataclass(frozen=True)
class WaitForStorageVersion(PlainAction):
    """Wait until a member has converted its data for another minor version: seconds after all members can read it."""

    line: str

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Wait for the storage version."""
        seen = f"""{etcdctl_command(host)} endpoint status -w json | grep -q '"storageVersion":"{self.line}'"""
        script = f"for _ in $(seq 120); do if {seen}; then exit 0; fi; sleep 0.5; done; exit 1\n"
        if shell.run(script, timeout=120, check=False, what="waiting for the new format").code != 0:
            raise HealthCheckFailed(
                f"the member has not converted its data for etcd {self.line} within a minute",
                host=host.name,
                state="all members are running",
                remedy="run the same command again",
            )


@dataclass(frozen=True)
class VersionChange:
    """The way to one version.

    Args:
        previous_version: The version to which all members are rolled back if one of them does not become healthy.
    """

    previous_version: str
    version: str
    phases: tuple[Phase, ...]


def plan_upgrade(found: ClusterState) -> tuple[VersionChange, ...]:
    """Plan the way from the versions that the members run to the cluster's, up or down; empty if all have it.

    Raises:
        Refused: The members are not healthy, or the version must not be used.
    """
    cluster, facts, seen = found.cluster, dict(found.facts), found.quorum
    raise_if_errors(_not_ours(cluster, facts))
    if seen is None or seen.alarms or seen.unlisted_voters:
        raise advise_next_step(found).to_error()
    running = {name: found.statuses[name].version for name in seen.healthy}
    if len(running) < len(cluster.hosts):
        return (_put_back(found, min(running.values(), key=parse_version), tuple(running)),)
    stages, leader = list[VersionChange](), next((name for name, one in found.statuses.items() if one.is_leader), "")
    enabled = next((minor_version_of(one.downgrade) for one in found.statuses.values() if one.downgrade), "")
    for version in version_change_path(tuple(running.values()), cluster.release.version):
        at = cluster.with_version(version)
        before = min((one for one in running.values() if one != version), key=parse_version)
        stages.append(VersionChange(before, version, tuple(_stage(at, facts, seen, leader, running, enabled))))
        facts = {host.name: _after(at, host, facts[host.name]) for host in cluster.hosts}
        running, enabled = dict.fromkeys(running, version), ""
    left = _as_running(cluster, running, facts)
    if not stages and left.steps:
        return (VersionChange(cluster.release.version, cluster.release.version, (left,)),)
    if stages:
        last = plan_hash_comparison("compare the data of the members again", running)
        stages[-1] = replace(stages[-1], phases=(*stages[-1].phases, last))
    return tuple(stages)


def version_change_path(running: Collection[str], wanted: str) -> tuple[str, ...]:
    """The versions that the members pass through, one after the other.

    Args:
        running: Of the members; they may differ.
    """
    oldest, newest = min(running, key=parse_version), max(running, key=parse_version)
    if parse_version(newest) <= parse_version(wanted):
        return compute_upgrade_path(oldest, wanted)
    lines = sorted(NEWEST_ETCD_VERSIONS, key=lambda line: parse_version(f"{line}.0"), reverse=True)
    down = [line for line in lines[lines.index(minor_version_of(oldest)) :] if line >= minor_version_of(wanted)]
    first = () if minor_version_of(oldest) in (minor_version_of(newest), minor_version_of(wanted)) else (oldest,)
    return (*first, *(NEWEST_ETCD_VERSIONS[line] for line in down[1:-1]), wanted)


def _not_ours(cluster: Cluster, facts: Mapping[str, HostFacts]) -> list[Refused]:
    return [
        Refused("etcd-flows did not create this member", host=host.name, remedy=cluster.command("check-cluster"))
        for host in cluster.hosts
        if has_unmanaged_etcd(host, facts[host.name])
    ]


def _put_back(found: ClusterState, version: str, running: Collection[str]) -> VersionChange:
    """Return members that an interrupted run has left unhealthy to the version of the others; then plan again."""
    cluster, facts = found.cluster.with_version(version), found.facts
    ill = [host for host in cluster.hosts if host.name not in running]
    if any(facts[host.name].etcd_version == version for host in ill):
        raise advise_next_step(found).to_error()
    phases = [HostPhase("install-etcd", f"install etcd {version}", tuple(_installs(version, ill, facts)))]
    for host in ill:
        files = WriteConfig((), bootstrap.desired_config_files(cluster, host, facts[host.name]))
        config = Step(host.name, "config", f"write the settings for etcd {version}", files)
        restart = bootstrap.plan_restart_member(cluster, host, facts[host.name], ("it is not healthy",))
        gate = bootstrap.plan_readiness_check(cluster, host)
        phases.append(
            HostPhase(
                "roll-back-member",
                f"return {host.name} to etcd {version}",
                (_use(host, version), config, restart, gate),
            )
        )
    return VersionChange(version, version, tuple(phases))


def _announce(cluster: Cluster, running: Collection[str], enabled: str) -> Iterator[Phase]:
    """What etcd has to be told before its minor version changes.

    Args:
        enabled: The minor version to which a downgrade is already enabled; empty if none is.
    """
    line, first = minor_version_of(cluster.release.version), cluster.hosts[0].name
    if all(parse_version(one)[:2] > parse_version(cluster.release.version)[:2] for one in running):
        if enabled != line:
            command = RunDowngradeCommand(f"enable {line}")
            yield HostPhase(
                "enable-downgrade",
                "announce the downgrade",
                (Step(first, "downgrade", f"enable a downgrade to {line}", command),),
            )
        yield _await_format(cluster)
    elif enabled not in ("", line):
        summary = f"cancel the downgrade to etcd {enabled}"
        yield HostPhase(
            "cancel-downgrade", summary, (Step(first, "downgrade", summary, RunDowngradeCommand("cancel")),)
        )


def _await_format(cluster: Cluster) -> Phase:
    line = minor_version_of(cluster.release.version)
    summary = f"wait until the data has the format of etcd {line}"
    return HostPhase(
        "wait-for-member",
        summary,
        tuple(Step(host.name, "format", summary, WaitForStorageVersion(line)) for host in cluster.hosts),
    )


def _stage(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    seen: Quorum,
    leader: str,
    running: Mapping[str, str],
    enabled: str,
) -> Iterator[Phase]:
    """Install the cluster's version, and restart the members that run another one."""
    version, names = cluster.release.version, [host.name for host in cluster.hosts]
    moved = [host for host in cluster.hosts if running[host.name] != version]
    yield plan_hash_comparison("compare the data of the members", names)
    yield HostPhase(
        "safety-snapshot",
        "store a snapshot",
        (Step(names[0], "backup", "store the members' current data", SnapshotBeforeUpgrade()),),
    )
    yield _as_running(cluster, running, facts)
    facts = {name: _after(cluster.with_version(running[name]), cluster.host(name), one) for name, one in facts.items()}
    yield HostPhase(
        "install-etcd", f"install etcd {version} next to the current version", tuple(_installs(version, moved, facts))
    )
    if minor_version_of(version) == "3.6":
        summary = "check that there are no keys of the v2 API"
        old = {name: one for name, one in running.items() if minor_version_of(one) == "3.5"}
        checks = {name: CheckV2Store(one, facts[name].data_dir.path) for name, one in old.items()}
        yield HostPhase(
            "check-member", summary, tuple(Step(name, "v2", summary, check) for name, check in checks.items())
        )
        if old:
            summary = "record who may vote in the format of etcd 3.6"
            yield HostPhase(
                "confirm-voters", summary, (Step(next(iter(old)), "votes", summary, RewriteVotingMembers(seen.voters)),)
            )
    yield from _announce(cluster, tuple(running.values()), enabled)
    change, undo = {}, {}
    for host in moved:
        one, before = facts[host.name], running[host.name]
        config = bootstrap.plan_write_config(cluster, host, one)
        restart = bootstrap.plan_restart_member(cluster, host, one, (f"it runs etcd {before}",))
        change[host.name] = (_use(host, version), *((config,) if config else ()), restart)
        again = bootstrap.plan_restart_member(
            cluster, host, one, (f"etcd {version} did not become healthy",), undone=True
        )
        proof = bootstrap.plan_readiness_check(cluster, host, one)
        undo[host.name] = (_use(host, before), bootstrap.plan_config_rollback(cluster, host, one), again, proof)
    yield from plan_rolling_restart(cluster, facts, seen, leader, change, undo)
    if any(minor_version_of(one) < minor_version_of(version) for one in running.values()):
        yield _await_format(cluster)


def _installs(version: str, hosts: Iterable[Host], facts: Mapping[str, HostFacts]) -> Iterator[Step]:
    for host in hosts:
        if version not in facts[host.name].etcd_kept:
            yield _install(host, version, facts[host.name])


def _install(host: Host, version: str, facts: HostFacts, *, use: bool = False) -> Step:
    summary = f"install etcd {version} in {host.paths.install_dir}/etcd-v{version}"
    return Step(host.name, "release", summary, InstallRelease(version, facts.arch, use))


def _as_running(cluster: Cluster, running: Mapping[str, str], facts: Mapping[str, HostFacts]) -> Phase:
    """Programs and settings for the version that each member runs, if an interrupted run has prepared another one."""
    steps = list[Step]()
    for host in cluster.hosts:
        version, one = running[host.name], facts[host.name]
        if one.etcd_version != version:
            kept = version in one.etcd_kept
            steps.append(_use(host, version) if kept else _install(host, version, one, use=True))
            config = bootstrap.plan_write_config(cluster.with_version(version), host, one)
            steps += [config] if config else []
    return HostPhase("clean-up-host", "undo what was prepared for the restart of a member", tuple(steps))


def _use(host: Host, version: str) -> Step:
    return Step(host.name, "use", f"use the programs of etcd {version}", ActivateRelease(version))


def _after(cluster: Cluster, host: Host, facts: HostFacts) -> HostFacts:
    """What will be observed on the host when it has the cluster's version."""
    if facts.etcd_version == cluster.release.version:
        return facts
    config, files = bootstrap.plan_write_config(cluster, host, facts), dict(facts.files)
    for file in config.action.files if config and isinstance(config.action, WriteConfig) else ():
        known = (file.mode, file.owner, file.group, len(file.content), file.sha256, file.content)
        files[file.path] = FileFact(file.path, "file", *known)
    version = cluster.release.version
    service = replace(facts.service, environ=None)
    return replace(facts, etcd_version=version, etcd_kept=(*facts.etcd_kept, version), files=files, service=service)


def upgrade_notes(found: ClusterState, stages: tuple[VersionChange, ...]) -> tuple[str, ...]:
    """What the operator should know before the upgrade."""
    if not stages or found.quorum is None:
        return ()
    versions = (stages[0].previous_version, *(stage.version for stage in stages))
    if stages[0].previous_version == stages[0].version:
        return (f"afterwards, the way to etcd {found.cluster.release.version} is planned again",)
    way = f"the members are restarted once for each version: {' -> '.join(versions)}"
    faults = [
        f"etcd {version}: {note}"
        for version in (versions[0], versions[-1])
        for note in version_features(version).known_bugs
    ]
    return (way, *restart_downtime_notes(found.quorum), *faults)
