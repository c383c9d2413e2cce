"""Facts of hosts in each condition that tests use."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Any, Literal, get_args

from tasks.base.config.cluster import Cluster, Host
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.errors import AccessDenied, EtcdFlowsError, HostUnreachable
from tasks.machines.etcd.members import ClusterView, MemberListEntry, MemberStatus
from tasks.machines.hosts.env_file import parse_env_file, render_env_file
from tasks.machines.hosts.facts import DataDir, FileFact, HostFacts, ServiceFact
from tasks.machines.install.data_dirs import build_state_file
from tasks.machines.releases.etcd_versions import parse_version
from tasks.machines.timelines.record import Timeline, TimelineSource, new_timeline, timeline_data_dir
from tests.support.config import etcd_specs as specs
from tests.support.hosts.simulation import bare_host_facts

CLUSTER = replace(specs.make_cluster(), source=None)
HOSTS = CLUSTER.hosts


def make_timelines(cluster: Cluster) -> tuple[Timeline, Timeline]:
    """Return the cluster's first timeline, and the current one, which a restore has created."""
    first, current = 20261201000000, 20261222001830
    return (
        new_timeline(cluster, first, "uuid-1", f"token-{first}", TimelineSource("empty")),
        new_timeline(cluster, current, "uuid-1", f"token-{current}", TimelineSource("snapshot")),
    )


OLD_TIMELINE, CURRENT_TIMELINE = make_timelines(CLUSTER)

Condition = Literal[
    "runs",  # with the others, if they are a quorum
    "stopped",
    "held",  # for a restore that was not committed
    "prepared",  # a restore was committed on another host
    "old",  # it missed the last restore
    "emptied",
    "deleted",  # the data of a running member
    "by hand",  # a running member that etcd-flows did not create
    "damaged",  # etcd exits whenever it is started, and says that its data is the reason
    "exits",  # the same, for a reason that is not known
    "restarting",  # it is unknown whether etcd would stay up
    "stalled",  # it runs, but no read through it succeeds
    "alone",  # it serves with its own member list, as after --force-new-cluster
    "read-only",  # its filesystem
    "full",  # its filesystem
    "never started",  # a member of a new cluster, whose etcd exits before it writes anything
    "corrupt",  # its data differs from that of the others
    "reinstalled",  # the data disk was kept
    "new",
    "removed",  # from the member list, and stopped
    "unmounted",
    "denied",  # the login
    "foreign",  # another cluster's data
    "off",
]
_VARIANTS = ("exits", "restarting", "stalled", "alone", "read-only", "full", "never started")
#: Without the conditions that differ from others only in their advice.
BASIC_CONDITIONS: tuple[Condition, ...] = tuple(name for name in get_args(Condition) if name not in _VARIANTS)


@cache  # the tests of all combinations of conditions ask for the same facts thousands of times
def make_member_facts(
    host: Host, *, running: bool = True, timeline: Timeline = CURRENT_TIMELINE, **changes: Any
) -> HostFacts:
    """Return the facts of a host whose member has the data of a timeline.

    Args:
        changes: Replace fields of the data directory.
    """
    path, bare_facts = timeline_data_dir(host, timeline.number), bare_host_facts(CLUSTER, host)
    current_directory = replace(
        DataDir(path, log=True, database=True, record=timeline.for_member(host.name).to_bytes().decode()), **changes
    )
    kind: Any = "etcd" if current_directory.log else "absent"
    state = build_state_file(host, bare_facts, timeline).to_bytes().decode()
    service = ServiceFact(True, enabled=True)
    if running:
        service = replace(service, active="active", main_pid=9, environ=parse_env_file(state))
    data = replace(bare_facts.data_dir, kind=kind, path=path, all=(current_directory,) if current_directory.log else ())
    return replace(bare_facts, state=state, data_dir=data, service=service, etcd_version="3.6.16", etcd_user=True)


