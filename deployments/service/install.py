"""``service install``: the plan that makes this machine run the schedules of some clusters.

It is the one way in which the service gets something from a user: a cluster file, secrets, and access to hosts.
Each step is planned from what the machine has now, so a second run changes nothing, a newer program upgrades, a service
that was installed by hand is taken over, and an interrupted run is resumed.
"""

import os
import shlex
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from deployments.cli.cluster_files import check_cluster_file_name, duplicate_cluster_errors
from deployments.service import program as programs
from deployments.service import replacement, revocation, verification
from deployments.service.access import list_operators_hosts, plan_host_access
from deployments.service.confirmation import Confirmation
from deployments.service.differences import list_named_variables, list_store_login_variables
from deployments.service.environment import check_no_secret_is_missing, collect_variables, plan_variables
from deployments.service.file_values import ClusterText
from deployments.service.handover import (
    Handover,
    check_no_host_is_local,
    plan_cluster_file,
    plan_named_paths,
    propose_overwriting,
    read_cluster,
)
from deployments.service.keys import plan_service_keys, read_service_keys
from deployments.service.layout import (
    CLUSTERS_DIR,
    CONFIG_DIR,
    SECRETS_FILE,
    SERVICE_HOME,
    WORKER_FILE,
    is_private_file,
    is_service_file,
    list_service_files,
)
from deployments.service.logins import LoginFacts, inspect_logins, list_logins, name_login
from deployments.service.other_machines import find_other_machines
from deployments.service.runs import (
    check_no_cluster_is_being_changed,
    has_receivers,
    plan_database_copy,
    wait_for_scheduled_runs,
)
from deployments.service.switch import read_service_environment
from deployments.service.system import (
    Account,
    ServicePlan,
    ServiceStep,
    get_service_account,
    has_service_account,
    run_system_program,
)
from deployments.service.unit import SERVE_UNIT, UNITS, WORKER_UNIT, ServiceUnit, choose_unit, plan_unit
from deployments.service.verification import ServiceTrial
from flows.runtime.service_variables import needs_restart
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import ClusterFileError, load_cluster, parse_cluster
from tasks.base.config.values import PathContext
from tasks.base.local.service_account import ACCOUNT_NAME
from tasks.base.messages import Command, Message, Options, Wording
from tasks.errors import Refused, raise_if_errors
from tasks.health.checks.access import list_ssh_hosts

_UI_ADDRESS = ("127.0.0.1", 4200)


@dataclass
class _Service:
    """What the service will have after the handovers that are planned so far. Clusters are by their files' names."""

    unit: ServiceUnit
    public_keys: list[str]
    environ: dict[str, str]
    clusters: dict[str, Cluster]
    named_paths: dict[str, set[Path]]
    access: revocation.AccessRecord
    variables: dict[str, str] = field(default_factory=dict)  # those that change
    is_confirmed: bool = True  # false only with --plan
    access_steps: list[ServiceStep] = field(default_factory=list)
    notes: list[Wording] = field(default_factory=list)


