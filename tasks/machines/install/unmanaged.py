"""Recognizes an etcd that is not the one in the cluster file, or not set up as that says. Pure.

Such an etcd is never changed. It is either managed in its own setup (``etcd.existing``), or adopted by a flow of its
own (:mod:`tasks.operations.adoption.progress`).
"""

import posixpath
import re
from collections.abc import Iterator, Mapping
from statistics import mode

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.base.messages import Command, Message, Wording
from tasks.base.next_steps import NextStep, run_step
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.hosts.adoption_record import PreviousSetup, read_previous_setup
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import DataDirProcess, HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.service_logs import find_unknown_flag, is_setup_error
from tasks.machines.hosts.settings.reader import is_setting_true
from tasks.machines.hosts.static_pods import KUBEADM_MANIFEST_PATH
from tasks.machines.hosts.systemd_units import SYSTEMD_UNIT, format_disable_command, is_service_name
from tasks.machines.install.identity import has_managed_config, has_managed_etcd, member_identity_error
from tasks.machines.install.static_pod_checks import static_pod_errors
from tasks.machines.releases.etcd_versions import find_flag_successor
from tasks.machines.timelines.host_timelines import get_timeline_in_use

#: Users in a unit file that mean root; a unit without a user runs as root, too.
ROOT_USER_NAMES = frozenset({"", "root", "0"})


class StartedByHand(Refused):
    """The host has our unit, but an etcd outside of it uses the data."""


class DatabaseLocked(Refused):
    """A program other than etcd has locked a database of the member.

    Attributes:
        pid: Its process id.
        is_in_use: Whether it is the database with which the member starts, which it then can't.
    """

    pid = 0
    is_in_use = False


def migrate_data_remedy() -> Message:
    """How to move the data of a cluster that can't be adopted to a new one."""
    return Message(
        "to move the data to other hosts: stop the clients, and run `etcdctl snapshot save /var/tmp/etcd.db` on this "
        "host. Copy that file to the machine with etcd-flows, write a cluster file new.yaml for the other hosts, and "
        "run there: ",
        Command("bootstrap-cluster", "--from-snapshot", "./etcd.db", cluster="new.yaml"),
    )


def has_unmanaged_etcd(host: Host, facts: HostFacts) -> bool:
    """Whether etcd runs or has data here, but was not installed by etcd-flows."""
    has_etcd = facts.data_dir.kind == "etcd" or facts.service.running
    timeline = get_timeline_in_use(facts)
    runs_without_state_file = not facts.state and not get_host_kind(host).reads_state_file
    if runs_without_state_file and timeline and timeline.source.kind == "adopted":
        return has_etcd  # a run was interrupted between the record and the state file; its own unit needs neither
    return has_etcd and not has_managed_etcd(facts)


def unmanaged_etcd_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """Refuse to stop and remove an etcd that etcd-flows did not install; empty if it did."""
    if not has_unmanaged_etcd(host, facts):
        return ()
    message = "etcd is running here, or has data here, but etcd-flows did not install it"
    remedy = "check the address in the cluster file; to remove this etcd, use what installed it"
    return (Refused(message, host=host.name, remedy=remedy),)


#: A container in a control group path: its runtime and ID.
_CONTAINER = re.compile(r"(docker|libpod|cri-containerd|crio|containerd)[-/:]([0-9a-f]{12})[0-9a-f]*(?:\.scope)?$")


def data_dir_in_use_errors(host: Host, facts: HostFacts) -> tuple[EtcdFlowsError, ...]:
    """Refuse data that another etcd is using, or has a unit for; empty if only this host's own member uses it."""
    if not get_host_kind(host).unit_file:
        return ()
    has_unit, is_managed = facts.file(host.paths.unit_file).present, has_managed_config(host, facts)
    processes = {process.pid: process for process in facts.data_dir.users}.values()  # a link may show one twice
    runs_our_program = facts.service.program.startswith(f"{host.paths.install_dir}/etcd-v")  # also if its unit is gone
    if is_managed and (has_unit or runs_our_program):
        return tuple(
            _other_process_error(host, facts, process)
            for process in processes
            if process.pid != facts.service.main_pid and systemd_unit_of_process(process) != SYSTEMD_UNIT
        )
    in_use_errors = tuple(_data_in_use_error(host, facts, process) for process in processes)
    if in_use_errors or is_managed or not has_unit or facts.data_dir.kind != "etcd":
        return in_use_errors
    message = f"{host.paths.data_dir} has the data of {SYSTEMD_UNIT}, which etcd-flows did not set up"
    return (Refused(message, host=host.name, remedy=_manage_in_place_remedy(SYSTEMD_UNIT)),)


