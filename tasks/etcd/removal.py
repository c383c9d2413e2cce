"""Plans the removal of a member from its host. Pure, except for the two actions' scripts.

Only what etcd-flows installed is removed: files with its header, programs listed in its receipt, certificates by their
names. Data directories are kept by default; each has a record of its cluster and member.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass

from tasks.config.cluster import Cluster, Host
from tasks.etcd.bootstrap import drained_marker_path, pending_hooks_path
from tasks.etcd.config import member_config_paths
from tasks.etcd.install import install_receipt_path
from tasks.etcd.unit import MANAGED_FILE_HEADER
from tasks.etcd.versions import ETCD_BINARIES
from tasks.hosts.facts import HostFacts
from tasks.hosts.services import get_service_manager
from tasks.output.units import plural
from tasks.plans.model import PlainAction, RunContext, Step
from tasks.ssh.shell import Shell
from tasks.timelines.record import REPLACED_MARKER


@dataclass(frozen=True)
class StopMember(PlainAction):
    """Stop the member, and disable its start at boot."""

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Stop the member, and wait until its process has ended."""
        services = get_service_manager(host)
        shell.run(services.stop() + services.disable(), timeout=120, what="stopping etcd")


@dataclass(frozen=True)
class RemoveMemberFiles(PlainAction):
    """Remove files, then directories that are empty afterwards; the data only if ``data_dir`` is set."""

    files: tuple[str, ...]
    dirs: tuple[str, ...]
    # Directory to be emptied (it may be a mount point, so the directory itself may remain); None keeps the data.
    data_dir: str | None
    replaced: tuple[str, ...] = ()  # directories of a removed member, whose data must not be used any more

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Remove the files."""
        lines = []
        lines += [
            f"[ ! -d {shlex.quote(one)} ] || : >{shlex.quote(f'{one}/{REPLACED_MARKER}')}" for one in self.replaced
        ]
        if self.data_dir:
            data = shlex.quote(self.data_dir)
            # The member is stopped (StopMember). A mount point can't be removed, so the directory itself may remain.
            lines.append(f"""if [ -d {data} ]; then
  find -H {data} -mindepth 1 -maxdepth 1 -exec rm -rf -- {{}} +
  rmdir {data} 2>/dev/null || :
fi""")
        lines += [f"rm -f -- {shlex.join(self.files)}"] if self.files else []
        lines += [f"rmdir -- {shlex.quote(path)} 2>/dev/null || :" for path in self.dirs]
        if host.service == "systemd":
            lines.append("systemctl daemon-reload")
        shell.run("\n".join(lines) + "\n", timeout=300, what="removing files")


def plan_stop_member(host: Host, facts: HostFacts) -> Step | None:
    """Stop a member that is running or would start at boot."""
    if not facts.service.known or not (facts.service.running or facts.service.enabled):
        return None
    summary = "stop etcd, and do not start it at boot" if host.service == "systemd" else "stop etcd and supervisor"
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
    """Remove what was installed.

    Args:
        removed: Whether only this member was removed from the cluster, so that its data is obsolete.
    """
    ours = [
        path for path in member_config_paths(host) if MANAGED_FILE_HEADER.encode() in (facts.file(path).content or b"")
    ]
    receipt = install_receipt_path(host)
    if facts.file(receipt).present:
        ours += [*(f"{host.paths.install_dir}/{name}" for name in ETCD_BINARIES), host.paths.checksums_file]
    ours += [receipt, drained_marker_path(host), pending_hooks_path(host)]
    ours += certificates
    files = tuple(path for path in ours if facts.file(path).present)
    files += (host.paths.state_file,) if facts.state else ()
    versions = tuple(f"{host.paths.install_dir}/etcd-v{version}" for version in facts.etcd_kept)
    files += tuple(f"{one}/{name}" for one in versions for name in (*ETCD_BINARIES, "release.json"))
    emptied = facts.data_dir.kind in ("etcd", "empty") or facts.data_dir.all
    data_dir = host.paths.data_dir if delete_data and emptied else None
    if not files and data_dir is None:
        return None
    dirs = (
        host.paths.pki_dir,
        host.paths.env_file.rpartition("/")[0],
        host.paths.record_dir,
        *versions,
    )
    what = f"remove {plural(len(files), 'file')}" + (f" and ALL DATA in {data_dir}" if data_dir else "")
    changes = tuple(f"- {path}" for path in (*files, *([f"{data_dir}/*"] if data_dir else [])))
    kept = f"; the data in {host.paths.data_dir} is kept" if facts.data_dir.kind == "etcd" and not delete_data else ""
    replaced = tuple(one.path for one in facts.data_dir.all if removed and not one.replaced)
    action = RemoveMemberFiles(files, dirs, data_dir, replaced)
    return Step(host.name, "remove", what + kept, action, changes=changes, destructive=True)
