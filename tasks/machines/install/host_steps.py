"""Plans the steps on each host so that the members run as specified in the cluster file. Pure: facts in, steps out.

The steps of a host, in order: ``account`` (system user), then release and certificates (planned elsewhere), ``config``
(env file, unit, wrapper, data directory), ``start`` or ``restart``, ``gate``.
"""

from collections.abc import Mapping

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.etcd.members import with_running_settings
from tasks.machines.hosts.adoption_record import previous_setup_path
from tasks.machines.hosts.env_file import diff_env_files, parse_env_file, render_env_file
from tasks.machines.hosts.facts import FileFact, HostFacts, ServiceFact
from tasks.machines.hosts.history_file import history_file_path
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.base import DirectorySpec
from tasks.machines.hosts.settings.reader import is_setting_true
from tasks.machines.hosts.systemd_units import effective_unit_lines, starts_member_alike
from tasks.machines.install.actions import EnsureSystemUser, StartMember, WaitUntilReady, WriteConfig, readiness_timeout
from tasks.machines.install.binaries import exec_permission_errors, with_member_version
from tasks.machines.install.config import member_config_paths, render_config_files
from tasks.machines.install.identity import choose_second_cluster_prefix, same_machine_errors
from tasks.machines.install.static_pod_checks import static_pod_errors
from tasks.machines.install.unmanaged import (
    member_conflict_errors,
    parse_unit_user,
    required_data_owner,
    unmanageable_data_errors,
    user_change_errors,
)
from tasks.machines.plans.model import Step
from tasks.machines.ssh.shell import FileWrite
from tasks.machines.timelines.host_timelines import get_state_file
from tasks.machines.timelines.record import find_base_data_dir


def config_fact_paths(host: Host) -> tuple[frozenset[str], frozenset[str]]:
    """Return the paths that planning needs facts about: those without their content, and those with it."""
    contents = {
        *member_config_paths(host),
        history_file_path(host),
        drained_marker_path(host),
        pending_hooks_path(host),
        unstored_data_path(host),
        previous_setup_path(host),
        *([control_plane_record_path(host)] if host.is_kubeadm_node else []),
    }
    kind = get_host_kind(host)
    stat_paths = {*kind.neighbor_manifest_paths, *(directory.path for directory in kind.config_dirs)}
    return frozenset(stat_paths), frozenset(contents)


def drained_marker_path(host: Host) -> str:
    """A file that exists if ``maintenance.before_restart`` has run, and ``maintenance.after_restart`` has not."""
    return f"{host.paths.record_dir}/drained"


def pending_hooks_path(host: Host) -> str:
    """A file with the names of the hooks that still have to run after a restore."""
    return f"{host.paths.record_dir}/hooks"


def unstored_data_path(host: Host) -> str:
    """A file with the paths of the data directories that still have to be stored after a restore."""
    return f"{host.paths.record_dir}/unstored"


def control_plane_record_path(host: Host) -> str:
    """A file that exists while the restore of a lost control plane is unfinished on this host."""
    return f"{host.paths.record_dir}/control-plane.json"


def bootstrap_errors(cluster: Cluster, facts: Mapping[str, HostFacts]) -> tuple[EtcdFlowsError, ...]:
    """Every reason why this cluster file must not be applied to these hosts; empty if it may be."""
    errors: list[EtcdFlowsError] = [*same_machine_errors(cluster, facts)]
    for host in cluster.hosts:
        host_facts = facts[host.name]
        errors += exec_permission_errors(host, host_facts)
        errors += member_conflict_errors(cluster, host, host_facts) or unmanageable_data_errors(
            cluster, host, host_facts
        )
        errors += unmounted_disk_errors(host, host_facts)
        errors += force_new_cluster_errors(host, host_facts)
    return tuple(errors or user_change_errors(cluster, facts))


