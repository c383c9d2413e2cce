"""Plans the removal of a member from its host. Pure, except for the two actions' scripts.

Only what etcd-flows installed is removed: files with its header, programs listed in its receipt, certificates by their
names. Data directories are kept by default; each has a record of its cluster and member.
"""

import posixpath
import shlex
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster, Host
from tasks.base.output.units import plural
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.history_file import history_file_path
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.install.binaries import install_receipt_path, version_dir
from tasks.machines.install.config import member_config_paths
from tasks.machines.install.data_dirs import change_data_script, mark_data_dirs_replaced_script
from tasks.machines.install.host_steps import drained_marker_path, pending_hooks_path, unstored_data_path
from tasks.machines.plans.model import PlainAction, RunContext, Step
from tasks.machines.releases.etcd_versions import ETCD_BINARIES
from tasks.machines.ssh.scripts import remove_files_script, require_root_paths_script
from tasks.machines.ssh.shell import Shell


@dataclass(frozen=True)
class StopMember(PlainAction):
    """Stop the member, and disable its start at boot."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Stop the member, and wait until its process has ended."""
        shell.run(get_host_kind(host).stop_and_disable_script(), timeout=120, what="stopping etcd")


@dataclass(frozen=True)
class RemoveMemberFiles(PlainAction):
    """Remove files, then directories that are empty afterwards; the data only if ``data_dir`` is set."""

    files: tuple[str, ...]
    dirs: tuple[str, ...]
    # Directory to be emptied (it may be a mount point, so the directory itself may remain); None keeps the data.
    data_dir: str | None
    replaced: tuple[str, ...] = ()  # directories of a removed member, whose data must not be used any more

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Remove the files."""
        lines = [mark_data_dirs_replaced_script(host, self.replaced)]
        if self.data_dir:
            lines.append(_remove_all_data_script(host, self.data_dir))
        if self.files:
            lines.append(require_root_paths_script(posixpath.dirname(path) for path in self.files))
            lines.append(remove_files_script(self.files))
        lines.append(require_root_paths_script([posixpath.dirname(host.paths.timelines_dir)]))
        lines.append(f"remove_durably {shlex.quote(host.paths.timelines_dir)}")
        lines += [f"rmdir -- {path} 2>/dev/null || :; sync_dirs {path}" for path in map(shlex.quote, self.dirs)]
        lines.append(get_host_kind(host).forget_service_script())
        shell.run("\n".join(lines) + "\n", timeout=300, what="removing files")


def _remove_all_data_script(host: Host, data_dir: str) -> str:
    """The owner of the directory above, usually root, removes what it can. A mount point or a link remains, empty."""
    path, parent = shlex.quote(data_dir), shlex.quote(posixpath.dirname(data_dir))
    remove = f"[ -L {path} ] || as_owner {parent} rm -rf -- {path} 2>/dev/null || :\n"
    empty = change_data_script(host, f"find {path}/ -mindepth 1 -maxdepth 1 -exec rm -rf -- {{}} +")
    return f"{remove}[ ! -d {path} ] || {empty}sync_dirs {path}\n"


def plan_stop_member(host: Host, facts: HostFacts) -> Step | None:
    """Stop a member that is running or would start at boot."""
    if not facts.service.known or not (facts.service.running or facts.service.enabled):
        return None
    summary = get_host_kind(host).stop_summary
    return Step(host.name, "stop", summary, StopMember(), destructive=True)


def plan_uninstall_member(
    cluster: Cluster,
    host: Host,
    facts: HostFacts,
    certificates: tuple[str, ...],
    *,
    delete_data: bool,
    removed: bool = False,
) -> Step | None:
    """Plan the removal of what etcd-flows has installed on a host; None if there is nothing.

    Args:
        removed: Whether only this member was removed from the cluster, so that its data is obsolete.
    """
    managed_paths = [
        path for path in member_config_paths(host) if MANAGED_FILE_HEADER.encode() in (facts.file(path).content or b"")
    ]
    if facts.wrapper_read_only:
        managed_paths = [path for path in managed_paths if path != host.paths.etcdctl_wrapper]
    receipt = install_receipt_path(host)
    if facts.file(receipt).present:
        managed_paths += [*(f"{host.paths.install_dir}/{name}" for name in ETCD_BINARIES), host.paths.checksums_file]
    managed_paths += [receipt, drained_marker_path(host), pending_hooks_path(host), unstored_data_path(host)]
    managed_paths += [history_file_path(host), *certificates]
    files = tuple(path for path in managed_paths if facts.file(path).present)
    if facts.state:
        files += (host.paths.state_file,)
    version_dirs = tuple(version_dir(host, version) for version in facts.etcd_kept)
    files += tuple(f"{version_dir}/{name}" for version_dir in version_dirs for name in (*ETCD_BINARIES, "release.json"))
    has_data_dir = facts.data_dir.kind in ("etcd", "empty") or facts.data_dir.all
    data_dir = host.paths.data_dir if delete_data and has_data_dir else None
    if not files and data_dir is None:
        return None
    dirs = (
        host.paths.pki_dir,
        host.paths.env_file.rpartition("/")[0],
        host.paths.record_dir,
        *version_dirs,
    )
    summary = f"remove {plural(len(files), 'file')}" + (f" and ALL DATA in {data_dir}" if data_dir else "")
    changes = tuple(f"- {path}" for path in (*files, *([f"{data_dir}/*"] if data_dir else [])))
    data_note = (
        f"; the data in {host.paths.data_dir} is kept" if facts.data_dir.kind == "etcd" and not delete_data else ""
    )
    replaced = tuple(directory.path for directory in facts.data_dir.all if removed and not directory.replaced)
    action = RemoveMemberFiles(files, dirs, data_dir, replaced)
    return Step(host.name, "remove", summary + data_note, action, changes=changes, destructive=True)
