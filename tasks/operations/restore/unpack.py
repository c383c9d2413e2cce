"""Place a snapshot's data on a host, next to the data in use, which is not changed."""

import re
import shlex
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tasks.base.config.cluster import Host
from tasks.errors import CommandFailed
from tasks.machines.hosts.data_dir_files import PREPARED_RECORD_FILE
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.binaries import version_dir
from tasks.machines.install.data_dirs import base_data_dir_script, write_record_copy
from tasks.machines.plans.model import RunContext, fingerprint
from tasks.machines.ssh.scripts import load_script, shell_assignments
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.transfer import SimilarData, push_file
from tasks.operations.restore.model import RestoredData
from tasks.operations.restore.nearby_data import NearbyData

MIN_UNPACK_BYTES_PER_SECOND = 4 << 20  # bytes per second; if etcdutl is slower than this, it times out
#: What etcdutl says about a file with other content, or another size (etcdutl/snapshot/v3_snapshot.go).
_CHECKSUM_FAILURE = re.compile("expected sha256|snapshot missing hash")


@dataclass(frozen=True)
class PushSnapshot:
    """Copy the verified file to the host.

    Args:
        nearby: Where the host finds most of it; None if all of it is sent.
    """

    local: Path
    data: RestoredData
    nearby: NearbyData | None = None

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return fingerprint("push", self.data)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Copy the file to the host in resumable ranges, and verify its SHA-256 there unless etcdutl will do that.

        Raises:
            HostError: The copy differs from the original, or there is not enough disk space.
        """
        file, user = pushed_snapshot_path(host, self.data), get_host_kind(host).get_data_owner(context.cluster)
        what, owner_shell = f"preparing {host.paths.data_dir}", shell.as_owner_of(host.paths.data_dir)
        shell.run(base_data_dir_script(host, user), what=what)
        values = shell_assignments(base=host.paths.data_dir, needed=str(self.data.required_disk_bytes), file=file)
        owner_shell.run(values + _CHECK_FREE_SPACE_SCRIPT, what=what)
        similar = None
        if self.nearby and self.nearby.saves_time(host, self.data.bytes):
            similar = SimilarData(self.nearby.print_script(host), host.paths.data_dir)
        _push_snapshot(owner_shell, self.local, self.data, verify=not self.data.has_checksum, similar=similar)


def _push_snapshot(
    shell: Shell, local: Path, data: RestoredData, *, verify: bool, similar: SimilarData | None = None
) -> None:
    host = shell.host
    file = pushed_snapshot_path(host, data)
    push_file(shell, local, file, sha256=data.sha256, pack=host.connection == "ssh", verify=verify, similar=similar)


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


@dataclass(frozen=True)
class UnpackSnapshot:
    """Create the new data directory with etcdutl, which compares the snapshot's checksum.

    Args:
        version: The version of the etcdutl to use, if that is not the host's current version yet.
    """

    local: Path
    data: RestoredData
    version: str = ""

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return fingerprint("unpack", self.data)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Create the new data directory. If the file on the host is damaged, as after a power cut, send it again."""
        timeline, owner_shell = self.data.timeline.for_member(host.name), shell.as_owner_of(host.paths.data_dir)
        write_record_copy(shell, timeline)
        unpack = partial(
            owner_shell.run,
            unpack_snapshot_script(host, self.data, self.version),
            stdin=[timeline.to_bytes()],
            timeout=300.0 + self.data.bytes / MIN_UNPACK_BYTES_PER_SECOND,
            what="unpacking",
        )
        try:
            unpack()
        except CommandFailed as error:
            if not _CHECKSUM_FAILURE.search(error.last_lines):
                raise
            _push_snapshot(owner_shell, self.local, self.data, verify=True)
            unpack()


_UNPACK_SCRIPT = load_script(__file__, "unpack.sh")


def unpack_snapshot_script(host: Host, data: RestoredData, version: str = "") -> str:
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
        etcdutl=f"{version_dir(host, version) if version else host.paths.install_dir}/etcdutl",
        record=PREPARED_RECORD_FILE,
        size=str(len(timeline.for_member(host.name).to_bytes())),
    )
    return f"{values}set -- {shlex.join(options)}\n{_UNPACK_SCRIPT}"
