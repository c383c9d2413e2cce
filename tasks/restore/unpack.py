"""Place a snapshot's data on a host, next to the data in use, which is not changed."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from pathlib import Path

from tasks.config.cluster import Host
from tasks.hosts.data_dir_files import PREPARED_RECORD_FILE
from tasks.hosts.kinds import get_host_kind
from tasks.install.data_dirs import base_data_dir_script, write_record_copy
from tasks.plans.model import RunContext, fingerprint
from tasks.restore.model import RestoredData
from tasks.ssh.scripts import load_script, shell_assignments
from tasks.ssh.shell import Shell
from tasks.ssh.transfer import push_file

MIN_UNPACK_BYTES_PER_SECOND = 4 << 20  # bytes per second; if etcdutl is slower than this, it times out


@dataclass(frozen=True)
class PushSnapshot:
    """Copy the verified file to the host."""

    local: Path
    data: RestoredData

    def fingerprint(self) -> str:
        """See :class:`tasks.plans.model.Action`."""
        return fingerprint("push", self.data)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Copy the file to the host in resumable ranges, and verify its SHA-256 there.

        Raises:
            HostError: The copy differs from the original, or there is not enough disk space.
        """
        file, user = pushed_snapshot_path(host, self.data), get_host_kind(host).get_data_owner(context.cluster)
        what, owner_shell = f"preparing {host.paths.data_dir}", shell.as_owner_of(host.paths.data_dir)
        shell.run(base_data_dir_script(host, user), what=what)
        values = shell_assignments(base=host.paths.data_dir, needed=str(self.data.required_disk_bytes), file=file)
        owner_shell.run(values + _CHECK_FREE_SPACE_SCRIPT + _RECORD_BOOT_SCRIPT, what=what)
        push_file(owner_shell, self.local, file, sha256=self.data.sha256, pack=host.connection == "ssh")


def pushed_snapshot_path(host: Host, data: RestoredData) -> str:
    """Path of the file on the host, until it is unpacked."""
    return f"{host.paths.data_dir}/.{data.timeline_number}.part/snapshot.db"


# What earlier restores left when they were interrupted is removed first: it is never used again.
_CHECK_FREE_SPACE_SCRIPT = """
for old in "$base"/.[0-9]*.part; do
  [ "$old" = "${file%/*}" ] || rm -rf -- "$old"
done
free=$(df --output=avail -B1 -- "$base" | tail -n 1)
there=$(du -scB1 -- "$file" 2>/dev/null | tail -n 1)
lacks=$(( needed - free - ${there%%[!0-9]*} ))
[ "$lacks" -le 0 ] || { echo "the filesystem of $base needs $lacks more bytes of free space" >&2; exit 1; }
"""

# The file is verified after this, but not synced. That verification is valid until the host restarts: see unpack.sh.
_RECORD_BOOT_SCRIPT = """
mkdir -p -- "${file%/*}"
cat /proc/sys/kernel/random/boot_id >"$file.boot"
"""


@dataclass(frozen=True)
class UnpackSnapshot:
    """Create the new data directory with etcdutl."""

    data: RestoredData

    def fingerprint(self) -> str:
        """See :class:`tasks.plans.model.Action`."""
        return fingerprint("unpack", self.data)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Create the new data directory."""
        timeline = self.data.timeline.for_member(host.name)
        write_record_copy(shell, timeline)
        shell.as_owner_of(host.paths.data_dir).run(
            unpack_snapshot_script(host, self.data),
            stdin=[timeline.to_bytes()],
            timeout=300.0 + self.data.bytes / MIN_UNPACK_BYTES_PER_SECOND,
            what="unpacking",
        )


_UNPACK_SCRIPT = load_script(__file__, "unpack.sh")


def unpack_snapshot_script(host: Host, data: RestoredData) -> str:
    """A script that creates the new data directory, then removes the file; it reads the directory's record."""
    timeline = data.timeline
    options = [
        f"--name={host.name}",
        f"--initial-cluster={timeline.initial_cluster}",
        f"--initial-cluster-token={timeline.token}",
        f"--initial-advertise-peer-urls={host.peer_url}",
        *([f"--bump-revision={data.revision_bump}", "--mark-compacted"] if data.revision_bump else []),
        *([] if data.has_checksum else ["--skip-hash-check"]),
    ]
    values = shell_assignments(
        base=host.paths.data_dir,
        new=data.data_dir(host),
        file=pushed_snapshot_path(host, data),
        etcdutl=f"{host.paths.install_dir}/etcdutl",
        record=PREPARED_RECORD_FILE,
        size=str(len(timeline.for_member(host.name).to_bytes())),
    )
    return f"{values}set -- {shlex.join(options)}\n{_UNPACK_SCRIPT}"
