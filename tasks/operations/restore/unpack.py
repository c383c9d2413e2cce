"""Place a snapshot's data on a host, next to the data in use, which is not changed."""

import shlex
from dataclasses import dataclass, field
from functools import partial

from tasks.base.config.cluster import Host
from tasks.data.snapshots.database import MemberFiles
from tasks.errors import CommandFailed
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.data_dirs import base_data_dir_script, write_record_copy
from tasks.machines.plans.model import RunContext, fingerprint
from tasks.machines.ssh.scripts import load_script, shell_assignments
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.transfer import timeout_for_bytes
from tasks.machines.ssh.upload import HeadStart, SimilarData, push_file
from tasks.operations.restore.member_files import build_member_files
from tasks.operations.restore.model import Restore, RestoredData
from tasks.operations.restore.nearby_data import NearbyData
from tasks.operations.restore.raft_index import choose_first_index

_EXIT_SNAPSHOT_MISSING = 75  # of unpack.sh
_SYNC_SECONDS = 300.0  # a sync may wait for all that other programs have written to the disk


@dataclass(frozen=True)
class PushSnapshot:
    """Copy the verified file to the host.

    Args:
        nearby: Where the host finds most of it; None if all of it is sent.
        head_start: What it has got while the data was read; that is used instead.
    """

    data: RestoredData
    nearby: NearbyData | None = None
    head_start: HeadStart | None = field(default=None, repr=False)

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return fingerprint("push", self.data)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Copy the file to the host in resumable ranges, and verify it there.

        Raises:
            HostError: The copy differs from the original, or there is not enough disk space.
        """
        file, user = pushed_snapshot_path(host, self.data), get_host_kind(host).get_data_owner(context.cluster)
        what, owner_shell = f"preparing {host.paths.data_dir}", shell.as_owner_of(host.paths.data_dir)
        shell.run(base_data_dir_script(host, user), what=what)
        values = shell_assignments(base=host.paths.data_dir, needed=str(self.data.required_disk_bytes), file=file)
        values += shell_assignments(new=self.data.data_dir(host), early=self.head_start.path if self.head_start else "")
        if owner_shell.run(values + _CHECK_FREE_SPACE_SCRIPT, timeout=_SYNC_SECONDS, what=what).text == "unpacked":
            return
        similar: SimilarData | HeadStart | None = None
        if self.head_start:
            similar = self.head_start._replace(path=f"{file}.early")
        elif self.nearby and self.nearby.saves_time(host, self.data.file.digest.bytes):
            similar = self.nearby.locate(host)
        _push_snapshot(owner_shell, self.data, similar)


def _push_snapshot(shell: Shell, data: RestoredData, similar: SimilarData | HeadStart | None = None) -> None:
    host = shell.host
    file = pushed_snapshot_path(host, data)
    push_file(
        shell, data.file.path, file, sha256=data.file.digest.sha256, pack=host.connection == "ssh", similar=similar
    )


def pushed_snapshot_path(host: Host, data: RestoredData) -> str:
    """Path of the file on the host, until it is unpacked."""
    return f"{host.paths.data_dir}/.{data.timeline_number}.part/snapshot.db"


# Prints "unpacked" if an earlier attempt has done that, perhaps after its connection broke. What earlier restores left
# when they were interrupted is removed first: it is never used again. This run's early copy is kept.
_CHECK_FREE_SPACE_SCRIPT = """
[ ! -d "${file%/*}" ] || flock "${file%/*}" true 2>/dev/null || :
[ ! -d "$new" ] || { echo unpacked; exit 0; }
[ ! -f "${early-}" ] || { mkdir -p -- "${file%/*}"; mv -f -T -- "$early" "$file.early"; }
for old in "$base"/.[0-9]*.part; do
  [ "$old" = "${file%/*}" ] || rm -rf -- "$old"
done
free=$(df --output=avail -B1 -- "$base" | tail -n 1)
there=$(du -scB1 -- "${file%/*}" 2>/dev/null | tail -n 1)
lacks=$(( needed - free - ${there%%[!0-9]*} ))
[ "$lacks" -le 0 ] || { echo "the filesystem of $base needs $lacks more bytes of free space" >&2; exit 1; }
"""


@dataclass(frozen=True)
class UnpackSnapshot:
    """Turn the file on the host into the new data directory, without copying it again."""

    restore: Restore = field(repr=False)

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return fingerprint("unpack", self.restore.data, bool(choose_first_index(self.restore)))

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :func:`create_data_dir`."""
        create_data_dir(shell, self.restore.data, build_member_files(self.restore, host))


def create_data_dir(shell: Shell, data: RestoredData, member_files: MemberFiles) -> None:
    """Create the new data directory on a host. If an attempt that was given up has taken the file, send it again."""
    host = shell.host
    write_record_copy(shell, data.timeline.for_member(host.name))
    owner_shell = shell.as_owner_of(host.paths.data_dir)
    unpack = partial(
        owner_shell.run,
        unpack_snapshot_script(host, data, member_files),
        stdin=[file.content for file in member_files.with_patch],
        timeout=timeout_for_bytes(len(member_files.patch.new_pages)) + _SYNC_SECONDS,
        what="unpacking",
    )
    try:
        unpack()
    except CommandFailed as error:
        if error.code != _EXIT_SNAPSHOT_MISSING:
            raise
        _push_snapshot(owner_shell, data)
        unpack()


_UNPACK_SCRIPT = load_script(__file__, "unpack.sh")


def unpack_snapshot_script(host: Host, data: RestoredData, member_files: MemberFiles) -> str:
    """A script that creates the new data directory; it reads the contents of the files, with those of the patch."""
    offset, files = member_files.patch.offset, member_files.with_patch
    values = shell_assignments(
        base=host.paths.data_dir, new=data.data_dir(host), file=pushed_snapshot_path(host, data), offset=str(offset)
    )
    arguments = [word for file in files for word in (file.path, str(len(file.content)), str(file.size))]
    return f"{values}set -- {shlex.join(arguments)}\n{_UNPACK_SCRIPT}"
