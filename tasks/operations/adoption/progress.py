"""Moving members from the systemd units of another tool to the setup of etcd-flows: what is left to do.

Until its turn, a member is observed and changed as with ``etcd.existing``. So there are two kinds of facts: those of
:class:`ClusterState` are about the setup that runs each member now, the *managed* facts are about the files that
etcd-flows writes. See :mod:`tasks.operations.adoption.checks` for the refusals, and :mod:`flows.adopt_cluster` for the
order of the phases. See design.md#adoption.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

from tasks.base.config.cluster import Cluster, Host
from tasks.base.host_names import format_host_names
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import report_phase
from tasks.base.run import task
from tasks.base.untrusted_input import build_validated, translate_parse_errors
from tasks.data.cluster.facts import gather_all_facts, gather_facts
from tasks.data.cluster.inspect import inspect_members
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, Refused, merge_identical_errors, raise_if_errors
from tasks.machines.etcd.errors import auth_remedy
from tasks.machines.hosts.adoption_record import PreviousSetup, read_previous_setup
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install import host_steps, unmanaged
from tasks.machines.install.binaries import resolve_etcd_version, with_installed_version
from tasks.machines.install.config import check_extra_settings, render_etcd_env
from tasks.machines.install.identity import has_managed_config
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.certificates import certificate_fingerprint
from tasks.machines.pki.plan import PkiPlan, plan_certificates
from tasks.machines.pki.renewal import read_host_certificates
from tasks.machines.plans.model import Phase
from tasks.machines.timelines import rules
from tasks.operations.adoption.checks import (
    format_existing_remedy,
    lost_capability_errors,
    lost_data_errors,
    unadoptable_member_errors,
)
from tasks.operations.shared_steps.first_timeline import ClusterIdentity, plan_data_dir_assignment
from tasks.operations.shared_steps.rolling import restart_downtime_notes


class AdoptionState(NamedTuple):
    """A cluster of which another tool may still run some members.

    Args:
        cluster: The cluster as its file describes it, with the version of etcd that the members have.
        managed_facts: The facts about the files that etcd-flows writes, by host name.
        previous_units: The unit of each member that does not have the setup of etcd-flows yet, by host name.
        running: The cluster as it runs now, observed through those units.
    """

    cluster: Cluster
    managed_facts: Mapping[str, HostFacts]
    previous_units: Mapping[str, str]
    running: ClusterState


@dataclass(frozen=True)
class Adoption:
    """What is left to do of an adoption. In ``unfinished_hosts`` and its two parts, the leader is the last host.

    Args:
        setups: The previous setup of each host, by name.
        untouched_hosts: The hosts on which the previous setup has not been saved yet.
        unfinished_hosts: The hosts on which the adoption has not been recorded as finished.
        interrupted_hosts: The unfinished hosts that an interrupted run has stopped, or given settings that do not work.
        hosts_to_switch: The unfinished hosts that still run with the previous unit.
        data_dir_phases: They record the cluster's first timeline, and write the state files.
    """

    state: AdoptionState
    setups: Mapping[str, PreviousSetup]
    untouched_hosts: tuple[Host, ...]
    unfinished_hosts: tuple[Host, ...]
    interrupted_hosts: tuple[Host, ...]
    hosts_to_switch: tuple[Host, ...]
    data_dir_phases: tuple[Phase, ...]
    pki: PkiPlan

    @property
    def cluster(self) -> Cluster:
        """The cluster as it will be."""
        return self.state.cluster


@task("inspect-cluster")
@report_phase("check hosts and members")
def inspect_for_adoption(cluster: Cluster) -> AdoptionState:
    """Read the state of all hosts and members, whichever unit runs them. Nothing is changed.

    Raises:
        EtcdFlowsError: A host does not respond.
        Refused: See :func:`find_previous_units`.
    """
    cluster, managed_facts, errors = gather_facts(cluster)
    remedy = Message(
        "remove it from the cluster file, and return to the previous setup: ", _build_return_command(cluster)
    )
    raise_if_errors([error.or_else(remedy) for error in errors.values()])
    return inspect_previous_units(cluster, managed_facts)


def inspect_previous_units(cluster: Cluster, managed_facts: Mapping[str, HostFacts]) -> AdoptionState:
    """Read the facts of the units that another tool has set up, and query all members.

    Raises:
        InputError: ``etcd.extra`` is invalid for the version of etcd that the members have.
        Refused: See :func:`find_previous_units`.
    """
    units = find_previous_units(cluster, managed_facts)
    previous_facts = gather_all_facts(cluster.with_other_units(units).with_only_hosts(units))
    running_facts = {**managed_facts, **previous_facts}
    cluster = with_installed_version(resolve_etcd_version(cluster, running_facts), running_facts)
    check_extra_settings(cluster)
    running = inspect_members(cluster.with_other_units(units), running_facts)
    return AdoptionState(cluster, managed_facts, units, running)


def find_previous_units(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, str]:
    """Return, by host name, the systemd unit of each member that does not have the setup of etcd-flows yet.

    Raises:
        Refused: No systemd unit runs such a member.
    """
    units, errors = dict[str, str](), list[EtcdFlowsError]()
    for host in cluster.hosts:
        host_facts = facts[host.name]
        if has_managed_config(host, host_facts) or not get_host_kind(host).unit_file:
            continue
        processes = host_facts.data_dir.users
        if setup := read_previous_setup(host, host_facts):
            units[host.name] = setup.unit
        elif not processes:
            message = f"no etcd is running with data in {host.paths.data_dir}"
            remedy = Message(
                "correct data_dir, or start the member. To repair it, ", format_existing_remedy(cluster, facts)
            )
            errors.append(Refused(message, host=host.name, remedy=remedy))
        elif unit := unmanaged.systemd_unit_of_process(processes[0]):
            units[host.name] = unit
        else:
            errors += unmanaged.data_dir_in_use_errors(host, host_facts)[:1]
    raise_if_errors(errors)
    return units


def prepare_adoption(
    state: AdoptionState, authority: CertificateAuthority | None, identity: ClusterIdentity
) -> Adoption | None:
    """Check that the members can be adopted, and decide what is left to do, also after an interruption. Pure.

    Args:
        authority: The CA in the operator's state directory; None if there is none.
        identity: Used if the cluster has no timeline yet.

    Returns:
        None if all members have the setup of etcd-flows.

    Raises:
        Refused: A member is not healthy, its CA is not available, or its clients would lose something.
    """
    cluster, managed_facts, previous_units, running = state
    unmanaged_hosts = [host for host in running.cluster.hosts if host.name in previous_units]
    saved_setups = {
        host.name: setup for host in cluster.hosts if (setup := read_previous_setup(host, managed_facts[host.name]))
    }
    if not unmanaged_hosts and all(setup.state == "adopted" for setup in saved_setups.values()):
        return None

    untouched_hosts = [host for host in unmanaged_hosts if host.name not in saved_setups]
    member_errors = unadoptable_member_errors(cluster, running, untouched_hosts)
    raise_if_errors([*member_errors, *lost_data_errors(cluster, managed_facts, saved_setups)])
    capability_errors = list[Refused]()
    for host in unmanaged_hosts:
        if running.facts[host.name].service.running:
            capability_errors += lost_capability_errors(cluster, host, running.facts[host.name], authority)
    raise_if_errors(merge_identical_errors(capability_errors))

    setups = dict(saved_setups)
    for host in untouched_hosts:
        setups[host.name] = _describe_setup(host, previous_units[host.name], running.facts[host.name])
    pki = plan_certificates(cluster, managed_facts, authority, now=datetime.now(UTC))
    unfinished_hosts = [host for host in cluster.hosts if host.name in setups and setups[host.name].state != "adopted"]
    unfinished_hosts.sort(key=lambda host: host.name in running.statuses and running.statuses[host.name].is_leader)
    interrupted_hosts = [host for host in unfinished_hosts if _is_stopped_or_unhealthy(running, host)]
    hosts_to_switch = [
        host for host in unfinished_hosts if host not in interrupted_hosts and host.name in previous_units
    ]
    data_dir_phases, timelines_after = list[Phase](), running.observed
    if hosts_to_switch:
        data_dir_phases, timelines_after = plan_data_dir_assignment(running, identity)
    if not interrupted_hosts and rules.advise_recovery(timelines_after) != "healthy":
        raise Refused("the members do not all have current data", remedy=format_existing_remedy(cluster, managed_facts))
    return Adoption(
        state=state,
        setups=setups,
        untouched_hosts=tuple(untouched_hosts),
        unfinished_hosts=tuple(unfinished_hosts),
        interrupted_hosts=tuple(interrupted_hosts),
        hosts_to_switch=tuple(hosts_to_switch),
        data_dir_phases=tuple(data_dir_phases),
        pki=pki,
    )


def _is_stopped_or_unhealthy(state: ClusterState, host: Host) -> bool:
    if not state.facts[host.name].service.running:
        return True
    return state.quorum is not None and host.name not in state.quorum.healthy


def _describe_setup(host: Host, unit: str, facts: HostFacts) -> PreviousSetup:
    """Return the record of the setup that runs a member now, from which a later run decides if it would still work."""
    ca, server, peer = (read_host_certificates(host, facts, name)[0] for name in ("ca", "server", "peer"))
    first_expiry = min(certificate.not_valid_after_utc for certificate in (ca, server, peer))
    setting_files = [value for name, value in (facts.service.environ or {}).items() if name.endswith("_FILE")]
    needed_paths = [path for path in (facts.service.program, *setting_files) if path.startswith("/")]
    with translate_parse_errors(host.name):
        return build_validated(
            PreviousSetup,
            unit=unit,
            peer_url=host.peer_url,
            expires=int(first_expiry.timestamp()),
            owner=facts.data_dir.base_owner,
            version=facts.etcd_version,
            ca=certificate_fingerprint(ca),
            needs=tuple(dict.fromkeys(needed_paths)),
        )


def list_adoption_notes(adoption: Adoption) -> Iterator[Wording]:
    """Yield the notes of the plan: the downtime, the settings that change, and what the operator has to do."""
    cluster, running = adoption.cluster, adoption.state.running
    if running.quorum:
        yield from restart_downtime_notes(running.quorum)
    yield "data, member ids and the CA stay the same, so clients keep their certificates"
    host_names_by_change = dict[str, list[str]]()
    for host in running.cluster.hosts:
        if host.name in adoption.state.previous_units:
            for change in _list_setting_changes(cluster, host, running.facts[host.name]):
                host_names_by_change.setdefault(change, []).append(host.name)
    for change, host_names in host_names_by_change.items():
        yield f"{format_host_names(host_names)}: {change}"
    if cluster.client_login is None and any(view.auth_enabled for view in running.views.values()):
        yield auth_remedy()
    yield "from now on, the previous tool must not manage etcd on these hosts: it would overwrite the unit"
    for package in {name for facts in running.facts.values() for name in facts.data_dir.purged_by}:
        yield f"leave the package {package} installed: removing it stops etcd, and purging it deletes /var/lib/etcd"
    if cluster.client_certificate:
        yield "afterwards, remove client_certificate from the cluster file: etcd-flows then uses and renews its own"
    yield Message("to return to the previous setup: ", _build_return_command(cluster))
    yield from adoption.pki.notes


def _build_return_command(cluster: Cluster) -> Command:
    return Command("destroy-cluster", "--plan", cluster=cluster)


def _list_setting_changes(cluster: Cluster, host: Host, facts: HostFacts) -> Iterator[str]:
    """Yield ``NAME: old -> new`` for each setting that changes, except file paths and settings for the first start."""
    new_settings = parse_env_file(render_etcd_env(cluster, host))
    for name, value in sorted((facts.service.environ or {}).items()):
        if name.endswith("_FILE") or name in host_steps.FIRST_START_SETTINGS:
            continue
        if value.lower() != new_settings.get(name, "").lower():
            yield f"{name}: {value} -> {new_settings.get(name, 'not set')}"