def plan_installation(operator: Account, files: Sequence[Path], confirmation: Confirmation) -> ServicePlan:
    """Plan the installation or upgrade of the service, with these cluster files. Nothing is changed.

    Raises:
        EtcdFlowsError: The service could not run a cluster, can't be stopped now, or a confirmation is missing.
    """
    _check_settings_are_roots()
    program, unit, keys, environ = (
        programs.inspect_program(),
        choose_unit(),
        read_service_keys(),
        read_service_environment(),
    )
    previous_clusters, named_paths = _read_service_clusters(environ)
    previous_access = revocation.read_access_record()
    access, public_keys = previous_access.model_copy(deep=True), [key.public for key in keys]
    for name, cluster in previous_clusters.items():
        access.set_hosts(name, list_ssh_hosts(cluster))
    service = _Service(unit, public_keys, dict(environ), dict(previous_clusters), named_paths, access)
    handovers = [_plan_handover(operator, file, service, confirmation) for file in files]
    clusters, names = service.clusters, [handover.file.stem for handover in handovers]

    recording = [*revocation.plan_access_record(access, previous_access)]
    removal = _plan_removed_hosts(operator, handovers, service)
    while_stopped = [
        *(() if program.is_current else plan_database_copy()),
        *programs.plan_program_switch(program),
        *plan_unit(unit),
    ]
    is_stopped = bool(while_stopped) or any(map(needs_restart, service.variables))
    steps = [
        *programs.plan_old_program_removal(program),
        *programs.plan_program_copy(program),
        *_plan_account(),
        *_plan_read_access(),
        *plan_service_keys(keys),
        *service.access_steps,
        *recording,
        *(step for handover in handovers for step in handover.preparations),
        *(_plan_stop() if is_stopped else ()),
        *while_stopped,
        *plan_variables(service.variables, environ),
        *programs.plan_command_links(),
        *(step for handover in handovers for step in plan_cluster_file(handover)),
        *(_plan_start(unit) if is_stopped or not unit.is_ready else ()),
        *removal.steps,
    ]
    pending = dict[str, set[ServiceTrial]]()
    for name in names or [*clusters][:1]:
        needed = verification.choose_verifications(previous_clusters.get(name), clusters[name], service.variables)
        needed |= verification.read_pending(name) | (verification.AFTER_UPGRADE if while_stopped else set())
        pending[name] = verification.select_possible(needed, clusters[name], is_worker=unit == WORKER_UNIT)
        steps += verification.plan_verifications(name, clusters[name], pending[name])
    if steps:
        steps[0] = steps[0]._replace(apply=partial(_record_pending, pending, steps[0]))
    notes = [
        *service.notes,
        *removal.notes,
        *_describe_shared_secrets(clusters, names, service.variables.keys() & environ.keys()),
        *_describe_files_without_backups(clusters),
        *_describe_silent_clusters(clusters, names or [*clusters]),
    ]
    return ServicePlan(steps, notes)


def _plan_handover(operator: Account, file: Path, service: _Service, confirmation: Confirmation) -> Handover:
    """Plan one cluster's handover, ask for its confirmation if it needs one, and add it to the service."""
    check_cluster_file_name(file)
    handover = read_cluster(operator, file, service.environ)
    name, previous = handover.file.stem, service.clusters.get(handover.file.stem)
    own_hosts = list_operators_hosts(handover)
    facts = inspect_logins(operator, list_logins(operator, own_hosts))
    if service.unit == SERVE_UNIT and replacement.is_new_machine(handover):  # workers share their keys through Prefect
        replacement.propose_current_file(handover)
        replacement.plan_ca_recovery(handover)
    check_no_host_is_local(handover)
    lost_keys = _select_lost_keys(handover, facts, service, confirmation)
    if not handover.is_service_file:
        replacement.plan_trusted_key(handover, f"{ACCOUNT_NAME}@{socket.gethostname()}")
    other_paths = {path for other, paths in service.named_paths.items() if other != name for path in paths}
    plan_named_paths(handover, other_paths, unit_sees_homes=service.unit.sees_homes)
    cluster = parse_cluster(handover.service_text, handover.service_file, {**os.environ, **service.environ}).cluster
    has_new_stores = previous is None or previous.snapshots.stores != cluster.snapshots.stores
    variables = collect_variables(handover, cluster, service.environ, has_new_stores=has_new_stores)
    service.variables |= variables
    service.environ |= variables
    _add_cluster(handover, service.environ, service.clusters, service.named_paths)
    propose_overwriting(handover)
    confirmation.show(handover.proposal)
    check_no_secret_is_missing(handover)
    is_confirmed = confirmation.ask(cluster.name, handover.proposal)

    if (hosts := list_operators_hosts(handover)) != own_hosts:  # the operator's logins go only where they have agreed
        if is_confirmed:
            facts = inspect_logins(operator, list_logins(operator, hosts))
        else:
            service.is_confirmed = False
            service.notes.append(f"this plan lacks the steps for hosts that only the backup's file of {name} has")
    access_plan = plan_host_access(handover, facts, service.public_keys, revocation.read_access_record().hosts)
    service.access.set_hosts(name, list_ssh_hosts(service.clusters[name]))
    lost_keys = service.access.retire_keys(name, lost_keys, facts)
    service.access_steps += (*access_plan.steps, *revocation.plan_retired_keys(operator, facts, lost_keys))
    service.notes += (*handover.notes, *access_plan.notes)
    if handover.is_from_store or (handover.is_service_file and not is_service_file(file)):
        service.notes.append(f"the service's {handover.service_file} has changes that {file} lacks; copy them there")
    return handover


