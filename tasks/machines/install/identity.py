"""Which cluster and which member a host belongs to, from the records in its data. Pure."""

from collections.abc import Mapping
from datetime import UTC, datetime
from statistics import mode

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.hosts.static_pods import KUBEADM_MANIFEST_PATH
from tasks.machines.timelines.host_timelines import (
    claimed_timelines,
    get_data_dir_timeline,
    get_state_file,
    get_timeline_in_use,
)
from tasks.machines.timelines.record import Timeline, is_plausible_timeline_number


def choose_second_cluster_prefix(client_port: int) -> str:
    """A ``prefix`` for our files about a member of another tool, on a host that has those of another cluster."""
    return f"/var/lib/etcd-flows-{client_port}"


def latest_host_timeline(facts: HostFacts) -> Timeline | None:
    """The timeline in use; if that data is gone, the newest one that the host has; None if it has none."""
    timelines = [
        timeline
        for directory in facts.data_dir.all
        if (timeline := get_data_dir_timeline(directory)) and not directory.replaced
    ]
    return get_timeline_in_use(facts) or max(timelines, key=lambda timeline: timeline.number, default=None)


def find_cluster_uuid(cluster: Cluster, facts: Mapping[str, HostFacts]) -> str:
    """The UUID that most hosts have; among equals, that of the newest timeline. Empty if no host has one."""
    timelines = [
        timeline
        for host in cluster.hosts
        if host.name in facts and (timeline := latest_host_timeline(facts[host.name]))
    ]
    newest_first = sorted(timelines, key=lambda timeline: -timeline.number)
    return mode(timeline.uuid for timeline in newest_first) if timelines else ""


def timeline_to_sign(cluster: Cluster, facts: Mapping[str, HostFacts], timeline: Timeline | None) -> Timeline | None:
    """The record for the manifest of a safety snapshot; None if it is only the word of a minority, and implausible.

    Such a snapshot may have what only one host has left. Unless a majority of the state files names its timeline, that
    has to be of the cluster that most hosts belong to, and not from the future.
    """
    if timeline is None:
        return None
    state_files = [state_file for host_facts in facts.values() if (state_file := get_state_file(host_facts))]
    is_confirmed = sum(state_file.timeline == timeline.number for state_file in state_files) >= cluster.quorum
    if not is_confirmed and not is_plausible_timeline_number(timeline.number, datetime.now(UTC)):
        return None
    return timeline.with_members_of(cluster) if timeline.uuid == find_cluster_uuid(cluster, facts) else None


def has_managed_config(host: Host, facts: HostFacts) -> bool:
    """Whether etcd-flows has written the unit or the settings of a host."""
    files = (facts.files.get(path) for path in (host.paths.unit_file, host.paths.env_file))
    return any(file and MANAGED_FILE_HEADER.encode() in (file.content or b"") for file in files)


def has_managed_etcd(facts: HostFacts) -> bool:
    """Whether the etcd on this host, or its data, has a timeline: etcd-flows created or adopted it."""
    return get_state_file(facts) is not None or latest_host_timeline(facts) is not None


def member_identity_error(cluster: Cluster, host: Host, facts: HostFacts) -> EtcdFlowsError | None:
    """Why this cluster file must not be applied to this host's data; None if it may be.

    Data of unknown origin, of another cluster, or of another member of the same cluster is refused: starting it with a
    changed identity would lose it or damage the cluster. A changed address is updated in the member list instead.
    """
    data_dir, timeline = facts.data_dir, latest_host_timeline(facts)
    if timeline is None:  # the disk of another host has no record that root knows here
        timeline = max(claimed_timelines(facts), key=lambda timeline: timeline.number, default=None)
    kind = get_host_kind(host)
    env = kind.get_settings(facts)
    member = ""
    if timeline:
        member = timeline.member
    elif data_dir.kind == "etcd":
        member = env.get("ETCD_NAME", "")
    if data_dir.kind == "foreign" and timeline is None:
        message = f"{host.paths.data_dir} contains files that are not etcd's: {', '.join(data_dir.entries)}"
        remedy = "set `data_dir` for this host to an empty directory"
    elif data_dir.kind == "etcd" and not member and kind.permits_setup_changes:
        kubeadm = facts.files.get(KUBEADM_MANIFEST_PATH)
        kubeadm_note = f" (kubeadm's: there is {KUBEADM_MANIFEST_PATH})" if kubeadm and kubeadm.present else ""
        message = f"{host.paths.data_dir} contains the data of an etcd member of an unknown cluster{kubeadm_note}"
        remedy = "leave the data there: an etcd that is stopped now, such as a pod, may need it. Use another host, or "
        remedy += "set `data_dir` for this host to an empty directory"
    elif timeline and timeline.cluster != cluster.name:
        message = f"this host belongs to the cluster {timeline.cluster!r}, not to {cluster.name!r}"
        remedy = (
            f"if the name was changed in the cluster file, set `name: {format_yaml_value(timeline.cluster)}` "
            "again: an existing cluster "
        )
        remedy += "can't be renamed. Otherwise correct the address of this host. "
        if kind.permits_setup_changes:
            remedy += f"If its data is not needed, move the contents of {host.paths.data_dir} to another place, and "
            remedy += f"remove {host.paths.state_file}"
        else:
            remedy += "If it runs both clusters, set the `data_dir` of this one"
    elif member and member != host.name:
        message = f"this host is the member {member!r}, the cluster file calls it {host.name!r}"
        remedy = (
            f"set `name: {format_yaml_value(member)}` for this host again, or correct its address: a member can't "
            "be renamed. If the "
        )
        remedy += "disk of another host is attached here, attach this host's own disk"
    else:
        return None
    return Refused(message, host=host.name, remedy=remedy)


def same_machine_errors(cluster: Cluster, facts: Mapping[str, HostFacts]) -> tuple[Refused, ...]:
    """Refuse hosts of the cluster file that are one machine with different addresses: their files would collide.

    Cloned machines share /etc/machine-id; boot ID and process namespace together show whether two hosts are one.
    """
    first_host_by_machine: dict[tuple[str, tuple[str, ...]], Host] = {}
    errors = []
    for host in cluster.hosts:
        boot = facts[host.name].boot if host.name in facts else ""
        service_paths = get_host_kind(host).service_paths
        other = first_host_by_machine.setdefault((boot, service_paths), host) if boot else host
        if other is not host:
            errors.append(
                Refused(
                    f"{other.name} ({other.ssh.address}) and {host.name} ({host.ssh.address}) are the same machine, "
                    f"{facts[host.name].hostname}: two members would overwrite each other's files",
                    host=host.name,
                    remedy=f"correct the address of {other.name} or {host.name} in the cluster file",
                )
            )
    return tuple(errors)