def systemd_unit_of_process(process: DataDirProcess) -> str:
    """The systemd service that runs a process; empty if a container or something else does."""
    unit = process.cgroup.rpartition("/")[2]
    return unit if is_service_name(unit) and "kubepods" not in process.cgroup else ""


def _manage_in_place_remedy(existing: str) -> str:
    return f"to manage this etcd in its own setup, set `existing: {existing}` below `etcd` in the cluster file"


def adoption_state_errors(cluster: Cluster, host: Host, facts: HostFacts) -> tuple[EtcdFlowsError, ...]:
    """Refuse a host whose adoption is unfinished, or that the cluster file describes as it was before."""
    setup = read_previous_setup(host, facts)
    is_file_outdated = not get_host_kind(host).permits_setup_changes and has_managed_config(host, facts)
    if setup is None or (setup.state == "adopted" and not is_file_outdated):
        return ()
    return (adoption_error(cluster, host, facts, setup),)


def adoption_error(cluster: Cluster, host: Host, facts: HostFacts, setup: PreviousSetup) -> Refused:
    """Return why a host can't be changed during or after an adoption, and how to continue.

    Args:
        setup: The record of this host, or, if it has none, that of another one.
    """
    if not get_host_kind(host).permits_setup_changes:
        message = f"etcd-flows has adopted this cluster from {setup.unit}"
        return Refused(message, host=host.name, remedy="remove `existing` below `etcd` from the cluster file")
    adopt, roll_back = (Command(flow, "--plan", cluster=cluster) for flow in ("adopt-cluster", "destroy-cluster"))
    if not facts.data_dir.has_wal:
        message = f"this member has lost its data while it was moved from or to {setup.unit}"
        step, alternatives = run_step("Return to the previous setup, in which it can be repaired", roll_back), []
    elif setup.state == "returning":
        message = f"the return to {setup.unit} is unfinished"
        step, alternatives = run_step("Finish it", roll_back), [run_step("To undo it", adopt)]
    else:
        message = f"the adoption of {setup.unit} is unfinished"
        step, alternatives = run_step("Finish it", adopt), [run_step("To undo it", roll_back)]
    return Refused(message, host=host.name).with_steps([step], alternatives)


def member_conflict_errors(cluster: Cluster, host: Host, facts: HostFacts) -> tuple[EtcdFlowsError, ...]:
    """Why the etcd on this host, or its data, is not the cluster file's member; empty if it is, or there is none."""
    conflict = member_identity_error(cluster, host, facts)
    return (
        adoption_state_errors(cluster, host, facts)
        or static_pod_errors(host, facts)
        or data_dir_in_use_errors(host, facts)
        or ((conflict,) if conflict else ())
    )


def _other_process_error(host: Host, facts: HostFacts, process: DataDirProcess) -> Refused:
    if process.program and posixpath.basename(process.program).removesuffix(" (deleted)") != "etcd":
        message = f"{process.program} (process {process.pid}) has locked the database in {process.directory}"
        error = DatabaseLocked(message, host=host.name, remedy="wait until it has ended")
        error.pid, error.is_in_use = process.pid, process.directory == facts.data_dir.path
        return error
    place = f"process {process.pid}, {_describe_cgroup(process.cgroup)}"
    message = f"etcd was started outside {SYSTEMD_UNIT} ({place}), and has {process.directory} open"
    if process.directory != facts.data_dir.path:
        message += f"; the member's own data is in {facts.data_dir.path}"
    text = f"On {host.name}, stop that etcd (`kill {process.pid}`), and whatever restarts it; its data stays"
    steps = (
        NextStep("stop", text, members=(host.name,)),
        run_step(f"Start etcd in {SYSTEMD_UNIT}", Command("bootstrap-cluster")),
    )
    return StartedByHand(message, host=host.name).with_steps(steps)


