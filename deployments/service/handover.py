"""Hands a user's cluster over to the service, so that there is one cluster file and one state afterwards.

* The cluster file moves to the service's directory, and a link takes its place. A private file stays private.
* The state directory moves to the service's home. So do backups that the unit can't see; others get a new owner.
* Keys and certificates that the file names are copied: the user keeps the age key. SSH keys are not: the service gets
  its own (:mod:`deployments.service.access`).

A value in the file is edited only if it would mean something else to the service. Originals are removed last, and the
link is the very last: until then, the next run plans the same again.
"""

import hashlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from deployments.service.file_values import ClusterText, NamedPath
from deployments.service.layout import (
    CLUSTERS_DIR,
    SERVICE_HOME,
    find_foreign_link,
    find_service_file,
    is_hidden_from_unit,
    is_private_file,
    is_service_file,
)
from deployments.service.origin import EditedValue, Origin, origin_path, read_origin
from deployments.service.system import (
    Account,
    ServiceStep,
    get_service_account,
    replace_with_link,
    run_system_program,
    write_root_file,
)
from deployments.service.transfer import (
    Place,
    change_owner,
    check_copy_fits,
    copy_missing_files,
    list_missing_files,
    remove_copied_files,
)
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.base.config.problems import KeyPath
from tasks.base.config.secrets import SecretRef, resolve_secret
from tasks.base.config.values import PathContext
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.base.local.service_account import ACCOUNT_NAME
from tasks.base.local.state_dir import make_private_dir
from tasks.errors import EtcdFlowsError, InputError, Refused
from tasks.machines.hosts.unit_text import quote_unit_word

SERVICE_SSH_KEY = SERVICE_HOME / ".ssh/id_ed25519"
_SERVICE_PATHS = PathContext(CLUSTERS_DIR, {"HOME": str(SERVICE_HOME)})
#: Keys for which the service uses its defaults.
_DEFAULT_KEYS = (("ssh", "known_hosts"), ("ssh", "key_passphrase"), ("release", "cache"), ("pki", "state_dir"))
_READ_AND_WRITE = os.R_OK | os.W_OK | os.X_OK


@dataclass
class Handover:
    """The plan for one cluster.

    Attributes:
        file: The cluster file as the operator has it; in the service's directory if it was handed over before.
        preparations: Steps that nothing uses yet.
        cleanups: Steps that remove the originals, once the service has the cluster file.
    """

    operator: Account
    file: Path
    cluster: Cluster
    source: ClusterText
    origin: Origin
    is_new: bool  # whether the service has never had this cluster
    is_private: bool  # whether some users may not read the file
    edits: dict[KeyPath, str] = field(default_factory=dict)
    preparations: list[ServiceStep] = field(default_factory=list)
    cleanups: list[ServiceStep] = field(default_factory=list)

    @property
    def is_service_file(self) -> bool:
        """Whether the file is the service's own already."""
        return self.file.parent == CLUSTERS_DIR

    @property
    def service_file(self) -> Path:
        """Where the service has the cluster file."""
        return find_service_file(self.file.stem) or CLUSTERS_DIR / self.file.name

    @property
    def service_text(self) -> bytes:
        """The cluster file as the service needs it."""
        return self.source.replace_values(self.edits).encode()


def read_cluster(operator: Account, file: Path, service_environ: Mapping[str, str]) -> Handover:
    """Read a cluster file as its present owner does, and return a handover without steps.

    Raises:
        ClusterFileError: The file is invalid.
        Refused: The service could not run this cluster.
    """
    name, environ = file.stem, {**service_environ, **os.environ}
    if is_service_file(file):
        file = find_service_file(file.resolve().stem) or file
        name, environ = file.stem, environ | dict(service_environ) | {"XDG_STATE_HOME": ""}
    file = Path(os.path.abspath(file))  # noqa: PTH100 - Path.absolute keeps ..
    with (Account.from_uid(0) if file.parent == CLUSTERS_DIR else operator).acting():
        cluster, text = load_cluster(file, environ).cluster, file.read_bytes().decode("utf-8-sig")
        is_private = is_private_file(file)
    if local_hosts := [host.name for host in cluster.all_hosts if host.connection == "local"]:
        raise Refused(
            f"{', '.join(local_hosts)}: the service has no privileges on this machine, which `local` would need",
            remedy=f"in {file}, name this machine by its address, so that it is reached with SSH like the others",
        )
    origin = read_origin(name) or Origin(uid=operator.uid, file=file)
    source = ClusterText(text, PathContext(file.parent, environ))
    return Handover(operator, file, cluster, source, origin, is_new=not find_service_file(name), is_private=is_private)


