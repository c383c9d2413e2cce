"""Plans the return of an adopted cluster to its previous setup (rule 53). Pure.

All members are stopped first: those of ours refuse the previous certificates of their peers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime

from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, Refused, raise_if_errors
from tasks.etcd.bootstrap import unmounted_disk_errors
from tasks.etcd.identity import member_identity_error
from tasks.etcd.previous_setup import (
    CheckPreviousFilesExist,
    PreviousSetup,
    RemovePreviousSetup,
    SavePreviousSetup,
    has_managed_config,
    plan_restore_previous_setup,
    plan_start_previous_unit,
    read_previous_setup,
)
from tasks.etcd.removal import plan_stop_member, plan_uninstall_member
from tasks.etcd.unmanaged import member_conflict_errors
from tasks.etcd.versions import minor_version_of
from tasks.hosts.facts import HostFacts
from tasks.members.checks import merge_identical_errors
from tasks.pki.certificates import certificate_fingerprint, format_utc_minute
from tasks.pki.plan import removable_pki_files
from tasks.pki.renewal import read_host_certificates
from tasks.plans.model import Phase, Step
from tasks.plans.phases import HostPhase

#: The safety check to override to put a previous setup back without starting it.
NO_RESTART = "no-restart"


def previous_setups_by_host(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[Host, PreviousSetup]:
    """The previous setup of each host that was adopted."""
    return {host: one for host in cluster.hosts if (one := read_previous_setup(host, facts[host.name]))}


def plan_adoption_rollback(
    cluster: Cluster, facts: Mapping[str, HostFacts], *, delete_data: bool, start: bool
) -> tuple[list[Phase], list[str]]:
    """Phases and notes of a plan that removes the setup of etcd-flows, and puts the previous one back.

    Args:
        start: Whether to start the previous units; those without data are never started.

    Raises:
        Refused: A host belongs to another cluster, or the previous setup would not work.
    """
    setups = previous_setups_by_host(cluster, facts)
    ours = [host for host in cluster.hosts if has_managed_config(host, facts[host.name])]
    # An interrupted adoption has not reached the others, or an interrupted return has finished them.
    hosts = [host for host in cluster.hosts if host in setups or host in ours]
    raise_if_errors(
        [one for host in hosts for one in _refusals(cluster, host, facts[host.name], delete_data=delete_data)]
    )
    raise_if_errors(_outdated(cluster, facts) if start else ())
    started = {host: one for host, one in setups.items() if start and facts[host.name].data_dir.has_wal}
    with_data = sum(facts[host.name].data_dir.has_wal for host in cluster.hosts)
    starts = [
        plan_start_previous_unit(cluster, host, one, gate=with_data >= cluster.quorum) for host, one in started.items()
    ]
    summary = "check that the previous program and certificates are still there"
    checks = [Step(host.name, "check", summary, CheckPreviousFilesExist(one.needs)) for host, one in started.items()]
    marks = [
        Step(
            host.name, "note", "record that the return has started", SavePreviousSetup(replace(one, state="returning"))
        )
        for host, one in setups.items()
    ]
    stops = tuple(step for host in ours if (step := plan_stop_member(host, facts[host.name])))
    removals = (_remove(cluster, host, facts[host.name], delete_data, adopted=host in setups) for host in hosts)
    phases: list[Phase] = [
        HostPhase("check-setup", "check the previous setup", tuple(checks)),
        HostPhase("mark-host", "start the return to the previous setup", tuple(marks)),
        HostPhase("stop-member", "stop the members", stops),
        HostPhase("uninstall-etcd", "remove etcd's files", tuple(step for step in removals if step)),
        HostPhase(
            "restore-setup",
            "put the previous setup back",
            tuple(plan_restore_previous_setup(host, one) for host, one in setups.items()),
        ),
        HostPhase("start-member", "start the previous setup", tuple(step for steps in starts for step in steps)),
        HostPhase(
            "clean-up-host",
            "finish",
            tuple(Step(host.name, "forget", "remove the copies", RemovePreviousSetup()) for host in setups),
        ),
    ]
    unit, left = next(iter(setups.values())).unit, ", ".join(host.name for host in setups if host not in started)
    notes = [
        *([f"the return to {unit} interrupts clients"] if len(stops) > len(cluster.hosts) - cluster.quorum else []),
        *([f"{unit} is not started on {left}"] if left else []),
        f"for backups, restores and repairs, set `existing: {unit}` below `etcd` in the cluster file afterwards",
    ]
    return phases, [] if delete_data else notes


def _remove(cluster: Cluster, host: Host, facts: HostFacts, delete_data: bool, *, adopted: bool) -> Step | None:
    if adopted and not delete_data:
        facts = replace(facts, state="")  # the state file stays, as with etcd.existing
    return plan_uninstall_member(
        cluster, host, facts, removable_pki_files(cluster, host, facts), delete_data=delete_data
    )


def _refusals(cluster: Cluster, host: Host, facts: HostFacts, *, delete_data: bool) -> Iterator[EtcdFlowsError]:
    yield from unmounted_disk_errors(host, facts)
    if read_previous_setup(host, facts) is None:
        yield from member_conflict_errors(cluster, host, facts)
    elif facts.state and (conflict := member_identity_error(cluster, host, facts)):
        yield conflict
    elif delete_data and facts.data_dir.users and not has_managed_config(host, facts):
        remedy = f"return to it first, without --delete-data: {cluster.command('destroy-cluster', '--plan')}"
        yield Refused("the previous setup is running with this data", host=host.name, remedy=remedy)


def _outdated(cluster: Cluster, facts: Mapping[str, HostFacts]) -> list[Refused]:
    """Refuse to start previous setups that no longer fit the cluster."""
    return merge_identical_errors(
        Refused(
            f"the previous setup would not work: {why}",
            host=host.name,
            remedy=f"{undo}. Or put it back without starting etcd, and correct it with its own tool: "
            f"{cluster.command('destroy-cluster', '--accept', NO_RESTART, '--plan')}",
        )
        for host in cluster.hosts
        for why, undo in _changed(cluster, host, facts[host.name])
    )


def _changed(cluster: Cluster, host: Host, facts: HostFacts) -> Iterator[tuple[str, str]]:
    """What has changed since the adoption, and how to undo that."""
    setup, keep = read_previous_setup(host, facts), "keep the current setup"
    if setup is None and has_managed_config(host, facts):
        yield (
            "this host has none",
            f"remove such members first: {cluster.member_change_command('remove-member', host.name)}",
        )
    if setup is None or setup.state != "adopted":
        return
    if facts.etcd_version and minor_version_of(facts.etcd_version) != minor_version_of(setup.version):
        undo = f'set `version: "{setup.version}"` below `etcd`, and run: '
        undo += cluster.command("upgrade-cluster", "--downgrade", "--plan")
        yield f"it has etcd {setup.version}, the members {facts.etcd_version}", undo
    if setup.peer_url != host.peer_url:
        yield f"it has the address {setup.peer_url}", keep
    if setup.ca not in map(certificate_fingerprint, read_host_certificates(host, facts, "ca")[:1]):
        yield "the CA was replaced", keep
    if (end := datetime.fromtimestamp(setup.expires, UTC)) < datetime.now(UTC):
        yield f"its certificates expired on {format_utc_minute(end)}", keep
