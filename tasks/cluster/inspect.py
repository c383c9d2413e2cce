"""Inspecting a cluster: what its hosts and members report, and what to do next. Nothing is changed."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping

from tasks.cluster.advice import Advice, NewestBackup, advise_next_step
from tasks.cluster.facts import gather_facts
from tasks.cluster.fencing import find_responding_urls as answering_at
from tasks.cluster.member_status import get_cluster_views, get_member_list
from tasks.cluster.state import ClusterState, build_cluster_state
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, Refused
from tasks.etcd.members import ClusterView
from tasks.hosts.facts import HostFacts
from tasks.hosts.lock import BACKUP_FLOW_NAMES, read_lock_owners
from tasks.output.progress import emit
from tasks.pki.client import client_cert_paths
from tasks.run import current_run, task
from tasks.snapshots.catalog.latest import (
    find_latest_stored_state,
    map_cluster_ids_to_timelines,
    snapshot_timeline_number,
    stale_backup_error,
)
from tasks.snapshots.catalog.repository import open_repository


@task("inspect-cluster")
def inspect_cluster(cluster: Cluster, lost_hosts: Collection[str] = ()) -> ClusterState:
    """Read the facts of all hosts, and what the members report. Hosts that do not respond are part of the result.

    Args:
        lost_hosts: Names of hosts that the operator has declared permanently lost.

    Returns:
        The state; its cluster has the version of etcd determined, if the cluster file sets none.

    Raises:
        InputError: ``etcd.extra`` is invalid for the etcd version of the cluster.
        Refused: Two hosts are the same machine.
    """
    emit("phase", "check hosts and members")
    cluster, facts, errors = gather_facts(cluster)
    return inspect_members(cluster, facts, errors, dead=lost_hosts)


def refresh_state(state: ClusterState, facts: Mapping[str, HostFacts]) -> ClusterState:
    """The state with newer facts of its hosts, such as those read under the lock; the members are queried again."""
    return inspect_members(state.cluster, facts, state.host_errors, dead=state.lost_hosts)


def inspect_members(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    errors: Mapping[str, EtcdFlowsError] | None = None,
    views: Mapping[str, ClusterView] | None = None,
    dead: Collection[str] = (),
) -> ClusterState:
    """Ask the members, and combine what they and the hosts report.

    Args:
        facts: Of the hosts that could be observed.
        errors: Of the others.
        views: From :func:`get_cluster_views`; None to query the members now.
        dead: Hosts that the operator has given up.
    """
    views = get_cluster_views(cluster, facts) if views is None else views
    return build_cluster_state(cluster, facts, errors, views, () if views else get_member_list(cluster, facts), dead)


def advise_from_live_state(found: ClusterState, store: str = "") -> Advice:
    """What to do next with this cluster; reads the stores, and who is working on the hosts, only if that matters.

    Args:
        store: Consider only backups in this store; empty for all stores.
    """
    advice = advise_next_step(found)
    if advice.action != "none" and (wait := advise_if_locked(found)):
        return wait
    return (
        advise_next_step(found, find_newest_backup(found.cluster, store))
        if advice.action in ("restore", "bootstrap")
        else advice
    )


def advise_if_locked(found: ClusterState) -> Advice | None:
    """Advice if another run is changing the hosts: what they report is true only for a moment."""
    owners, _ = read_lock_owners(found.cluster.with_only_hosts(found.facts).hosts)
    others = (
        one for one in owners.values() if one and one.flow not in BACKUP_FLOW_NAMES and one.run != current_run().id
    )
    if other := next(others, None):
        said = f"{other.description}, is working on this cluster. Wait until it has ended."
        return Advice("wait", f"{said} If it hangs, cancel it, or stop its process on that machine.")
    return None


def check_not_running_elsewhere(found: ClusterState, names: Iterable[str]) -> None:
    """Refuse to start or rebuild members here that run at the address in the member list.

    Raises:
        Refused: The cluster file is an old copy, or a machine that a member has left was started again.
    """
    cluster, seen = found.cluster, found.quorum
    for host in map(cluster.host, names) if seen else ():
        entry = seen.membership_of(host) if seen else None
        if seen is None or entry is None or found.facts[host.name].service.running or host.peer_url in entry.peer_urls:
            continue
        known = {one.client_url for one in cluster.hosts}.union(*(o.client_urls for o in seen.members if o != entry))
        if urls := answering_at(
            [url for url in entry.client_urls if url not in known], client_cert_paths(cluster.pki).ca
        ):
            raise Refused(
                f"{host.name} runs at {', '.join(urls)}; the cluster file has {host.client_url}",
                host=host.name,
                remedy="if the cluster file is an old copy, correct the address, and keep the host at the old address "
                "switched off. If the member is to move to this host, first stop etcd at its current address",
            )


def find_newest_backup(cluster: Cluster, store: str = "", uuid: str = "") -> NewestBackup | None:
    """The newest backup; None if the cluster file has no store.

    Args:
        store: Consider only this store; empty for all.
        uuid: Identity of the cluster; empty if no host knows it.
    """
    if not cluster.snapshots.stores:
        return None
    empty = False
    try:
        with open_repository(cluster, store) as library:
            empty = not library.failed and all(catalog.state == "empty" for catalog in library.catalogs)
            library.check_any_store_readable()
            catalogs = library.filter_by_cluster_uuid(uuid).catalogs
            entry = find_latest_stored_state(catalogs)
            unread = library.unavailable_store_error or stale_backup_error(catalogs, entry)
            copy = (snapshot_timeline_number(entry, map_cluster_ids_to_timelines(catalogs)), entry.revision)
    except EtcdFlowsError as error:
        problem = f"{error.message} (what to do: {error.remedy})" if error.remedy and not empty else error.message
        return NewestBackup(problem=problem, stores_empty=empty)
    return NewestBackup(
        entry.name, time.time() - entry.as_of, entry.verified, copy, unreadable_reason=unread.message if unread else ""
    )