def plan_named_paths(handover: Handover, other_paths: set[Path], *, unit_sees_homes: bool) -> None:
    """Add the steps and edits after which the service has all that the cluster file names.

    Args:
        other_paths: What the service's other clusters name.

    Raises:
        InputError: A file is missing.
        Refused: Something can't be moved, or would replace what the service has.
    """
    for named in handover.source.list_paths():
        is_hidden = is_hidden_from_unit(named.path) and not unit_sees_homes
        if named.key[-1] == "directory":
            _plan_store(handover, named, is_hidden=is_hidden)
        elif named.key[-1] == "textfile_directory":
            _plan_shared_directory(handover, named, is_hidden=is_hidden)
        elif (handover.is_service_file and not is_hidden) or named.key[-2:] in _DEFAULT_KEYS:
            continue
        elif named.key[-2:] in (("ssh", "key"), ("jump", "key")):
            _use_service_key(handover, named)
        elif not is_hidden and get_service_account().may_access(named.path, os.R_OK):
            _set_path(handover, named, named.path)
        elif named.key[-1] == "source":
            _set_path(handover, named, plan_release_copy(handover, named.path))
        else:
            _plan_file_copy(handover, named, other_paths)
    if not handover.is_service_file:
        handover.edits |= {key: "null" for key, _ in handover.source.list_values() if key[-2:] in _DEFAULT_KEYS}
        _plan_state_move(handover)
        _plan_copy(handover, handover.cluster.release.cache, SERVICE_HOME / ".cache/etcd-flows", "downloaded releases")


def _set_path(handover: Handover, named: NamedPath, path: Path) -> None:
    """Make a key name this path when the service reads the file."""
    value = handover.source.get_value(named.key).removeprefix("file:" if named.is_secret else "")
    is_unchanged = handover.is_service_file and path == named.path
    if is_unchanged or ("${" not in value and _SERVICE_PATHS.resolve_path(value) == path):
        return
    text = f"~/{path.relative_to(SERVICE_HOME)}" if path.is_relative_to(SERVICE_HOME) else str(path)
    handover.edits[named.key] = format_yaml_value(f"file:{text}" if named.is_secret else text)


def _use_service_key(handover: Handover, named: NamedPath) -> None:
    """The service's key is a default one. Without its name, a copy of the file also works for everyone on call."""
    if all(value for key, value in handover.source.list_values() if key[-2:] == ("ssh", "agent")):
        handover.edits[named.key] = "null"
    else:
        _set_path(handover, named, SERVICE_SSH_KEY)


def _check_no_foreign_link(handover: Handover, path: Path) -> None:
    """Whoever has made a link on the way would choose what the service is given."""
    if link := find_foreign_link(path, handover.operator.uid):
        raise Refused(
            f"{path} leads to {os.path.realpath(path)} through another user's link, {link}",
            remedy=f"if the service is to have that, name it without the link in {handover.file}",
        )


def _plan_copy(handover: Handover, path: Path, target_path: Path, what: str) -> None:
    source, target = Place(path, handover.operator), Place(target_path)
    if list_missing_files(source, target):
        check_copy_fits(source, target, "free up disk space, and run this again")
        step = ServiceStep(f"copy the {what} in {path} to {target_path}", partial(copy_missing_files, source, target))
        handover.preparations.append(step)


def plan_release_copy(handover: Handover, path: Path) -> Path:
    """Add the step that copies a directory or a tarball with releases to the service's home, and return its path."""
    _check_no_foreign_link(handover, path)
    target = SERVICE_HOME / "releases" / path.name
    _plan_copy(handover, path, target, "releases")
    return target


def _plan_file_copy(handover: Handover, named: NamedPath, other_paths: set[Path]) -> None:
    """A file next to the cluster file stays next to it, unless it would pass for a cluster, or its name is taken."""
    _check_no_foreign_link(handover, named.path)
    key_name = ".".join(map(str, named.key))
    target = CLUSTERS_DIR / named.path.name
    if named.path.parent != handover.file.parent or target.suffix in (".yaml", ".yml") or target in other_paths:
        target = CLUSTERS_DIR / f"{handover.file.stem}.files" / f"{key_name}{named.path.suffix}"
    _set_path(handover, named, target)
    content = handover.operator.read_file(named.path)
    if content is None and not target.exists():
        raise InputError(
            f"{key_name}: {named.path} does not exist", remedy=f"put it there, or remove that key from {handover.file}"
        )
    if content is not None and (not target.exists() or target.read_bytes() != content):
        if named.is_secret:
            with handover.operator.acting():
                resolve_secret(SecretRef("file", str(named.path)))  # a copy must not hide that everyone could read it
        step = ServiceStep(f"copy {named.path} to {target}", partial(_install_private_file, target, content))
        handover.preparations.append(step)