def _data_in_use_error(host: Host, facts: HostFacts, process: DataDirProcess) -> Refused:
    packages, unit = facts.data_dir.purged_by, systemd_unit_of_process(process)
    warning = f". Do not purge the package {packages[0]}: that deletes /var/lib/etcd" if packages else ""
    error = Refused(
        f"{process.directory} is in use by a running etcd that etcd-flows did not start: process {process.pid} "
        f"({process.program or 'program unknown'}), {_describe_cgroup(process.cgroup)}",
        host=host.name,
        state=f"nothing was changed. The data is live: do not move or delete it{warning}",
        remedy=Message("this etcd can't be adopted. Leave it running; ", migrate_data_remedy()),
    )
    if "kubepods" in process.cgroup:
        error.remedy = _manage_in_place_remedy(KUBEADM_MANIFEST_PATH)
    elif unit:
        disabling = f"Only if nobody uses it (installing a package may have started it): {format_disable_command(unit)}"
        adoption = run_step("To take full control of it", Command("adopt-cluster", "--plan"))
        error.with_steps([NextStep("fix", _manage_in_place_remedy(unit))], [adoption, NextStep("fix", disabling)])
    return error


def _describe_cgroup(cgroup: str) -> str:
    """The unit, container or pod of a control group, in words that an on-call engineer knows."""
    match = _CONTAINER.search(cgroup)
    if "kubepods" in cgroup:
        container = f", container {match[2]}" if match else ""
        return f"in a Kubernetes pod (kubeadm: {KUBEADM_MANIFEST_PATH}{container})"
    if match:
        return f"in the {'Podman' if match[1] == 'libpod' else match[1].capitalize()} container {match[2]}"
    unit = cgroup.rpartition("/")[2]
    return f"in the unit {unit}" if unit else "outside any systemd unit"


def parse_unit_user(content: bytes | None) -> str:
    """The user that the service of a unit file runs as; empty for root."""
    lines = (content or b"").decode(errors="replace").splitlines()
    users = [line.partition("=")[2].strip() for line in lines if line.partition("=")[0].strip() == "User"]
    return "" if not users or users[-1] in ROOT_USER_NAMES else users[-1]


def user_change_errors(cluster: Cluster, facts: Mapping[str, HostFacts]) -> list[Refused]:
    """Refuse to change running members to another user: they could not read keys that belong to it.

    They would refuse all new connections, also after a rollback. Members that run as root can be changed.
    """
    users = dict[str, str]()
    for host in () if cluster.is_externally_managed else cluster.hosts:
        unit = facts[host.name].files.get(host.paths.unit_file)  # other service managers have none
        if unit and facts[host.name].service.running:
            users[host.name] = parse_unit_user(unit.content)
    if users and mode(users.values()) == cluster.etcd.user:  # an earlier change of the user was interrupted
        return []
    refusals = {
        name: _describe_user_mismatch(cluster, user)
        for name, user in users.items()
        if user not in ("", cluster.etcd.user)
    }
    return [Refused(message, host=name, remedy=remedy) for name, (message, remedy) in refusals.items()]


def _describe_user_mismatch(cluster: Cluster, user: str) -> tuple[str, str]:
    return (
        f"etcd runs as {user}, but the cluster file has {cluster.etcd.user}",
        f"set etcd.user: {format_yaml_value(user)}",
    )


def required_data_owner(cluster: Cluster, host: Host, facts: HostFacts) -> str:
    """The owner that existing data needs before our unit can start (``user:group``); empty if it has that owner."""
    user, data_dir = get_host_kind(host).get_system_user(cluster), facts.data_dir
    if not user or data_dir.kind != "etcd" or not data_dir.list_other_owners(user):
        return ""
    return f"{user}:{user}"