def make_facts(host: Host, condition: Condition, cluster: Cluster = CLUSTER) -> HostFacts | EtcdFlowsError:
    """Return the facts of a host in a condition."""
    first, current = make_timelines(cluster)
    running, stopped = (
        make_member_facts(host, timeline=current),
        make_member_facts(host, running=False, timeline=current),
    )
    held_state_file = build_state_file(host, stopped, current, held=True).to_bytes().decode()
    prepared_directory = DataDir(
        timeline_data_dir(host, current.number), prepared=True, record=current.for_member(host.name).to_bytes().decode()
    )
    unused = replace(prepared_directory, prepared=False, start_empty=True)
    old = make_member_facts(host, running=False, timeline=first)
    restored = replace(old.data_dir, all=(*old.data_dir.all, prepared_directory))
    empty = make_member_facts(host, running=False, timeline=current, log=False)
    unmanaged = replace(running.data_dir, path=host.paths.data_dir, all=(DataDir(host.paths.data_dir, log=True),))
    member_environ = {"ETCD_NAME": host.name, "ETCD_DATA_DIR": host.paths.data_dir, "ETCD_CLIENT_CERT_AUTH": "true"}
    member_environ |= {"ETCD_LISTEN_PEER_URLS": host.peer_url, "ETCD_LISTEN_CLIENT_URLS": host.client_url}
    settings = FileFact(host.paths.env_file, "file", content=render_env_file(member_environ.items()).encode())
    by_hand = replace(
        running,
        state="",
        data_dir=unmanaged,
        files={**running.files, settings.path: settings},
        service=replace(running.service, environ=member_environ),
    )
    failing_service = ServiceFact(
        True, "activating", enabled=True, failure="a reason that nobody has seen before", exits=True
    )
    facts_by_condition: dict[Condition, HostFacts | EtcdFlowsError] = {
        "runs": running,
        "corrupt": running,
        "stopped": stopped,
        "removed": stopped,
        "held": replace(stopped, state=held_state_file),
        "prepared": replace(old, data_dir=restored),
        "old": old,
        "emptied": empty,
        "deleted": replace(running, data_dir=empty.data_dir),
        "by hand": by_hand,
        "damaged": replace(stopped, service=replace(failing_service, failure="invalid database", rejects_data=True)),
        "exits": replace(stopped, service=failing_service),
        "restarting": replace(stopped, service=replace(failing_service, exits=False)),
        "stalled": running,
        "alone": running,
        "read-only": replace(stopped, data_dir=replace(stopped.data_dir, read_only=True)),
        "full": replace(stopped, data_dir=replace(stopped.data_dir, free_bytes=0)),
        "never started": replace(stopped, service=failing_service, data_dir=replace(empty.data_dir, all=(unused,))),
        "reinstalled": replace(stopped, state="", service=ServiceFact(False), etcd_version=None),
        "new": bare_host_facts(CLUSTER, host),
        "unmounted": replace(empty, data_dir=replace(empty.data_dir, not_mounted="/var/lib/etcd")),
        "denied": AccessDenied("login as ops was refused", host=host.name, remedy="check ssh.user"),
        "foreign": make_member_facts(
            host, running=False, record=replace(CURRENT_TIMELINE, cluster="prod-b").to_bytes().decode()
        ),
        "off": HostUnreachable("no route to host", host=host.name),
    }
    return facts_by_condition[condition]


def make_cluster_views(
    conditions: Sequence[Condition], alarms: Sequence[str] = (), member_count: int = 0, cluster: Cluster = CLUSTER
) -> Mapping[str, ClusterView]:
    """Return the views of the members that have a quorum; the first one is the leader.

    Args:
        member_count: Number of members, if there are others than those in the cluster file.
    """
    names = [host.name for host in cluster.hosts]
    serving_indexes = [
        n for n, condition in enumerate(conditions) if condition in ("runs", "corrupt", "deleted", "by hand")
    ]
    members = [
        MemberListEntry(f"a{n}", host.name, (host.peer_url,), (host.client_url,), False)
        for n, (host, condition) in enumerate(zip(cluster.hosts, conditions, strict=True))
        if condition != "removed"
    ]
    unknown = MemberListEntry("b9", "etcd-09", ("https://x:2380",), ("https://x:2379",), False)
    members += [unknown] * (member_count - len(cluster.hosts))
    status = MemberStatus("", "", "", "", "c", "3.6.16", 1, 1, None, 1, 1, 1, False, 1, ())
    views = {}
    for entry, condition in zip(members, (other for other in conditions if other != "removed"), strict=False):
        if condition == "alone":
            own_status = replace(status, name=entry.name, member_id=entry.member_id, leader_id=entry.member_id)
            views[entry.name] = ClusterView(own_status, (entry,), ())
    if 2 * len(serving_indexes) <= len(members):
        return views
    all_alarms = (
        *alarms,
        *(f"memberID:{int(f'a{n}', 16)} alarm:CORRUPT" for n in serving_indexes if conditions[n] == "corrupt"),
    )
    for n in serving_indexes:
        own_status = replace(status, name=names[n], member_id=f"a{n}", leader_id=f"a{serving_indexes[0]}")
        views[names[n]] = ClusterView(own_status, tuple(members), all_alarms)
    return views


def make_cluster_state(
    *conditions: Condition,
    alarms: Sequence[str] = (),
    member_count: int = 0,
    lost_hosts: Sequence[str] = (),
    cluster: Cluster = CLUSTER,
) -> ClusterState:
    """Return the state of a cluster whose hosts are in these conditions."""
    facts_by_host = {
        host.name: make_facts(host, condition, cluster)
        for host, condition in zip(cluster.hosts, conditions, strict=True)
    }
    errors = {name: outcome for name, outcome in facts_by_host.items() if isinstance(outcome, EtcdFlowsError)}
    facts = {name: outcome for name, outcome in facts_by_host.items() if isinstance(outcome, HostFacts)}
    return build_cluster_state(
        cluster, facts, errors, make_cluster_views(conditions, alarms, member_count, cluster), lost_hosts=lost_hosts
    )


def make_too_old_error(version: str) -> str:
    """Return the error of this version in a cluster that has the next minor version."""
    major, minor, _ = parse_version(version)
    return f"invalid downgrade; server version is lower than determined cluster version: {major}.{minor + 1}"


def make_state_with_versions(members: str) -> ClusterState:
    """Return the state of members such as ``runs 3.7.4, too-old 3.5.36``; the cluster has the first version.

    The error of a member that is too old asks for the next minor version.
    """
    descriptions = [member.split() for member in members.split(", ")]
    conditions: list[Any] = ["exits" if condition == "too-old" else condition for condition, _ in descriptions]
    state = make_cluster_state(*conditions)
    facts = {}
    for (name, host_facts), (condition, version) in zip(state.facts.items(), descriptions, strict=True):
        service = host_facts.service
        if condition == "too-old":
            service = replace(service, failure=make_too_old_error(version))
        facts[name] = replace(host_facts, service=service, etcd_version=version)
    release = replace(state.cluster.release, version=descriptions[0][1])
    return replace(state, facts=facts, cluster=replace(state.cluster, release=release))