def _install_private_file(path: Path, content: bytes) -> None:
    """The previous file is kept: it may be the only key for older backups."""
    if path.exists():
        previous = path.read_bytes()
        write_root_file(Path(f"{path}.{hashlib.sha256(previous).hexdigest()[:8]}"), previous, 0o600)
    _write_for_service(path, content, 0o600, get_service_account().uid)


def _write_for_service(path: Path, content: bytes, mode: int, uid: int) -> None:
    """The file has its owner and the service's group before the service sees it."""
    staged = path.with_name(f".{path.name}.new")
    write_root_file(staged, content, mode)
    os.chown(staged, uid, get_service_account().gid)
    staged.replace(path)
    run_system_program("sync", "--file-system", path)


def _plan_move(handover: Handover, source: Place, target: Place, what: str) -> None:
    if source.list_files():
        summary = f"copy {what} from {source.path} to {target.path}"
        handover.preparations.append(ServiceStep(summary, partial(copy_missing_files, source, target)))
        summary = f"verify that copy of {what}, and remove {source.path}"
        handover.cleanups.append(ServiceStep(summary, partial(remove_copied_files, source, target)))
    handover.origin.moved_dirs.setdefault(target.path, source.path)


def _plan_state_move(handover: Handover) -> None:
    cluster = handover.cluster
    source = Place(cluster.pki.state_dir, handover.operator)
    target = Place(_SERVICE_PATHS.state_home / "etcd-flows" / cluster.name)
    files = source.list_files().keys()
    for name in files & target.list_files().keys():
        if name.suffix == ".key" and source.hash_file(name) != target.hash_file(name):
            raise Refused(
                f"the service has another {name} for {cluster.name} than {source.path}",
                remedy=f"move away the one that is outdated: {source.path} or {target.path}",
            )
    if any(name.parts[0] == "clusters" and name.parts[1] != cluster.name for name in files):
        _plan_copy(handover, source.path, target.path, "keys that other clusters share")
    else:
        _plan_move(handover, source, target, "the CA, keys and state")


def _plan_store(handover: Handover, named: NamedPath, *, is_hidden: bool) -> None:
    operator, service, name = handover.operator, get_service_account(), handover.cluster.name
    directory = Path(os.path.realpath(named.path))
    if handover.is_service_file and named.path.is_relative_to(SERVICE_HOME):
        return
    if is_hidden:
        _check_no_foreign_link(handover, named.path)
    if not is_hidden or not is_hidden_from_unit(directory):  # it may be a link from a home to another disk
        directory = directory if is_hidden else named.path
        _plan_shared_directory(handover, named._replace(path=directory), is_hidden=False)
        if operator.uid != service.uid and _get_owner(directory / name) == operator.uid:
            _check_no_foreign_link(handover, directory)
            summary = f"make {ACCOUNT_NAME} the owner of the backups in {directory / name}"
            give = partial(_give_to_service, directory / name, operator)
            handover.preparations.append(ServiceStep(summary, give))
        if _get_owner(directory / name) in (None, operator.uid, service.uid):
            handover.origin.reassigned_dirs = [*dict.fromkeys((*handover.origin.reassigned_dirs, directory / name))]
        return
    elsewhere = f"put these backups outside /home, such as into /srv/backups, and set that in {handover.file}"
    if any(
        path.is_mount() and path not in (operator.home, *operator.home.parents) for path in _list_below_top(directory)
    ):
        raise Refused(f"the service can't see {directory}, which is on a file system of its own", remedy=elsewhere)
    is_in_home = named.path.is_relative_to(operator.home) and named.path != operator.home
    new_directory = SERVICE_HOME / (named.path.relative_to(operator.home) if is_in_home else directory.name)
    source = Place(directory / name, None if _get_owner(directory / name) == service.uid else operator)
    target = Place(new_directory / name)
    check_copy_fits(source, target, elsewhere)
    if not service.may_access(new_directory, _READ_AND_WRITE):
        summary = f"create {new_directory} for the backups: the service can't see {named.path}"
        handover.preparations.append(ServiceStep(summary, partial(_make_service_directory, new_directory)))
    _plan_move(handover, source, target, "the backups")
    _set_path(handover, named, new_directory)