def unmanageable_data_errors(cluster: Cluster, host: Host, facts: HostFacts) -> tuple[EtcdFlowsError, ...]:
    """Why the data of a member that is not ours can't be managed as the cluster file says; empty if it can."""
    kind = get_host_kind(host)
    if not kind.permits_setup_changes and not facts.service.known:
        message = f"there is no {host.existing}, which etcd.existing names"
        remedy: Wording = "correct that key; or set up this host again with the tool that manages etcd there"
        if host.is_kubeadm_node and cluster.snapshots.may_store_kubernetes_keys:
            restore = Command("bootstrap-cluster", "--from-snapshot", "latest", "--plan", cluster=cluster)
            remedy += Message(". If all nodes are lost, do not run kubeadm, but: ", restore)
        return (Refused(message, host=host.name, remedy=remedy),)
    # This asks the cluster file, not the kind of host: during an adoption, another tool's unit runs the member too, but
    # the file can't have the keys for the schemes.
    if cluster.etcd.existing and (scheme_errors := tuple(_scheme_errors(host, facts))):
        return scheme_errors
    is_other_unit = not kind.permits_setup_changes and not host.is_kubeadm_node  # a pod has static_pod_errors
    if is_other_unit and (moved_errors := _moved_by_other_tool_errors(host, facts)):
        return moved_errors
    # Another tool's member serves and restarts with such a log, unless a state file says where its log has to be.
    if (facts.state or not cluster.etcd.existing) and (log_errors := separate_log_errors(host, facts)):
        return log_errors
    # Below the prefix of a member that shares a machine, no other tool has set up an etcd.
    if kind.permits_shared_machine or has_managed_etcd(facts):
        return ()
    if (data_dir := _effective_data_dir(host, facts)) != _strip_slash(host.paths.data_dir):
        # This applies to a stopped member too: with our settings, it would start with an empty directory.
        return (_other_data_dir_error(host, data_dir),)
    problems = _data_location_problems(host, facts)
    return tuple(Refused(message, host=host.name, remedy=remedy) for message, remedy in problems)


def refused_setup_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """Return an error if another tool's member would not start with any data, since its settings are wrong."""
    if get_host_kind(host).permits_setup_changes or facts.service.running or not is_setup_error(facts.service.failure):
        return ()
    remedy = f"Correct {host.existing} on {host.name}"
    if not host.is_kubeadm_node:
        remedy = f"On {host.name}, correct the settings of {host.existing}, and restart it"
    flag = find_unknown_flag(facts.service.failure)
    if successor := find_flag_successor(flag):
        remedy += f": --{flag} is now {successor}, and etcd 3.7 has no other --experimental flag either"
    elif successor is not None:
        remedy += f": delete --{flag}, which was removed with the v2 API"
    return (Refused(f"etcd can't start here: {facts.service.failure}", host=host.name, remedy=remedy),)


def _moved_by_other_tool_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """The cluster file says where `init` has found the data. A restore by hand usually puts it elsewhere."""
    base = _strip_slash(host.paths.data_dir)
    used_dir = _strip_slash((facts.service.environ or {}).get("ETCD_DATA_DIR", ""))
    next_dir = _strip_slash(facts.service.next_data_dir)
    is_used_dir_known = not used_dir or f"{used_dir}/".startswith(f"{base}/")
    if next_dir in ("", base) and is_used_dir_known:
        return ()
    if used_dir and next_dir and used_dir != next_dir:
        actual_dir = base if is_used_dir_known else used_dir
        message = f"etcd keeps its data in {actual_dir}, but {host.existing} would start it in {next_dir}"
        remedy = f"restart no member; set its data directory to {actual_dir} again in the settings of {host.existing}"
        return (Refused(message, host=host.name, remedy=remedy),)
    undo = f"; if the data was not moved there, undo that change in the settings of {host.existing}"
    return (_other_data_dir_error(host, next_dir or used_dir, undo),)


def _other_data_dir_error(host: Host, data_dir: str, alternative: str = "") -> Refused:
    return Refused(
        f"etcd keeps its data in {data_dir}, but the cluster file has {host.paths.data_dir}",
        host=host.name,
        remedy=f"set data_dir: {format_yaml_value(data_dir)} for this host, or etcd.data_dir for all{alternative}",
    )


