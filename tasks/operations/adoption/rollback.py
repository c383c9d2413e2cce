"""Checks, phases and notes for returning an adopted cluster to its previous setup (design.md#adoption). Pure.

All members are stopped first: a member with the setup of etcd-flows refuses the previous certificates of its peers.
:mod:`flows.destroy_cluster` has the order of the phases.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import NamedTuple

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.commands import build_member_command
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.overrides import Override
from tasks.errors import EtcdFlowsError, Refused, merge_identical_errors, raise_if_errors
from tasks.machines.hosts.adoption_record import PreviousSetup, previous_setups_by_host, read_previous_setup
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.host_steps import unmounted_disk_errors
from tasks.machines.install.identity import has_managed_config, member_identity_error
from tasks.machines.install.removal import plan_stop_member, plan_uninstall_member
from tasks.machines.install.unmanaged import member_conflict_errors
from tasks.machines.pki.certificates import certificate_fingerprint, format_utc_minute
from tasks.machines.pki.removal import removable_pki_files
from tasks.machines.pki.renewal import read_host_certificates
from tasks.machines.plans.model import Phase, PhaseFailure, Recovery, RunContext, Step
from tasks.machines.plans.phases import host_phase
from tasks.machines.releases.etcd_versions import minor_version_of
from tasks.operations.adoption.previous_setup import (
    CheckPreviousFilesExist,
    RemovePreviousSetup,
    SavePreviousSetup,
    plan_restore_previous_setup,
    plan_start_previous_unit,
)


@dataclass(frozen=True)
class AdoptionRollback:
    """The return of an adopted cluster to its previous setup, and all that is needed to plan that.

    Args:
        setups: The previous setup of each host that has a record of one.
        start: Whether to start the previous units.
    """

    cluster: Cluster
    facts: Mapping[str, HostFacts]
    setups: Mapping[Host, PreviousSetup]
    delete_data: bool
    start: bool

    @property
    def managed_hosts(self) -> list[Host]:
        """The hosts that have the settings of etcd-flows."""
        return [host for host in self.cluster.hosts if has_managed_config(host, self.facts[host.name])]

    @property
    def hosts(self) -> list[Host]:
        """The hosts to change. An interrupted adoption has not reached the others, or a return has finished them."""
        managed_hosts = self.managed_hosts
        return [host for host in self.cluster.hosts if host in self.setups or host in managed_hosts]

    @property
    def setups_to_start(self) -> dict[Host, PreviousSetup]:
        """The previous setups that are started again. One without data is never started."""
        if not self.start:
            return {}
        return {host: setup for host, setup in self.setups.items() if self.facts[host.name].data_dir.has_wal}


def prepare_adoption_rollback(
    cluster: Cluster, facts: Mapping[str, HostFacts], *, delete_data: bool, start: bool
) -> AdoptionRollback:
    """Check that the setup of etcd-flows may be removed, and the previous one put back.

    Args:
        start: Whether to start the previous units.

    Raises:
        Refused: A host belongs to another cluster, or the previous setup would not work.
    """
    rollback = AdoptionRollback(cluster, facts, previous_setups_by_host(cluster, facts), delete_data, start)
    raise_if_errors([error for host in rollback.hosts for error in _host_errors(rollback, host)])
    if start:
        raise_if_errors(_outdated_setup_errors(cluster, facts))
    return rollback


def verify_previous_files(rollback: AdoptionRollback) -> Phase:
    """Plan to check that the previous setups still have their files, before any member is stopped."""
    summary = "check that the previous program and certificates are still there"
    steps = [
        Step(host.name, "check", summary, CheckPreviousFilesExist(setup.needs))
        for host, setup in rollback.setups_to_start.items()
    ]
    return host_phase("check-setup", "check the previous setup", steps)


def record_rollback_start(rollback: AdoptionRollback) -> Phase:
    """Plan to record on each host that the return has started, so that other flows refuse to change it."""
    summary = "record that the return has started"
    steps = [
        Step(host.name, "note", summary, SavePreviousSetup(replace(setup, state="returning")))
        for host, setup in rollback.setups.items()
    ]
    return host_phase("record-return", "start the return to the previous setup", steps)


def stop_managed_members(rollback: AdoptionRollback) -> Phase:
    """Plan to stop all members that have the setup of etcd-flows."""
    steps = [plan_stop_member(host, rollback.facts[host.name]) for host in rollback.managed_hosts]
    return host_phase("stop-member", "stop the members", steps)


def uninstall_managed_setup(rollback: AdoptionRollback) -> Phase:
    """Plan to remove what etcd-flows has installed."""
    cluster, steps = rollback.cluster, list[Step | None]()
    for host in rollback.hosts:
        facts = rollback.facts[host.name]
        if host in rollback.setups and not rollback.delete_data:
            facts = replace(facts, state="")  # the state file stays, as with etcd.existing
        pki_files = removable_pki_files(cluster, host, facts)
        steps.append(plan_uninstall_member(cluster, host, facts, pki_files, delete_data=rollback.delete_data))
    return host_phase("uninstall-etcd", "remove etcd's files", steps)


def restore_previous_setup(rollback: AdoptionRollback) -> Phase:
    """Plan to put back the unit, settings and certificates that the adoption has saved."""
    steps = [plan_restore_previous_setup(host, setup) for host, setup in rollback.setups.items()]
    return host_phase("restore-setup", "put the previous setup back", steps)


def start_previous_units(rollback: AdoptionRollback) -> Phase:
    """Plan to start the previous units, and to wait until they are ready if enough hosts have data for a quorum."""
    cluster, steps = rollback.cluster, list[Step]()
    hosts_with_data = [host for host in cluster.hosts if rollback.facts[host.name].data_dir.has_wal]
    for host, setup in rollback.setups_to_start.items():
        steps += plan_start_previous_unit(cluster, host, setup, gate=len(hosts_with_data) >= cluster.quorum)
    return host_phase("start-member", "start the previous setup", steps)


def remove_saved_setup(rollback: AdoptionRollback) -> Phase:
    """Plan to remove the saved copies and the record of the adoption."""
    steps = [Step(host.name, "forget", "remove the copies", RemovePreviousSetup()) for host in rollback.setups]
    return host_phase("clean-up-host", "finish", steps)


def stop_with_unfinished_rollback(rollback: AdoptionRollback) -> Recovery | None:
    """Return the recovery of all phases: the error says how to finish or undo the return. None if data is deleted."""
    if rollback.delete_data:
        return None

    def stop(context: RunContext, failure: PhaseFailure) -> None:
        error = failure.error
        if error.exit_code == 1:  # refusals and unreachable hosts have their own remedy
            error.state = "the return is unfinished, and the cluster may be down; its data is kept"
            error.remedy = Message(
                "correct the cause, and run this again; with ",
                Options("--accept", Override.NO_RESTART),
                ", it does not wait for etcd. To undo the return: ",
                Command("adopt-cluster", "--plan", cluster=rollback.cluster),
            )
        raise error

    return Recovery(
        "the run stops; the data is kept, and the same command resumes the return", stop, changes_nothing=True
    )


def list_rollback_notes(rollback: AdoptionRollback) -> list[str]:
    """Return the notes of the plan: whether clients are interrupted, and what is left to the operator."""
    if rollback.delete_data:
        return []
    cluster, notes = rollback.cluster, list[str]()
    unit = next(iter(rollback.setups.values())).unit
    stopped_hosts = set(stop_managed_members(rollback).hosts)
    serving_count = sum(facts.data_dir.has_wal for name, facts in rollback.facts.items() if name not in stopped_hosts)
    if stopped_hosts and serving_count < cluster.quorum:
        notes.append(f"the return to {unit} interrupts clients")
    if stopped_names := [host.name for host in rollback.setups if host not in rollback.setups_to_start]:
        notes.append(f"{unit} is not started on {', '.join(stopped_names)}")
    notes.append(
        f"for backups, restores and repairs, set `existing: {unit}` below `etcd` in the cluster file afterwards"
    )
    return notes


def _host_errors(rollback: AdoptionRollback, host: Host) -> Iterator[EtcdFlowsError]:
    """Yield the reasons not to change this host."""
    cluster, facts = rollback.cluster, rollback.facts[host.name]
    yield from unmounted_disk_errors(host, facts)
    if host not in rollback.setups:
        yield from member_conflict_errors(cluster, host, facts)
    elif facts.state and (conflict := member_identity_error(cluster, host, facts)):
        yield conflict
    elif rollback.delete_data and facts.data_dir.users and not has_managed_config(host, facts):
        remedy = Message(
            "return to it first, without ",
            Options("--delete-data"),
            ": ",
            Command("destroy-cluster", "--plan", cluster=cluster),
        )
        yield Refused("the previous setup is running with this data", host=host.name, remedy=remedy)


class _Incompatibility(NamedTuple):
    """A change since the adoption that would make a previous setup fail, and what to do about it."""

    reason: str
    remedy: Wording


def _outdated_setup_errors(cluster: Cluster, facts: Mapping[str, HostFacts]) -> list[Refused]:
    """Return the reasons not to start the previous setups, because the cluster has changed since the adoption."""
    without_restart = Command("destroy-cluster", "--accept", Override.NO_RESTART, "--plan", cluster=cluster)
    return merge_identical_errors(
        Refused(
            f"the previous setup would not work: {reason}",
            host=host.name,
            remedy=Message(
                remedy, ". Or put it back without starting etcd, and correct it with its own tool: ", without_restart
            ),
        )
        for host in cluster.hosts
        for reason, remedy in _find_incompatibilities(cluster, host, facts[host.name])
    )


def _find_incompatibilities(cluster: Cluster, host: Host, facts: HostFacts) -> Iterator[_Incompatibility]:
    setup = read_previous_setup(host, facts)
    if setup is None and has_managed_config(host, facts):
        remove_command = build_member_command(cluster, "remove-member", host.name)
        yield _Incompatibility("this host has none", Message("remove such members first: ", remove_command))
    if setup is None or setup.state != "adopted":
        return
    if facts.etcd_version and minor_version_of(facts.etcd_version) != minor_version_of(setup.version):
        downgrade_command = Command("upgrade-cluster", "--downgrade", "--plan", cluster=cluster)
        yield _Incompatibility(
            f"it has etcd {setup.version}, the members {facts.etcd_version}",
            Message(f'set `version: "{setup.version}"` below `etcd`, and run: ', downgrade_command),
        )
    keep_current = "keep the current setup"
    if setup.peer_url != host.peer_url:
        yield _Incompatibility(f"it has the address {setup.peer_url}", keep_current)
    trusted_cas = read_host_certificates(host, facts, "ca")
    if not trusted_cas or certificate_fingerprint(trusted_cas[0]) != setup.ca:
        yield _Incompatibility("the CA was replaced", keep_current)
    expiry = datetime.fromtimestamp(setup.expires, UTC)
    if expiry < datetime.now(UTC):
        yield _Incompatibility(f"its certificates expired on {format_utc_minute(expiry)}", keep_current)