def _select_lost_keys(
    handover: Handover, facts: Sequence[LoginFacts], service: _Service, confirmation: Confirmation
) -> list[str]:
    """Return the keys of the machines that the operator has named, and propose those of others that seem to be lost.

    A worker counts as lost only if it is named: the others may be out of this machine's reach, and in use all the same.
    """
    members, keys = {*map(name_login, handover.cluster.hosts)}, list[str]()
    has_workers = service.unit == WORKER_UNIT or handover.cluster.pki.shared
    for machine in find_other_machines(
        [fact.authorized_keys for fact in facts if str(fact.login) in members],
        [fact.authorized_keys for fact in facts if str(fact.login) not in members],
        service.public_keys,
    ):
        is_named = machine.name in confirmation.names
        reason = machine.explain_loss() if handover.is_new and not (is_named or has_workers) else ""
        if reason:
            handover.proposal.add(
                f"The service on {machine.name} seems to be lost: {reason}. Its SSH keys would be removed."
            )
        if reason or is_named:
            keys += (line.identity for line in machine.lines)
        elif handover.is_new:
            note = f"the service on {machine.name} may be in use, and keeps its SSH keys; if it is lost, run this with "
            handover.notes.append(Message(note, Options("--confirm", machine.name)))
    return keys


def _plan_removed_hosts(operator: Account, handovers: Sequence[Handover], service: _Service) -> ServicePlan:
    """Only with a named cluster, which brings the operator's login; and not while a file's hosts are unknown."""
    is_any_invalid = any(file.stem not in service.clusters for file in list_service_files())
    if not handovers or not service.is_confirmed or is_any_invalid:
        return ServicePlan([], [])
    access, before = service.access, service.access.model_copy(deep=True)
    if service.unit == SERVE_UNIT:  # a worker may get the files that it lacks from Git
        access.clusters = {name: hosts for name, hosts in access.clusters.items() if name in service.clusters}
    plan = revocation.plan_removed_hosts(operator, handovers[0].ssh_key, access, service.public_keys)
    return plan._replace(steps=[*plan.steps, *revocation.plan_access_record(access, before)])


def _describe_shared_secrets(
    clusters: Mapping[str, Cluster], names: Sequence[str], replaced: set[str]
) -> Iterator[str]:
    for name, cluster in clusters.items():
        shared = replaced & (list_named_variables(cluster) | list_store_login_variables(cluster))
        if shared and name not in names:
            yield f"{name} gets the new value of {', '.join(sorted(shared))}, too"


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
    """A private file that was put there by hand is root's, and the service reads it through its group."""

    def grant(file: Path) -> None:
        os.chown(file, 0, get_service_account().gid)
        file.chmod(0o640)
        run_system_program("sync", file)

    for file in filter(Path.exists, (*list_service_files(), SECRETS_FILE)):
        if is_private_file(file) and not file.is_symlink() and not get_service_account().may_access(file, os.R_OK):
            yield ServiceStep(f"let the group {ACCOUNT_NAME} read {file}", partial(grant, file))


def _plan_stop() -> Iterator[ServiceStep]:
    def stop(unit: ServiceUnit) -> None:
        wait_for_scheduled_runs()
        check_no_cluster_is_being_changed(unit.name)  # again: the steps before this one take time
        unit.stop()

    for unit in UNITS:
        if unit.is_running:
            check_no_cluster_is_being_changed(unit.name, ignores_scheduled=True)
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


def _record_pending(pending: Mapping[str, set[ServiceTrial]], first_step: ServiceStep) -> None:
    for name, verifications in pending.items():
        verification.write_pending(name, verifications)
    first_step.apply()