def _list_below_top(path: Path) -> list[Path]:
    """A path and its parents, without ``/`` and ``/tmp``."""
    return [path, *path.parents][:-2]


def _get_owner(path: Path) -> int | None:
    return path.lstat().st_uid if os.path.lexists(path) else None


def _give_to_service(directory: Path, operator: Account) -> None:
    change_owner(directory, operator, get_service_account())


def _make_service_directory(directory: Path) -> None:
    with get_service_account().acting():
        make_private_dir(directory)


def _plan_shared_directory(handover: Handover, named: NamedPath, *, is_hidden: bool) -> None:
    """Let the service write to a directory that others use, too: it keeps its owner and its group."""
    directory = named.path
    if is_hidden or any(directory.is_relative_to(top) for top in ("/etc", "/usr", "/boot")):
        raise Refused(
            f"the service can't write to {directory}: its unit allows that neither in homes, /tmp, /etc nor /usr",
            remedy=f"set another directory in {handover.file}, such as one in /srv or /var/lib",
        )
    if not directory.is_dir():
        raise InputError(f"{directory} does not exist", remedy="create it, or mount its file system")
    _set_path(handover, named, directory)
    if not get_service_account().may_access(directory, _READ_AND_WRITE):
        _check_no_foreign_link(handover, directory)
        summary = f"let {ACCOUNT_NAME} write to {directory}, with an ACL"
        handover.preparations.append(ServiceStep(summary, partial(_grant_access, directory.resolve())))


def _grant_access(directory: Path) -> None:
    """systemd-tmpfiles sets the ACLs, since many systems lack setfacl."""
    service = get_service_account()
    for path in (*reversed(directory.parents), directory):
        mode, letters = (_READ_AND_WRITE, "rwx") if path == directory else (os.X_OK, "x")
        if not service.may_access(path, mode):
            line = f"a+ {quote_unit_word(str(path))} - - - - user:{ACCOUNT_NAME}:{letters}\n"
            run_system_program("systemd-tmpfiles", "--create", "-", stdin=line, check=False)
        if not service.may_access(path, mode):
            raise EtcdFlowsError(
                f"{path} did not accept an ACL for the user {ACCOUNT_NAME}",
                remedy="give that user access there, for NFS on its server; then run this again",
            )


def plan_cluster_file(handover: Handover) -> Iterator[ServiceStep]:
    """Give the service the cluster file, remove the originals, and leave a link."""
    target = handover.service_file
    if not handover.is_service_file:
        yield ServiceStep(f"record that {handover.file} was {handover.operator.name}'s", partial(_record, handover))
    is_private = handover.is_private or (target.exists() and is_private_file(target))
    if (
        not target.exists()
        or is_private != is_private_file(target)
        or (target.read_bytes() != handover.service_text and (handover.edits or target != handover.file))
    ):
        edits = "".join(f"; {'.'.join(map(str, key))}: {value}" for key, value in handover.edits.items())
        previous = f", and keep the present one as {target.name}.previous" if target.exists() else ""
        readers = ", which only root and the service can read" if is_private else ""
        write = partial(_write_cluster_file, target, handover.service_text, 0o640 if is_private else 0o644)
        yield ServiceStep(f"write {target}{readers}{previous}{edits}", write)
    yield from handover.cleanups
    if not handover.is_service_file:
        yield ServiceStep(f"replace {handover.file} with a link to {target}", partial(_link_cluster_file, handover))


def _record(handover: Handover) -> None:
    edits = {edit.key: edit for edit in handover.origin.edits}
    for key, edited in handover.edits.items():
        edits[key] = EditedValue(key=key, original=handover.source.get_yaml(key) or "", edited=edited)
    update = {"uid": handover.operator.uid, "file": handover.file, "edits": [*edits.values()]}
    write_root_file(
        origin_path(handover.file.stem), handover.origin.model_copy(update=update).model_dump_json().encode()
    )


def _write_cluster_file(file: Path, content: bytes, mode: int) -> None:
    if file.exists():
        write_root_file(Path(f"{file}.previous"), file.read_bytes(), mode)
    _write_for_service(file, content, mode, 0)


def _link_cluster_file(handover: Handover) -> None:
    with choose_writer(handover.operator, handover.file.parent).acting():
        replace_with_link(handover.file, handover.service_file)


def choose_writer(user: Account, directory: Path) -> Account:
    """Return the account that writes a user's cluster file: root if the directory is root's."""
    return Account.from_uid(0) if _get_owner(directory) == 0 and not user.may_access(directory, os.W_OK) else user
