"""``service install``: the plan that makes this machine run the schedules of some clusters.

Each step is planned from what the machine has now, so a second run changes nothing, a newer program upgrades, a service
that was installed by hand is taken over, and an interrupted run is resumed.
"""

import os
import shlex
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from deployments.cli.cluster_files import check_cluster_file_name, duplicate_cluster_errors
from deployments.service import program as programs
from deployments.service.access import plan_host_access, plan_service_key, read_service_key
from deployments.service.environment import collect_variables, plan_variables
from deployments.service.file_values import ClusterText
from deployments.service.handover import Handover, plan_cluster_file, plan_named_paths, read_cluster
from deployments.service.layout import (
    CLUSTERS_DIR,
    CONFIG_DIR,
    SECRETS_FILE,
    SERVICE_HOME,
    UNVERIFIED_DIR,
    WORKER_FILE,
    is_private_file,
    list_service_files,
)
from deployments.service.runs import (
    check_no_cluster_is_being_changed,
    has_receivers,
    plan_database_copy,
    verify_cluster,
)
from deployments.service.switch import read_service_environment
from deployments.service.system import (
    Account,
    ServiceStep,
    get_service_account,
    has_service_account,
    run_system_program,
    write_root_file,
)
from deployments.service.unit import SERVE_UNIT, UNITS, WORKER_UNIT, ServiceUnit, choose_unit, plan_unit
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import ClusterFileError, load_cluster, parse_cluster
from tasks.base.config.values import PathContext
from tasks.base.local.durable import remove_durably
from tasks.base.local.service_account import ACCOUNT_NAME
from tasks.base.messages import Command, Message, Wording
from tasks.errors import Refused, raise_if_errors

_UI_ADDRESS = ("127.0.0.1", 4200)


class ServicePlan(NamedTuple):
    """Steps in order, and what the operator should know about them."""

    steps: list[ServiceStep]
    notes: Sequence[Wording]


def plan_installation(operator: Account, files: Sequence[Path]) -> ServicePlan:
    """Plan the installation or upgrade of the service, with these cluster files. Nothing is changed.

    Raises:
        EtcdFlowsError: The service could not run a cluster, or can't be stopped now.
    """
    _check_settings_are_roots()
    program, unit, key = programs.inspect_program(), choose_unit(), read_service_key()
    environ, variables = read_service_environment(), dict[str, str]()
    clusters, named_paths = _read_service_clusters(environ)
    handovers, access, notes = list[Handover](), list[ServiceStep](), list[Wording]()
    for file in files:
        check_cluster_file_name(file)
        handover = read_cluster(operator, file, environ | variables)
        name = handover.file.stem
        other_paths = {path for other, paths in named_paths.items() if other != name for path in paths}
        plan_named_paths(handover, other_paths, unit_sees_homes=unit.sees_homes)
        variables |= collect_variables(handover, environ | variables)
        _add_cluster(handover, environ | variables, clusters, named_paths)
        access_plan = plan_host_access(handover, key)
        handovers.append(handover)
        access += access_plan.steps
        notes += access_plan.notes
    notes += _describe_files_without_backups(clusters)
    notes += _describe_silent_clusters(clusters, [handover.file.stem for handover in handovers] or [*clusters])

    while_stopped = [
        *(() if program.is_current else plan_database_copy()),
        *plan_variables(variables),
        *programs.plan_program_switch(program),
        *plan_unit(unit),
    ]
    steps = [
        *programs.plan_old_program_removal(program),
        *programs.plan_program_copy(program),
        *_plan_account(),
        *_plan_read_access(),
        *plan_service_key(key),
        *access,
        *(step for handover in handovers for step in handover.preparations),
        *(_plan_stop() if while_stopped else ()),
        *while_stopped,
        *programs.plan_command_link(),
        *(step for handover in handovers for step in plan_cluster_file(handover)),
        *(_plan_start(unit) if while_stopped or not unit.is_ready else ()),
    ]
    names = [handover.file.stem for handover in handovers] or [*clusters][:1]
    if steps:
        steps[0] = steps[0]._replace(apply=partial(_mark_unverified, names, steps[0]))
    unverified = [name for name in names if steps or (UNVERIFIED_DIR / name).exists()]
    return ServicePlan([*steps, *(_plan_verification(name, clusters[name], unit) for name in unverified)], notes)


def _check_settings_are_roots() -> None:
    """Root acts on what these files say, and writes next to them. An installation by hand may have given them away."""
    paths = filter(Path.exists, (CONFIG_DIR, CLUSTERS_DIR, SECRETS_FILE, WORKER_FILE, *list_service_files()))
    if names := shlex.join(str(path) for path in paths if path.stat().st_uid or path.stat().st_mode & 0o022):
        raise Refused(
            f"users other than root can change the service's settings: {names}",
            remedy=f"review them, make them root's, and run this again: "
            f"sudo chown root {names} && sudo chmod go-w {names}",
        )


def _read_service_clusters(environ: Mapping[str, str]) -> tuple[dict[str, Cluster], dict[str, set[Path]]]:
    """The service's valid clusters, and the paths that each names; by the names of their files."""
    clusters, named_paths = dict[str, Cluster](), dict[str, set[Path]]()
    for file in list_service_files():
        with suppress(ClusterFileError):
            clusters[file.stem] = load_cluster(file, environ).cluster
            named_paths[file.stem] = _list_named_paths(file.read_bytes(), environ)
    return clusters, named_paths


