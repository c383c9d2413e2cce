"""Observing all hosts of a cluster in parallel. Nothing is changed."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.errors import EtcdFlowsError, raise_if_errors
from tasks.machines.etcd.members import lost_member_remedy
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import FactQuery, read_data_facts
from tasks.machines.hosts.lock import ClusterLock
from tasks.machines.hosts.tasks import gather_host_facts
from tasks.machines.install import binaries, host_steps
from tasks.machines.install.binaries import resolve_etcd_version
from tasks.machines.install.config import check_extra_settings
from tasks.machines.install.identity import same_machine_errors
from tasks.machines.parallel import ErrorsByHost, in_thread, run_on_hosts
from tasks.machines.pki import renewal
from tasks.machines.ssh.shell import open_shell
from tasks.machines.timelines.host_timelines import (
    check_record_formats,
    claimed_timelines,
    confirm_records,
    find_majority_timeline,
)
from tasks.machines.timelines.record import Timeline


def gather_all_facts(cluster: Cluster) -> dict[str, HostFacts]:
    """Facts of all hosts of the cluster, by host name.

    Raises:
        EtcdFlowsError: A host could not be observed; nothing was changed anywhere.
    """
    facts = run_on_hosts(
        cluster.hosts, lambda host: gather_host_facts.submit(host, member_fact_query(cluster, host))
    ).require_all("checking the hosts")
    check_record_formats(facts, cluster.quorum)
    return confirm_records(facts, cluster.quorum)


def gather_reachable_facts(cluster: Cluster) -> tuple[dict[str, HostFacts], ErrorsByHost]:
    """Facts of the hosts that respond, and the errors of the others, by host name."""
    facts, errors = run_on_hosts(
        cluster.hosts, lambda host: gather_host_facts.submit(host, member_fact_query(cluster, host))
    )
    check_record_formats(facts, cluster.quorum)
    return confirm_records(facts, cluster.quorum), errors


def gather_certificate_facts(cluster: Cluster) -> dict[str, HostFacts]:
    """Facts of all hosts; of their files, only the certificates are read."""
    query = partial(certificate_fact_query, cluster)
    facts = run_on_hosts(cluster.hosts, lambda host: gather_host_facts.submit(host, query(host)))
    return facts.require_all("checking the certificates")


def gather_facts(cluster: Cluster) -> tuple[Cluster, dict[str, HostFacts], ErrorsByHost]:
    """Observe all hosts.

    Returns:
        The cluster with its etcd version determined, facts by host, and errors of the other hosts.

    Raises:
        InputError: ``etcd.extra`` is invalid for the etcd version of the cluster.
        Refused: Two hosts are the same machine: each change to one of them would affect the other.
    """
    facts, errors = gather_reachable_facts(cluster)
    raise_if_errors(same_machine_errors(cluster, facts))
    resolved_cluster = resolve_etcd_version(cluster, facts)
    check_extra_settings(resolved_cluster)
    return resolved_cluster, facts, errors


def raise_host_errors(errors: Mapping[str, EtcdFlowsError]) -> None:
    """Raise the errors of the hosts that could not be read, if there are any."""
    raise_if_errors(list(errors.values()), "not all hosts could be checked")


def warn_unreachable_hosts(errors: Mapping[str, EtcdFlowsError]) -> None:
    """Warn about the hosts that a flow continues without."""
    for error in errors.values():
        emit("warning", Message("skipped, since it is unreachable: ", error.message), host=error.host)


def add_lost_host_remedies(cluster: Cluster, facts: Mapping[str, HostFacts], unreachable: ErrorsByHost) -> ErrorsByHost:
    """Errors of the unreachable hosts. If the others have a quorum, they also say what to do if a host is lost."""
    if len(facts) < cluster.quorum or not any(host_facts.state for host_facts in facts.values()):
        return unreachable
    return {
        name: error.or_else(lost_member_remedy(cluster, name, len(cluster.hosts)))
        for name, error in unreachable.items()
    }


def read_current_timeline(
    cluster: Cluster, lock: ClusterLock | None, spare_names: Collection[str] = ()
) -> Timeline | None:
    """The timeline that a majority of all hosts uses, asking the locked ones; None if there is no such majority.

    Args:
        spare_names: Hosts that may have been left out of the lock; see :func:`read_majority_timeline`.
    """
    locked_hosts = lock.hosts if lock else ()
    spare_hosts = [host for host in cluster.hosts if host.name in spare_names and host not in locked_hosts]
    return read_majority_timeline(cluster, locked_hosts, spare_hosts if len(locked_hosts) >= cluster.quorum else ())


def read_majority_timeline(
    cluster: Cluster, hosts: Sequence[Host], spare_hosts: Sequence[Host] = ()
) -> Timeline | None:
    """The timeline that a majority of all hosts uses, asking these; None if there is no such majority.

    Args:
        spare_hosts: Are asked only if the others have a timeline, but too few of them agree.
    """
    facts, errors = run_on_hosts(hosts, in_thread(partial(_read_data_facts, cluster)))
    timeline = find_majority_timeline(cluster, confirm_records(facts, cluster.quorum))
    if timeline is None and spare_hosts and any(host_facts.state for host_facts in facts.values()):
        return read_majority_timeline(cluster, [*hosts, *spare_hosts])
    if timeline is None:
        for error in errors.values():
            emit("warning", Message("its timeline is unknown: ", error.message), host=error.host)
    return timeline


def read_recorded_timelines(cluster: Cluster, hosts: Iterable[Host]) -> list[Timeline]:
    """The timelines of all data directories on those of the hosts that respond, also of prepared ones.

    Unconfirmed records are included, so this may only be used to keep data.

    Raises:
        Refused: A record has a newer format, so it is unknown what has to be kept.
    """
    facts, _ = run_on_hosts(hosts, in_thread(partial(_read_data_facts, cluster)))
    check_record_formats(facts, cluster.quorum)
    return [timeline for host_facts in facts.values() for timeline in claimed_timelines(host_facts)]


def _read_data_facts(cluster: Cluster, host: Host) -> HostFacts:
    with open_shell(host) as shell:
        return read_data_facts(shell, FactQuery.for_host(host, user=cluster.etcd.user, stat=(), contents=()))


def member_fact_query(cluster: Cluster, host: Host) -> FactQuery:
    """All facts that the planners need about this host."""
    stats, contents = host_steps.config_fact_paths(host)
    for more_stats, more_contents in (renewal.pki_fact_paths(host), binaries.install_fact_paths(host)):
        stats, contents = stats | frozenset(more_stats), contents | frozenset(more_contents)
    return FactQuery.for_host(host, user=cluster.etcd.user, stat=stats - contents, contents=contents)


def certificate_fact_query(cluster: Cluster, host: Host) -> FactQuery:
    """Return a query for only the host's certificates; it is fast, since it leaves out the programs' checksums."""
    _, contents = renewal.pki_fact_paths(host)
    return replace(member_fact_query(cluster, host), stat=frozenset(), contents=frozenset(contents))
