"""Restores of clusters whose hosts are in given conditions, ready to be planned."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tasks.base.config.cluster import Cluster, Host, RestoreHook, RestoreHooks
from tasks.base.config.snapshots import StoreSettings
from tasks.base.copy_id import CopyId
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import DataCopy, Loss, SnapshotChoice
from tasks.machines.hosts.facts import DataDirProcess, FileFact, HostFacts
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.timelines import rules
from tasks.machines.timelines.record import TimelineSource, new_timeline
from tasks.operations.restore.model import Restore, RestoredData, RestoreRequest
from tests.support.config import etcd_specs
from tests.support.members.member_facts import CURRENT_TIMELINE, Condition, make_cluster_state
from tests.support.restore.sources import change_source, make_source

SNAPSHOT = "20261224T143000Z-6f3a9c1e"
#: Number of the timeline that these restores create.
RESTORED_TIMELINE = 20261225000000
#: Hosts in these conditions can't be read, and are declared lost.
LOST: tuple[Condition, ...] = ("off", "denied")


def make_cluster(members: int = 3, *, hooks: bool = False) -> Cluster:
    """Return a cluster with one store; its hooks stop and start a client on the machine ``app``."""
    hosts = (etcd_specs.make_host(f"etcd-0{n}", f"10.0.0.1{n}") for n in range(1, members + 1))
    cluster = etcd_specs.make_cluster(*hosts)
    store = StoreSettings.model_construct(name="local", directory=Path("backups"))
    cluster = replace(cluster, snapshots=cluster.snapshots.replace(stores=(store,)))
    if not hooks:
        return cluster
    machine = etcd_specs.make_host("app", "10.0.0.21")
    stop, start = (RestoreHook(f"{verb}-app", machine, f"systemctl {verb} app", 60.0) for verb in ("stop", "start"))
    return replace(cluster, restore=RestoreHooks((stop,), (start,)))


def make_state(*conditions: Condition, hooks: bool = False) -> ClusterState:
    """Return the state of a cluster with one host in each condition; unreadable hosts are declared lost."""
    cluster = make_cluster(len(conditions), hooks=hooks)
    lost_hosts = [host.name for host, condition in zip(cluster.hosts, conditions, strict=True) if condition in LOST]
    return make_cluster_state(*conditions, lost_hosts=lost_hosts, cluster=cluster)


def make_compared_copy(name: str, revision: int, common_revision: int, **changes: Any) -> DataCopy:
    """Return the data of a running member at ``HOST:PATH``, after a restore has compared it with its source."""
    copy = DataCopy(CopyId(name), "member", "c1", 1, revision, 0.0, host=CopyId(name).host, history="history")
    return replace(copy, common_revision=common_revision, **changes)


def make_restore(state: ClusterState, *, named: bool = True, creates_cluster: bool = False) -> Restore:
    """Return the restore of a small snapshot, at revision 100 of the hosts' newest timeline.

    Args:
        named: Whether the operator has named the snapshot; otherwise it is restored as the newest data.
    """
    source_timeline = rules.newest_data_version(state.observed)[0] or CURRENT_TIMELINE.number
    source = make_source(SNAPSHOT, timeline=source_timeline)
    members = state.cluster
    if rules.has_split_brain_risk(state.observed):
        members = members.with_only_hosts(state.facts)
    origin = TimelineSource("snapshot", SNAPSHOT, source.timeline, source.revision)
    timeline = new_timeline(members, RESTORED_TIMELINE, "uuid-1", "token", origin)
    data = RestoredData(timeline, source, source.database, 100, 20, 1_000_000_000, lost_hosts=state.lost_hosts)
    choice = SnapshotChoice(SNAPSHOT if named else "")
    request = RestoreRequest(choice, lost_hosts=state.lost_hosts, creates_cluster=creates_cluster)
    data = replace(data, creates_cluster=creates_cluster)
    copies = [
        make_compared_copy(f"{name}:{state.facts[name].data_dir.path}", 100, 100, timeline=source_timeline)
        for name in state.views
        if state.facts[name].state
    ]
    facts = {name: _with_open_files(state.cluster.host(name), host_facts) for name, host_facts in state.facts.items()}
    state = replace(state, facts=facts)
    return Restore(state, request, data, Path("excerpt.db"), initial_loss=Loss(tuple(copies)))


def _with_open_files(host: Host, facts: HostFacts) -> HostFacts:
    """A member that etcd-flows has set up runs with its unit, and has its database open."""
    if not (facts.service.running and facts.state):
        return facts
    process = DataDirProcess(facts.service.main_pid, "/opt/bin/etcd", "/system.slice/etcd.service", facts.data_dir.path)
    unit = FileFact(host.paths.unit_file, "file", content=MANAGED_FILE_HEADER.encode())
    return replace(facts, data_dir=replace(facts.data_dir, users=(process,)), files={**facts.files, unit.path: unit})


def make_rollback(state: ClusterState) -> Restore:
    """Return the restore of a snapshot that is three minutes old; the members have accepted 150 writes since."""
    pki = state.cluster.pki.replace(state_dir=Path("/home/ops/.local/state/etcd-flows/prod-a"))
    restore = make_restore(replace(state, cluster=replace(state.cluster, pki=pki)))
    taken_at = datetime(2026, 12, 24, 14, 30, tzinfo=UTC).timestamp()
    data = replace(restore.data, source=change_source(restore.data.source, taken_at=taken_at), keys=65)
    copies = [make_compared_copy(f"{name}:{facts.data_dir.path}", 250, 100) for name, facts in state.facts.items()]
    loss = Loss(tuple(copies), timeline=1, has_later_writes=True)
    return replace(restore, data=data, initial_loss=loss, current_keys=210, planned_at=taken_at + 200)