def unmounted_data_disk(host: Host, facts: HostFacts) -> str:
    """Mount point of the data disk if it is not mounted; empty if there is data, or if no such disk is known.

    The mount point is known from the state file, or from /etc/fstab.
    """
    if facts.data_dir.has_wal:
        return ""
    state, data_dir = get_state_file(facts), facts.data_dir
    recorded_mount_point = state.data_mount if state else ""
    if data_dir.not_mounted:
        return data_dir.not_mounted
    return (
        "" if not recorded_mount_point or _is_below(data_dir.mounted_on, recorded_mount_point) else recorded_mount_point
    )


def _is_below(path: str, directory: str) -> bool:
    """Whether a path is in a directory, or is that directory."""
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")


class DataDirChanged(Refused):
    """The cluster file has another data directory than the one that has the member's data."""


def moved_data_dir_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """Refuse to change a member whose data is outside the cluster file's data directory; empty if it is inside."""
    state = get_state_file(facts)
    if state is None or _is_below(state.data_dir, host.paths.data_dir):
        return ()
    actual_dir = find_base_data_dir(state.data_dir)
    if host.existing and state.initial_cluster and f":{host.peer_port}," not in f"{state.initial_cluster},":
        message = f"the state file is that of another cluster on this host, with its data in {actual_dir}"
        prefix = choose_second_cluster_prefix(host.client_port)
        remedy = f"give this one a place of its own: set `prefix: {prefix}` for each of its hosts"
        return (DataDirChanged(message, host=host.name, state="nothing was changed", remedy=remedy),)
    if static_pod_errors(host, facts):  # the manifest decides where the data is, and these errors say so
        return ()
    if facts.service.next_data_dir == host.paths.data_dir:
        message = f"the state file is about the data in {actual_dir}, which {host.existing} no longer uses"
        remedy = f"if etcd has the right data in {host.paths.data_dir}, run on the host: rm {host.paths.state_file}"
        return (DataDirChanged(message, host=host.name, state="nothing was changed", remedy=remedy),)
    return (
        DataDirChanged(
            f"etcd keeps its data in {actual_dir}, but the cluster file has {host.paths.data_dir}",
            host=host.name,
            state="nothing was changed; the data is where it was",
            remedy=f"set data_dir: {format_yaml_value(actual_dir)} again for this host, or etcd.data_dir for all. "
            "To use another disk, mount it there (the runbook of the alert EtcdSyncSlow has the steps)",
        ),
    )


def unmounted_disk_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """Refuse to write to the data directory if its disk is not mounted; empty if it is, or if there is data."""
    if moved_errors := moved_data_dir_errors(host, facts):
        return moved_errors
    mount_point = unmounted_data_disk(host, facts)
    if not mount_point:
        return ()
    return (
        Refused(
            f"the data disk is not mounted at {mount_point}",
            host=host.name,
            state="nothing was changed; the data may be on that disk",
            remedy=f"mount it; if the disk is broken, mount a new, empty one at {mount_point}",
        ),
    )


def plan_system_user(cluster: Cluster, host: Host, facts: HostFacts) -> Step | None:
    """Create etcd's system user or group if one is missing, and if this kind of host has one of ours."""
    user = get_host_kind(host).get_system_user(cluster)
    if not user or facts.etcd_user:
        return None
    action = EnsureSystemUser(user, host.paths.data_dir)
    return Step(host.name, "account", f"create the system user {user}", action, why="user or group is missing")