def _describe_files_without_backups(clusters: Mapping[str, Cluster]) -> Iterator[Message]:
    """A new version may refuse what the previous one has accepted, and an upgrade tries only one cluster."""
    for file in list_service_files():
        if file.stem not in clusters or clusters[file.stem].snapshots.stores_without_encryption_choice:
            validate = Command("validate", cluster=str(file))
            yield Message(f"the backups of {file.stem} fail until you correct its file; to see why: ", validate)


def _describe_silent_clusters(clusters: Mapping[str, Cluster], names: Sequence[str]) -> Iterator[str]:
    if silent := [name for name in names if not has_receivers(clusters[name])]:
        yield f"nobody would be notified of a fault of {', '.join(silent)}: add `receivers` to the cluster file"
    if not any(receiver.heartbeat for cluster in clusters.values() for receiver in cluster.receivers):
        yield "nobody would notice if this machine fails: add a receiver with `heartbeat: true`"


def _list_named_paths(content: bytes, environ: Mapping[str, str]) -> set[Path]:
    text = ClusterText(content.decode("utf-8-sig"), PathContext(CLUSTERS_DIR, environ))
    return {named.path for named in text.list_paths()}


def _add_cluster(
    handover: Handover, environ: Mapping[str, str], clusters: dict[str, Cluster], named_paths: dict[str, set[Path]]
) -> None:
    """Read the cluster file as the service will, and refuse it if it collides with another."""
    name = handover.file.stem
    cluster = parse_cluster(handover.service_text, handover.service_file, environ).cluster
    if clusters.get(name, cluster).name != cluster.name:
        raise Refused(
            f"the service's {handover.service_file} is for another cluster, {clusters[name].name}",
            remedy=f"rename {handover.file}, and run this again",
        )
    clusters[name], named_paths[name] = cluster, _list_named_paths(handover.service_text, environ)
    raise_if_errors(duplicate_cluster_errors(clusters.values(), [name]))


def _plan_account() -> Iterator[ServiceStep]:
    def create() -> None:
        if not has_service_account():
            options = ("--system", "--user-group", "--no-create-home", "--shell=/usr/sbin/nologin")
            run_system_program("useradd", *options, f"--home-dir={SERVICE_HOME}", ACCOUNT_NAME)
        CLUSTERS_DIR.mkdir(parents=True, exist_ok=True)
        SERVICE_HOME.mkdir(0o700, exist_ok=True)
        os.chown(SERVICE_HOME, get_service_account().uid, get_service_account().gid)
        os.sync()

    if not (
        has_service_account() and get_service_account().may_access(SERVICE_HOME, os.W_OK) and CLUSTERS_DIR.is_dir()
    ):
        yield ServiceStep(f"create the account {ACCOUNT_NAME}, with the home {SERVICE_HOME}", create)


def _plan_read_access() -> Iterator[ServiceStep]:
    """A private cluster file that was put there by hand is root's, and the service reads it through its group."""

    def grant(file: Path) -> None:
        os.chown(file, 0, get_service_account().gid)
        file.chmod(0o640)
        run_system_program("sync", file)

    for file in filter(Path.exists, list_service_files()):
        if is_private_file(file) and not file.is_symlink() and not get_service_account().may_access(file, os.R_OK):
            yield ServiceStep(f"let the group {ACCOUNT_NAME} read {file}", partial(grant, file))


def _plan_stop() -> Iterator[ServiceStep]:
    def stop(unit: ServiceUnit) -> None:
        check_no_cluster_is_being_changed(unit.name)  # again: the steps before this one take time
        unit.stop()

    for unit in UNITS:
        if unit.is_running:
            check_no_cluster_is_being_changed(unit.name)
            yield ServiceStep(f"stop {unit.name}; etcd keeps running", partial(stop, unit))


def _plan_start(unit: ServiceUnit) -> Iterator[ServiceStep]:
    if unit == SERVE_UNIT and not unit.file.exists() and not unit.drop_ins:
        try:
            socket.create_server(_UI_ADDRESS).close()
        except OSError as error:
            raise Refused(
                f"the service's UI needs port {_UI_ADDRESS[1]} of this machine: {error.strerror}",
                remedy="stop what listens there, such as your own `serve`, and run this again",
            ) from error
    yield ServiceStep(f"start {unit.name}, now and at each boot", unit.start)


def _mark_unverified(names: Sequence[str], first_step: ServiceStep) -> None:
    for name in names:
        write_root_file(UNVERIFIED_DIR / name, b"")
    first_step.apply()


def _plan_verification(name: str, cluster: Cluster, unit: ServiceUnit) -> ServiceStep:
    def verify() -> None:
        verify_cluster(name, cluster, is_worker=unit == WORKER_UNIT)
        remove_durably(UNVERIFIED_DIR / name)

    runs = f"back up and check {name}" if cluster.snapshots.stores else f"check {name}"
    return ServiceStep(f"{runs} in the service{', and send a test message' if has_receivers(cluster) else ''}", verify)
