"""Plans the return of an adopted cluster to its previous setup (rule 53). Pure.

All members are stopped first: those of ours refuse the previous certificates of their peers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime

from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, Refused, refuse
from tasks.etcd.bootstrap import refuse_unmounted
from tasks.etcd.foreign import conflicts
from tasks.etcd.identity import identity_conflict
from tasks.etcd.previous import (
    PreviousSetup,
    RemoveRecord,
    RequireFiles,
    WriteRecord,
    is_ours,
    previous_setup,
    put_back,
    start_previous,
)
from tasks.etcd.removal import plan_remove, plan_stop
from tasks.etcd.versions import line_of
from tasks.hosts.facts import HostFacts
from tasks.members.refusals import once
from tasks.pki.certificates import fingerprint, when
from tasks.pki.judge import certificates_of
from tasks.pki.plan import removable
from tasks.plan import Phase, Step

#: The safety check to override to put a previous setup back without starting it.
NO_RESTART = "no-restart"


def setups_of(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[Host, PreviousSetup]:
    """The previous setup of each host that was adopted."""
    return {host: one for host in cluster.hosts if (one := previous_setup(host, facts[host.name]))}


def plan_return(
    cluster: Cluster, facts: Mapping[str, HostFacts], *, delete_data: bool, start: bool
) -> tuple[list[Phase], list[str]]:
    """Phases and notes of a plan that removes the setup of etcd-flows, and puts the previous one back.

    Args:
        start: Whether to start the previous units; those without data are never started.

    Raises:
        Refused: A host belongs to another cluster, or the previous setup would not work.
    """
    setups = setups_of(cluster, facts)
    ours = [host for host in cluster.hosts if is_ours(host, facts[host.name])]
    # An interrupted adoption has not reached the others, or an interrupted return has finished them.
    hosts = [host for host in cluster.hosts if host in setups or host in ours]
    refuse([one for host in hosts for one in _refusals(cluster, host, facts[host.name], delete_data=delete_data)])
    refuse(_outdated(cluster, facts) if start else ())
    started = {host: one for host, one in setups.items() if start and facts[host.name].data_dir.log}
    with_data = sum(facts[host.name].data_dir.log for host in cluster.hosts)
    starts = [start_previous(cluster, host, one, gate=with_data >= cluster.quorum) for host, one in started.items()]
    summary = "check that the previous program and certificates are still there"
    checks = [Step(host.name, "check", summary, RequireFiles(one.needs)) for host, one in started.items()]
    marks = [
        Step(host.name, "note", "record that the return has started", WriteRecord(replace(one, state="returning")))
        for host, one in setups.items()
    ]
    stops = tuple(step for host in ours if (step := plan_stop(host, facts[host.name])))
    removals = (_remove(cluster, host, facts[host.name], delete_data, adopted=host in setups) for host in hosts)
    phases = [
        Phase("check the previous setup", tuple(checks)),
        Phase("start the return to the previous setup", tuple(marks)),
        Phase("stop the members", stops),
        Phase("remove etcd's files", tuple(step for step in removals if step)),
        Phase("put the previous setup back", tuple(put_back(host, one) for host, one in setups.items())),
        Phase("start the previous setup", tuple(step for steps in starts for step in steps)),
        Phase("finish", tuple(Step(host.name, "forget", "remove the copies", RemoveRecord()) for host in setups)),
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
    return plan_remove(cluster, host, facts, removable(cluster, host, facts), delete_data=delete_data)


def _refusals(cluster: Cluster, host: Host, facts: HostFacts, *, delete_data: bool) -> Iterator[EtcdFlowsError]:
    yield from refuse_unmounted(host, facts)
    if previous_setup(host, facts) is None:
        yield from conflicts(cluster, host, facts)
    elif facts.state and (conflict := identity_conflict(cluster, host, facts)):
        yield conflict
    elif delete_data and facts.data_dir.users and not is_ours(host, facts):
        remedy = f"return to it first, without --delete-data: {cluster.command('destroy-cluster', '--plan')}"
        yield Refused("the previous setup is running with this data", host=host.name, remedy=remedy)


def _outdated(cluster: Cluster, facts: Mapping[str, HostFacts]) -> list[Refused]:
    """Refuse to start previous setups that no longer fit the cluster."""
    return once(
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
    setup, keep = previous_setup(host, facts), "keep the current setup"
    if setup is None and is_ours(host, facts):
        yield "this host has none", f"remove such members first: {cluster.change_member('remove-member', host.name)}"
    if setup is None or setup.state != "adopted":
        return
    if facts.etcd_version and line_of(facts.etcd_version) != line_of(setup.version):
        undo = f'set `version: "{setup.version}"` below `etcd`, and run: '
        undo += cluster.command("upgrade-cluster", "--downgrade", "--plan")
        yield f"it has etcd {setup.version}, the members {facts.etcd_version}", undo
    if setup.peer_url != host.peer_url:
        yield f"it has the address {setup.peer_url}", keep
    if setup.ca not in map(fingerprint, certificates_of(host, facts, "ca")[:1]):
        yield "the CA was replaced", keep
    if (end := datetime.fromtimestamp(setup.expires, UTC)) < datetime.now(UTC):
        yield f"its certificates expired on {when(end)}", keep