def plan_write_config(cluster: Cluster, host: Host, facts: HostFacts, *, replaces_data: bool = False) -> Step | None:
    """Write the files that differ in content, owner or mode.

    Args:
        replaces_data: Whether the member gets new data, and with it the cluster's version of etcd instead of its own.
    """
    kind = get_host_kind(host)
    if not kind.permits_setup_changes:
        return None
    desired_files = (
        render_config_files(cluster, host, facts) if replaces_data else desired_config_files(cluster, host, facts)
    )
    changed_files = tuple(file for file in desired_files if _reason_to_write(file, facts))
    missing_dirs = tuple(entry for entry in kind.config_dirs if not _is_dir_usable(entry, facts.file(entry.path)))
    if not changed_files and not missing_dirs:
        return None
    names = [entry.path for entry in missing_dirs] + [entry.path for entry in changed_files]
    summary, reason = (
        f"write {', '.join(names)}",
        "; ".join(_reason_to_write(file, facts) for file in changed_files),
    )
    if len(changed_files) > 3 and not any(facts.file(file.path).present for file in changed_files):
        summary, reason = "write env file, unit and etcdctl wrapper", "all are missing"
    current_env_file = facts.file(host.paths.env_file)
    new_env_text = next((file.content.decode() for file in changed_files if file.path == current_env_file.path), "")
    changes = (
        diff_env_files(current_env_file.text, new_env_text)
        if new_env_text and current_env_file.content is not None
        else ()
    )
    reason = reason or "a directory is missing, or etcd's user can't read it"
    return Step(host.name, "config", summary, WriteConfig(missing_dirs, changed_files), reason, changes)


def desired_config_files(cluster: Cluster, host: Host, facts: HostFacts) -> tuple[FileWrite, ...]:
    """All configuration files as they should be on this host."""
    return render_config_files(with_member_version(cluster, host, facts), host, facts)


def plan_config_repair(cluster: Cluster, host: Host, facts: HostFacts) -> Step | None:
    """As :func:`plan_write_config`, but None if no difference can be the reason why the member fails.

    Each release may write the wrapper and the unit's own commands differently; that must not hide the real reason.
    """

    def is_harmless(file: FileWrite) -> bool:
        if file.path == host.paths.unit_file:
            return starts_member_alike(facts.file(file.path).content or b"", file.content)
        return file.path == host.paths.etcdctl_wrapper

    step = plan_write_config(cluster, host, facts)
    if step and isinstance(step.action, WriteConfig) and not step.action.dirs:
        return None if all(map(is_harmless, step.action.files)) else step
    return step


def _is_dir_usable(desired_directory: DirectorySpec, observed_directory: FileFact) -> bool:
    """Whether it exists, and etcd's user can reach the certificates in it, even if it has another owner."""
    if not observed_directory.present:
        return False
    return not desired_directory.owner or observed_directory.kind != "dir" or bool(observed_directory.mode & 0o001)


def _reason_to_write(file: FileWrite, facts: HostFacts) -> str:
    """Why the file must be written; empty if it is correct."""
    fact = facts.file(file.path)
    if not fact.present:
        return f"{file.path} is missing"
    if fact.kind != "file" or fact.sha256 != file.sha256:
        return f"{file.path} differs"
    if fact.mode == file.mode and (not file.owner or (fact.owner, fact.group) == (file.owner, file.group)):
        return ""
    return f"{file.path} is {fact.owner}:{fact.group} {fact.mode:04o}, not {file.owner}:{file.group} {file.mode:04o}"


def plan_start_member(cluster: Cluster, host: Host, facts: HostFacts, *, unchanged: bool = False) -> Step | None:
    """Start a member that is not running; make sure that it starts at boot, and with the current unit file.

    Args:
        unchanged: Whether its unit is not rewritten; it may then run etcd as another user than the cluster file's.
    """
    kind = get_host_kind(host)
    service, unit = facts.service, facts.files.get(kind.unit_file)
    if service.running and service.enabled:
        if unit is None or unit.sha256 == kind.render_service_file(cluster).sha256:
            return None
        summary = "reload the unit file; etcd is not restarted"
        return Step(host.name, "reload", summary, StartMember(restart=False), why=f"{unit.path} differs")
    reason = "it is not running" if not service.running else "it does not start at boot"
    summary = kind.start_summary
    runs_as_other_user = unchanged and unit is not None and parse_unit_user(unit.content) != cluster.etcd.user
    owner = "" if service.running or runs_as_other_user else required_data_owner(cluster, host, facts)
    data_dir = host.paths.data_dir
    if owner:
        summary = f"change the owner of {data_dir} to {cluster.etcd.user}; {summary}"
        reason += f", and its data belongs to {_join_other_owners(cluster, facts)}"
    action = StartMember(restart=False, data_dir=data_dir if owner else "", new_owner=owner)
    return Step(host.name, "start", summary, action, why=reason)