def _scheme_errors(host: Host, facts: HostFacts) -> Iterator[Refused]:
    """With a wrong scheme, a restore would give the members addresses at which they can't reach each other."""
    settings = effective_etcd_settings(host, facts)
    schemes = (
        ("client_scheme", host.client_scheme, "ETCD_ADVERTISE_CLIENT_URLS"),
        ("peer_scheme", host.peer_scheme, "ETCD_INITIAL_ADVERTISE_PEER_URLS"),
    )
    for key, configured_scheme, variable in schemes:
        scheme = settings.get(variable, "").partition("://")[0]
        if scheme in ("http", "https") and scheme != configured_scheme:
            yield Refused(
                f"etcd has {scheme} in {variable}, but the cluster file has {configured_scheme}",
                host=host.name,
                remedy=f"set `{key}: {scheme}` in the section `etcd`",
            )


def has_v2_api_enabled(host: Host, facts: HostFacts) -> bool:
    """Whether a member has, or had, the v2 API enabled."""
    return is_setting_true(effective_etcd_settings(host, facts).get("ETCD_ENABLE_V2"))


def _data_location_problems(host: Host, facts: HostFacts) -> Iterator[tuple[str, str]]:
    """A member that runs without data in the directory that it should have."""
    if facts.service.running and facts.data_dir.kind != "etcd":
        deleted = "ETCD_DATA_DIR" in effective_etcd_settings(host, facts)
        yield (
            f"etcd is running here, and its data is not in {host.paths.data_dir}",
            "the files were deleted: run `etcdctl snapshot save /var/tmp/etcd.db` before etcd stops"
            if deleted
            else "set data_dir to its directory; if it belongs to another cluster, use another host",
        )


def _strip_slash(path: str) -> str:
    return path.rstrip("/")


def _effective_data_dir(host: Host, facts: HostFacts) -> str:
    return _strip_slash(effective_etcd_settings(host, facts).get("ETCD_DATA_DIR") or host.paths.data_dir)


def separate_log_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """Refuse to give other data to a member with ``wal-dir``: etcd would replay its previous log onto that data."""
    setting = _strip_slash(effective_etcd_settings(host, facts).get("ETCD_WAL_DIR", ""))
    default_dir = f"{host.paths.data_dir}/member/wal"
    log_dir = facts.data_dir.separate_log_dir or ("" if host.is_kubeadm_node else setting)  # a pod has other paths
    if log_dir in ("", default_dir):
        return ()
    message = f"etcd keeps its write-ahead log in {log_dir} (wal-dir), which etcd-flows can't replace"
    remedy = (
        f"move the log to {default_dir} and remove wal-dir (ETCD_WAL_DIR) from etcd's settings, on one host at a time, "
        "while its etcd is stopped; to keep wal-dir, replace and restore members with etcdctl and etcdutl"
    )
    return (Refused(message, host=host.name, remedy=remedy),)


def effective_etcd_settings(host: Host, facts: HostFacts) -> dict[str, str]:
    """The settings of the running process; if there is none, those of the next start."""
    if facts.service.environ is not None:
        return facts.service.environ
    if facts.service.planned and not get_host_kind(host).permits_setup_changes:
        return _with_host_data_dir(facts, facts.service.planned.values)
    return parse_env_file(facts.file(host.paths.env_file).text)


def _with_host_data_dir(facts: HostFacts, settings: dict[str, str]) -> dict[str, str]:
    """A link or a pod may give the data directory another name; it is left out if the host's is unknown."""
    others = {name: value for name, value in settings.items() if name != "ETCD_DATA_DIR"}
    return others | {"ETCD_DATA_DIR": facts.service.next_data_dir} if facts.service.next_data_dir else others


def mixed_cluster_errors(statuses: Mapping[str, MemberStatus]) -> tuple[EtcdFlowsError, ...]:
    """Refuse members that respond, but belong to different clusters: they must not share a cluster file."""
    if len({status.cluster_id for status in statuses.values()}) < 2:
        return ()
    details = ", ".join(f"{name} is in {status.cluster_id}" for name, status in sorted(statuses.items()))
    return (
        Refused(
            f"the members belong to different clusters: {details}",
            remedy="remove the host that does not belong to this cluster from the cluster file",
        ),
    )
