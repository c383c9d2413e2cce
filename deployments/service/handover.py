"""Hands a user's cluster over to the service, which afterwards has the one state, and the file that counts.

* The cluster file is copied to the service's directory, and stays where it is, as in a checkout. A private file stays
  private. A file that was handed over already changes nothing, and none undoes later changes without a confirmation.
* The state directory moves to the service's home. So do backups that the unit can't see; others get a new owner.
* Keys and certificates that the file names are copied: the user keeps the age key. SSH keys are not: the service gets
  its own (:mod:`deployments.service.access`).

A value in the copy is edited only if it would mean something else to the service. Originals are removed last: until
then, the next run plans the same again.
"""

import hashlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from deployments.service.confirmation import Proposal
from deployments.service.differences import is_copy_outdated, list_changed_files
from deployments.service.file_values import ClusterText, NamedPath
from deployments.service.layout import (
    CLUSTERS_DIR,
    SERVICE_HOME,
    find_foreign_link,
    find_service_file,
    is_hidden_from_unit,
    is_private_file,
    is_service_file,
    origin_path,
)
from deployments.service.origin import EditedValue, Origin, read_origin
from deployments.service.system import (
    Account,
    ServiceStep,
    get_service_account,
    run_system_program,
    write_root_file,
    write_service_readable_file,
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
from tasks.base.messages import Wording
from tasks.errors import EtcdFlowsError, InputError, Refused
from tasks.machines.hosts.unit_text import quote_unit_word

_SERVICE_PATHS = PathContext(CLUSTERS_DIR, {"HOME": str(SERVICE_HOME)})
#: Keys for which the service uses its defaults.
_DEFAULT_KEYS = (("ssh", "known_hosts"), ("ssh", "key_passphrase"), ("release", "cache"), ("pki", "state_dir"))
_READ_AND_WRITE = os.R_OK | os.W_OK | os.X_OK


@dataclass
class Handover:
    """The plan for one cluster.

    Attributes:
        file: The cluster file that the service is to have; its own if the operator has brought no other version.
        content: The bytes of that file. ``source`` and ``cluster`` may be newer: from a backup, or with a signing key.
        proposal: What needs a confirmation.
        missing_secrets: Variables and files that neither the operator nor the service has.
        preparations: Steps that nothing uses yet.
        cleanups: Steps that remove the originals, once the service has the cluster file.
    """

    operator: Account
    file: Path
    content: bytes
    cluster: Cluster
    source: ClusterText
    origin: Origin
    is_new: bool  # whether the service has never had this cluster
    is_private: bool  # whether some users may not read the file
    is_from_store: bool = False  # whether `source` is the file in a backup
    gets_state: bool = False  # whether a preparation adds to the operator's state directory
    proposal: Proposal = field(default_factory=Proposal)
    missing_secrets: list[str] = field(default_factory=list)
    notes: list[Wording] = field(default_factory=list)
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

    @property
    def is_from_first_user(self) -> bool:
        """Whether this is a file of the user whose state the service gets. A colleague's own state stays theirs."""
        return not self.is_service_file and self.origin.uid == self.operator.uid

    @property
    def service_state_dir(self) -> Path:
        """The state directory of the service."""
        if self.is_service_file:
            return self.cluster.pki.state_dir
        return _SERVICE_PATHS.state_home / "etcd-flows" / self.cluster.name

    @property
    def ssh_key(self) -> Path | None:
        """The key with which the operator logs in to the members; None for the agent and the default ones."""
        if not self.is_service_file:
            return next((host.ssh.key for host in self.cluster.hosts), None)
        return self.origin.ssh_key if self.origin.uid == self.operator.uid else None

    def use_text(self, text: str, cluster: Cluster) -> None:
        """Continue with another text in place of the file's; before any path is planned."""
        self.source, self.cluster = ClusterText(text, self.source.context), cluster


def read_cluster(operator: Account, file: Path, service_environ: Mapping[str, str]) -> Handover:
    """Read a cluster file as its present owner does, and return a handover without steps.

    Raises:
        ClusterFileError: The file is invalid.
    """
    file = _choose_file(operator, Path(os.path.abspath(file)))  # noqa: PTH100 - Path.absolute keeps ..
    name, environ = file.stem, {**service_environ, **os.environ}
    if file.parent == CLUSTERS_DIR:
        environ |= {**service_environ, "XDG_STATE_HOME": ""}
    with (Account.from_uid(0) if file.parent == CLUSTERS_DIR else operator).acting():
        cluster, content, is_private = load_cluster(file, environ).cluster, file.read_bytes(), is_private_file(file)
    origin, is_new = read_origin(name), not find_service_file(name)
    if origin is None or (is_new and origin.uid != operator.uid):  # the service may have had such a cluster before
        origin = Origin(uid=operator.uid, file=file)
    source = ClusterText(content.decode("utf-8-sig"), PathContext(file.parent, environ))
    return Handover(operator, file, content, cluster, source, origin, is_new, is_private)


def _choose_file(operator: Account, file: Path) -> Path:
    """The service's file if the operator's is a link to it, or has nothing new while the service's was edited."""
    if is_service_file(file):
        return find_service_file(file.resolve().stem) or file
    service_file, origin = find_service_file(file.stem), read_origin(file.stem)
    if service_file and origin and origin.has_own_changes(service_file.read_bytes()):
        with operator.acting():
            return service_file if file.is_file() and origin.classify(file.read_bytes()) == "applied" else file
    return file


def check_no_host_is_local(handover: Handover) -> None:
    """Refuse a cluster that the service could not run."""
    if local_hosts := [host.name for host in handover.cluster.all_hosts if host.connection == "local"]:
        raise Refused(
            f"{', '.join(local_hosts)}: the service has no privileges on this machine, which `local` would need",
            remedy=f"in {handover.file}, name this machine by its address, so that it is reached with SSH",
        )


def propose_overwriting(handover: Handover) -> None:
    """Ask for a confirmation if the operator's file would undo later changes of the service's file."""
    if handover.is_new or handover.is_service_file:
        return
    target, present = handover.service_file, handover.service_file.read_bytes()
    if present == handover.service_text:
        return
    if handover.origin.classify(handover.content) == "earlier":
        handover.proposal.add(f"{handover.file} is an earlier version than the one that was last handed over.")
    elif handover.origin.has_own_changes(present):
        handover.proposal.add(f"{target} has changes that were not made in a file like {handover.file}.")
    else:
        return
    handover.proposal.add("Yours would replace it:")
    old_text = present.decode("utf-8-sig", errors="replace")
    handover.proposal.add_diff(old_text, handover.service_text.decode(), target, handover.file)


def plan_named_paths(handover: Handover, other_paths: set[Path], *, unit_sees_homes: bool) -> None:
    """Add the steps and edits after which the service has all that the cluster file names.

    Args:
        other_paths: What the service's other clusters name.

    Raises:
        InputError: A directory is missing.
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
        elif not is_hidden and _may_stay_in_place(handover, named):
            _set_path(handover, named, named.path)
        elif named.key[-1] == "source":
            _set_path(handover, named, plan_release_copy(handover, named.path))
        else:
            _plan_file_copy(handover, named, other_paths)
    _plan_unnamed_paths(handover)


def _may_stay_in_place(handover: Handover, named: NamedPath) -> bool:
    """What is named relative to the cluster file is part of its checkout, which may be gone after a job."""
    is_absolute = handover.source.get_value(named.key).removeprefix("file:").startswith(("/", "~", "$"))
    return is_absolute and get_service_account().may_access(named.path, os.R_OK)


def _plan_unnamed_paths(handover: Handover) -> None:
    """Add what the file does not name, or names only as the service's copy."""
    if not handover.is_service_file:
        handover.edits |= {key: "null" for key, _ in handover.source.list_values() if key[-2:] in _DEFAULT_KEYS}
    else:
        for copy, original in list_changed_files(handover.origin, handover.operator.uid).items():
            _plan_private_copy(handover, original, copy, is_secret=False)
    if handover.is_from_first_user:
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
    """The service's keys are default ones. Without their names, a copy of the file also works for everyone on call."""
    handover.edits[named.key] = "null"
    values = handover.source.list_values()
    handover.edits |= {key: "true" for key, value in values if key[-2:] == ("ssh", "agent") and not value}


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
    key_name = ".".join(map(str, named.key))
    target = CLUSTERS_DIR / named.path.name
    if named.path.parent != handover.file.parent or target.suffix in (".yaml", ".yml") or target in other_paths:
        target = CLUSTERS_DIR / f"{handover.file.stem}.files" / f"{key_name}{named.path.suffix}"
    _set_path(handover, named, target)
    if handover.is_from_first_user:
        handover.origin.copied_files[target] = named.path
    if handover.is_new or not target.exists() or is_copy_outdated(target, named.path):
        _plan_private_copy(handover, named.path, target, is_secret=named.is_secret)


def _plan_private_copy(handover: Handover, path: Path, target: Path, *, is_secret: bool) -> None:
    _check_no_foreign_link(handover, path)
    content = handover.operator.read_file(path)
    if content is None and not target.exists():
        handover.missing_secrets.append(str(path))
    if content is not None and (not target.exists() or target.read_bytes() != content):
        if is_secret:
            with handover.operator.acting():
                resolve_secret(SecretRef("file", str(path)))  # a copy must not hide that everyone could read it
        step = ServiceStep(f"copy {path} to {target}", partial(_install_private_file, target, content))
        handover.preparations.append(step)


def _install_private_file(path: Path, content: bytes) -> None:
    """The previous file is kept: it may be the only key for older backups."""
    if path.exists():
        previous = path.read_bytes()
        write_root_file(Path(f"{path}.{hashlib.sha256(previous).hexdigest()[:8]}"), previous, 0o600)
    write_service_readable_file(path, content, 0o600, get_service_account().uid)


def _plan_move(handover: Handover, source: Place, target: Place, what: str, *, is_filled: bool = False) -> None:
    if is_filled or source.list_files():
        summary = f"copy {what} from {source.path} to {target.path}"
        handover.preparations.append(ServiceStep(summary, partial(copy_missing_files, source, target)))
        summary = f"verify that copy of {what}, and remove {source.path}"
        handover.cleanups.append(ServiceStep(summary, partial(remove_copied_files, source, target)))
    if handover.origin.uid == handover.operator.uid:
        handover.origin.moved_dirs.setdefault(target.path, source.path)


def _plan_state_move(handover: Handover) -> None:
    cluster = handover.cluster
    source = Place(cluster.pki.state_dir, handover.operator)
    target = Place(handover.service_state_dir)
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
        _plan_move(handover, source, target, "the CA, keys and state", is_filled=handover.gets_state)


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
    """Give the service the cluster file, record that, and remove the originals of what has moved.

    A record that was ahead of the service's file would make that look edited, unless there is none yet.
    """
    target, recording = handover.service_file, list(_plan_record(handover))
    if handover.is_new:
        yield from recording
    is_private = handover.is_private or (target.exists() and is_private_file(target))
    is_edited = handover.edits or handover.source.text != handover.content.decode("utf-8-sig")
    if (
        not target.exists()
        or is_private != is_private_file(target)
        or (target.read_bytes() != handover.service_text and (is_edited or target != handover.file))
    ):
        edits = "".join(f"; {'.'.join(map(str, key))}: {value}" for key, value in handover.edits.items())
        previous = f", and keep the present one as {target.name}.previous" if target.exists() else ""
        readers = ", which only root and the service can read" if is_private else ""
        write = partial(_write_cluster_file, target, handover.service_text, 0o640 if is_private else 0o644)
        yield ServiceStep(f"write {target}{readers}{previous}{edits}", write)
    if not handover.is_new:
        yield from recording
    yield from handover.cleanups


def _plan_record(handover: Handover) -> Iterator[ServiceStep]:
    if handover.is_service_file:
        return
    origin = handover.origin.with_version(handover.content, None if handover.is_from_store else handover.service_text)
    if handover.is_from_first_user:
        edits = {edit.key: edit for edit in origin.edits}
        for key, edited in handover.edits.items():
            edits[key] = EditedValue(key=key, original=handover.source.get_yaml(key) or "", edited=edited)
        origin.edits, origin.ssh_key = [*edits.values()], handover.ssh_key
        origin.file = origin.file if os.path.lexists(origin.file) else handover.file
    if origin != read_origin(handover.file.stem):
        write = partial(write_root_file, origin_path(handover.file.stem), origin.model_dump_json().encode())
        yield ServiceStep(f"record that this version of {handover.file} was handed over", write)


def _write_cluster_file(file: Path, content: bytes, mode: int) -> None:
    if file.exists():
        write_root_file(Path(f"{file}.previous"), file.read_bytes(), mode)
    write_service_readable_file(file, content, mode)