def _join_other_owners(cluster: Cluster, facts: HostFacts) -> str:
    return ", ".join(facts.data_dir.list_other_owners(cluster.etcd.user))


def plan_readiness_check(
    cluster: Cluster,
    host: Host,
    facts: HostFacts | None = None,
    *,
    allow_nospace: bool = True,
    after_restart: bool = False,
) -> Step:
    """Wait until the member serves reads and writes.

    Args:
        facts: Set if the member will still run with its current settings, not with the cluster file's.
        allow_nospace, after_restart: See :class:`tasks.machines.install.actions.WaitUntilReady`.
    """
    running_host = with_running_settings(host, facts) if facts else host
    action = WaitUntilReady(
        readiness_timeout(cluster),
        allow_nospace=allow_nospace,
        running_host=running_host if running_host != host else None,
        after_restart=after_restart,
    )
    return Step(host.name, "gate", f"read and write through {running_host.client_url}", action)


#: etcd reads these only when a member starts without data; a difference is no reason to restart a running member.
FIRST_START_SETTINGS = frozenset(
    {
        "ETCD_INITIAL_CLUSTER",
        "ETCD_INITIAL_CLUSTER_STATE",
        "ETCD_INITIAL_CLUSTER_TOKEN",
        "ETCD_INITIAL_ADVERTISE_PEER_URLS",
        "ETCD_DATA_DIR",  # in the state file
    }
)


def force_new_cluster_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """Refuse to continue if a manual recovery has left ``--force-new-cluster`` where the next start of etcd reads it.

    Our own env file does not count here: it is written again before any restart.
    """
    path = facts.service.force_new_cluster_in
    if not path:
        return ()
    is_config_file = facts.service.planned is not None and path == facts.service.planned.config_file
    return (
        Refused(
            f"--force-new-cluster is set in {path}: at its next start, etcd removes all other members",
            host=host.name,
            remedy=f"delete it there{'' if is_config_file else get_host_kind(host).reload_note}",
        ),
    )


def has_force_new_cluster(host: Host, facts: HostFacts) -> bool:
    """Whether a manual recovery has left ``--force-new-cluster`` in our own env file."""
    kind = get_host_kind(host)
    return kind.permits_setup_changes and is_setting_true(kind.get_settings(facts).get("ETCD_FORCE_NEW_CLUSTER"))


def restart_reasons(cluster: Cluster, host: Host, facts: HostFacts) -> tuple[str, ...]:
    """Why a running member must be restarted to match the cluster file; empty if it need not be.

    The settings that the process was started with are compared, so a run that was interrupted between writing and
    restarting is noticed.
    """
    service = facts.service
    if not service.running or not get_host_kind(host).permits_setup_changes:
        return ()
    desired_files = {file.path: file for file in desired_config_files(cluster, host, facts)}
    reasons = []
    if service.exe_replaced:
        reasons.append("it runs a program that has been replaced on disk")
    if service.environ is not None:
        settings = parse_env_file(desired_files[host.paths.env_file].content.decode())
        # Settings in a drop-in are the same after a restart.
        running_settings = {
            name: value
            for name, value in service.environ.items()
            if name in settings or name not in service.unit_settings
        }
        reasons += _describe_setting_changes(running_settings, settings)
    reasons += _describe_proxy_use(service)
    unit = desired_files.get(host.paths.unit_file)
    current_unit = facts.file(host.paths.unit_file) if unit else None
    if unit and current_unit and current_unit.present and current_unit.sha256 != unit.sha256:
        reasons += _describe_unit_changes(current_unit, unit)
    elif service.stale:
        reasons.append("systemd has not read its unit file since it was changed")
    if required_data_owner(cluster, host, facts):
        reasons.append(
            f"{host.paths.data_dir} belongs to {_join_other_owners(cluster, facts)}, not to {cluster.etcd.user}"
        )
    return tuple(reasons)


