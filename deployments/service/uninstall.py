"""``service uninstall``: the plan that removes the unit and the program, and returns each cluster to its user.

No key and no backup is deleted. What has no user to go back to stays with the account, so that stays, too.
"""

import glob
import os
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from deployments.cli.output import print_message
from deployments.service.file_values import ClusterText
from deployments.service.keys import read_service_keys, render_removal
from deployments.service.layout import (
    CLUSTERS_DIR,
    CONFIG_DIR,
    CURRENT_PROGRAM,
    ORIGINS_DIR,
    PROGRAMS_DIR,
    SERVICE_HOME,
    find_service_file,
    is_private_file,
    origin_path,
)
from deployments.service.logins import change_authorized_keys, list_logins, with_operators_keys
from deployments.service.origin import Origin, read_origin
from deployments.service.program import list_own_command_links, remove_program
from deployments.service.runs import check_no_cluster_is_being_changed
from deployments.service.switch import read_service_environment
from deployments.service.system import Account, ServicePlan, ServiceStep, get_service_account, has_service_account
from deployments.service.transfer import Place, change_owner, check_copy_fits, copy_missing_files, remove_copied_files
from deployments.service.unit import UNITS, plan_unit_removal
from tasks.base.config.load import parse_cluster
from tasks.base.config.values import PathContext
from tasks.base.local.durable import remove_durably, rename_durably
from tasks.base.local.service_account import ACCOUNT_NAME
from tasks.base.messages import Wording
from tasks.errors import EtcdFlowsError
from tasks.health.checks.access import list_ssh_hosts


def plan_removal() -> ServicePlan:
    """Plan the removal of the service. Nothing is changed.

    Raises:
        Refused: A run is changing a cluster, or a user's disk has no space for their backups.
    """
    for unit in UNITS:
        if unit.is_running:
            check_no_cluster_is_being_changed(unit.name)
    steps, notes = list(plan_unit_removal(*UNITS)), list[Wording]()
    for name in sorted(file.stem for file in ORIGINS_DIR.glob("*.json")):
        if (origin := read_origin(name)) and (user := _find_user(origin)):
            steps += _plan_return(name, origin, user)
            if (file := find_service_file(name)) and _has_other_version(origin, user, file.read_bytes()):
                notes.append(f"{origin.file} stays as it is, and may lack changes of {file}.uninstalled")
    steps += [ServiceStep(f"remove {link}", link.unlink) for link in list_own_command_links()]
    if PROGRAMS_DIR.exists():
        steps.append(ServiceStep(f"remove {PROGRAMS_DIR}", _remove_programs))
    if has_service_account():
        notes.append(f"the account {ACCOUNT_NAME} stays, with all other keys and backups: {SERVICE_HOME}, {CONFIG_DIR}")
    return ServicePlan(steps, notes)


def _find_user(origin: Origin) -> Account | None:
    try:
        return Account.from_uid(origin.uid)
    except KeyError:
        return None


def _has_other_version(origin: Origin, user: Account, service_content: bytes) -> bool:
    content = None if origin.file.is_symlink() else user.read_file(origin.file)
    return content is not None and (origin.classify(content) != "applied" or origin.has_own_changes(service_content))


def _plan_return(name: str, origin: Origin, user: Account) -> Iterator[ServiceStep]:
    moves = [(Place(present), Place(previous, user)) for present, previous in origin.moved_dirs.items()]
    moves = [(source, target) for source, target in moves if source.list_files()]
    for source, target in moves:
        check_copy_fits(source, target, "free up disk space, and run this again")
        yield ServiceStep(f"copy {source.path} back to {target.path}", partial(copy_missing_files, source, target))
    for directory in filter(os.path.lexists, origin.reassigned_dirs):
        give_back = partial(change_owner, directory, get_service_account(), user)
        yield ServiceStep(f"make {user.name} the owner of {directory} again", give_back)
    if find_service_file(name):
        yield ServiceStep(f"leave the cluster to {origin.file}", partial(_return_file, name, origin, user))
    for source, target in moves:
        yield ServiceStep(f"verify the copy, and remove {source.path}", partial(remove_copied_files, source, target))
    yield ServiceStep(f"remove the service's keys from the hosts of {name}", partial(_revoke, name, origin, user))


def _return_file(name: str, origin: Origin, user: Account) -> None:
    """The user's file stays as it is. In place of a link or of none, they get the service's, with its changes."""
    file = find_service_file(name) or CLUSTERS_DIR / name
    if origin.file.parent.is_dir() and (origin.file.is_symlink() or not origin.file.exists()):
        source = ClusterText(
            file.read_bytes().decode("utf-8-sig"), PathContext(CLUSTERS_DIR, read_service_environment())
        )
        originals = {edit.key: edit.original for edit in origin.edits if source.get_yaml(edit.key) == edit.edited}
        content = source.replace_values(originals).encode()
        _choose_writer(user, origin.file.parent).write_file(
            origin.file, content, 0o600 if is_private_file(file) else 0o644
        )
    rename_durably(file, file.with_name(f"{file.name}.uninstalled"))


def _choose_writer(user: Account, directory: Path) -> Account:
    return Account.from_uid(0) if directory.lstat().st_uid == 0 and not user.may_access(directory, os.W_OK) else user


def _revoke(name: str, origin: Origin, user: Account) -> None:
    """A host that is down must not keep the service installed."""
    failed, script = list[str](), render_removal(key.public for key in read_service_keys())
    try:
        file = max(CLUSTERS_DIR.glob(f"{glob.escape(name)}.y*ml.uninstalled"), key=lambda file: file.stat().st_ctime)
        cluster = parse_cluster(file.read_bytes(), file, read_service_environment()).cluster
        logins = list_logins(user, with_operators_keys(list_ssh_hosts(cluster), user, origin.ssh_key))
    except EtcdFlowsError, ValueError:
        logins, failed = [], [f"the hosts of {name}"]
    for login in logins:
        try:
            change_authorized_keys(user, [login], script)
        except EtcdFlowsError:
            failed.append(str(login))
    if failed:
        text = f"could not log in to {', '.join(failed)}; remove the keys of {ACCOUNT_NAME}@ from authorized_keys there"
        print_message(f"warning: {text}", "warning", stderr=True)
    remove_durably(origin_path(name))


def _remove_programs() -> None:
    CURRENT_PROGRAM.unlink(missing_ok=True)
    for directory in PROGRAMS_DIR.glob("[0-9]*"):
        remove_program(directory)
    shutil.rmtree(PROGRAMS_DIR)