def _describe_proxy_use(service: ServiceFact) -> list[str]:
    """A member that has become ready, and has exceptions from its proxy, loses that proxy at its next restart."""
    proxies = [name for name in service.proxy_variables if name.lower() == "https_proxy"]
    has_exceptions = len(proxies) < len(service.proxy_variables)
    if not proxies or (has_exceptions and service.active == "active"):
        return []
    return [f"it connects to its peers through the web proxy in {proxies[0]}"]


def _describe_setting_changes(running: dict[str, str], desired: dict[str, str]) -> list[str]:
    names = sorted((desired.keys() | running.keys()) - FIRST_START_SETTINGS)
    return [
        f"{name}: {running.get(name, 'not set')} -> {desired.get(name, 'not set')}"
        for name in names
        if desired.get(name) != running.get(name)
    ]


def _describe_unit_changes(current_unit: FileFact, unit: FileWrite) -> list[str]:
    before, after = effective_unit_lines(current_unit.content or b""), effective_unit_lines(unit.content)
    removed = [f"unit: - {line}" for line in before if line not in after]
    added = [f"unit: + {line}" for line in after if line not in before]
    if removed or added:
        return [*removed, *added]
    return [] if before == after else ["unit: its lines are in a different order"]


def plan_restart_member(
    cluster: Cluster, host: Host, facts: HostFacts, reasons: tuple[str, ...], *, rolled_back: bool = False
) -> Step:
    """Restart a running member so that the written settings take effect.

    Args:
        rolled_back: Whether its previous settings were restored. If they run etcd as root, the data keeps its new
            owner.
    """
    owner = required_data_owner(cluster, host, facts)
    if owner and rolled_back and parse_unit_user(facts.file(host.paths.unit_file).content) != cluster.etcd.user:
        owner = ""
    data_dir, summary = "", "restart etcd"
    if owner:
        data_dir = host.paths.data_dir
        summary = f"stop etcd, change the owner of {data_dir} to {cluster.etcd.user}, start it"
    action = StartMember(restart=True, data_dir=data_dir, new_owner=owner)
    return Step(host.name, "restart", summary, action, why=reasons[0], changes=reasons[1:], destructive=True)


def plan_restart_with_previous_settings(cluster: Cluster, host: Host, facts: HostFacts) -> list[Step]:
    """The steps that roll back a change of a healthy member's settings, and wait until it is ready again."""
    return [
        plan_config_rollback(cluster, host, facts),
        plan_restart_member(cluster, host, facts, ("previous settings restored",), rolled_back=True),
        plan_readiness_check(cluster, host, facts, after_restart=True),
    ]


def plan_config_rollback(cluster: Cluster, host: Host, facts: HostFacts) -> Step:
    """Restore the settings that a healthy member runs with: the rollback of a change that makes it unhealthy.

    The environment is the running process's own; the file may already have been changed by an interrupted run.
    """
    paths = host.paths
    kind = get_host_kind(host)
    files = []
    for path, mode, group in (
        (paths.env_file, 0o640, kind.get_data_owner(cluster)),
        (paths.etcdctl_env, 0o600, kind.file_owner),
        (paths.unit_file, 0o644, kind.file_owner),
    ):
        content = facts.file(path).content if path in facts.files else None
        if content is None:
            continue
        state_file_settings = parse_env_file(
            facts.state
        ).keys()  # what differs between timelines stays in the state file
        running = {
            name: value for name, value in (facts.service.environ or {}).items() if name not in state_file_settings
        }
        if path == paths.env_file and running and parse_env_file(content.decode()) != running:
            content = render_env_file(sorted(running.items())).encode()
        files.append(FileWrite(path, content, mode, kind.file_owner, group))
    return Step(host.name, "undo", "restore the previous settings", WriteConfig((), tuple(files)))
