"""Where a host finds most of the data to restore, without the worker.

If a member's data is restored, the file for the hosts is that member's database, or differs from it in a few pages. So
its own host starts from its disk, the others may start from a snapshot that they request from it, and the worker sends
only the blocks that differ. That merely saves time: whatever a host fails to get in this way, it gets from the worker.
"""

from dataclasses import dataclass, replace

from tasks.base.config.cluster import Host
from tasks.machines.etcd.etcdctl import print_snapshot_script
from tasks.machines.etcd.members import with_running_settings
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.ssh.link_speed import is_worth_compressing
from tasks.machines.ssh.upload import SimilarData
from tasks.operations.restore.model import Restore


@dataclass(frozen=True)
class OwnDatabase:
    """A database on the host's own disk."""

    path: str

    @property
    def origin(self) -> str:
        """Where the data comes from, for the plan."""
        return "from its own disk"

    def saves_time(self, host: Host, size: int) -> bool:
        """Always: no data crosses a network."""
        return True

    def locate(self, host: Host) -> SimilarData:
        """Return how a host reads it."""
        return SimilarData(host.paths.data_dir, own_file=self.path)


@dataclass(frozen=True)
class RunningMember:
    """A member on another host that answers clients, even if it has no quorum."""

    member: Host

    @property
    def origin(self) -> str:
        """Where the data comes from, for the plan."""
        return f"directly from {self.member.name} if that is faster"

    def saves_time(self, host: Host, size: int) -> bool:
        """Whether the host's link to the worker is slow: etcd's stream takes more CPU time than a compressed upload."""
        return is_worth_compressing(host, size)

    def locate(self, host: Host) -> SimilarData:
        """Return how a host requests a snapshot of it, with its own credentials."""
        script = print_snapshot_script(replace(host, address=self.member.address, client_port=self.member.client_port))
        return SimilarData(host.paths.data_dir, print_script=script)


NearbyData = OwnDatabase | RunningMember


def find_nearby_data(restore: Restore, host: Host) -> NearbyData | None:
    """Return where a host finds nearly the file that it is to get; None if only the worker has it. Pure."""
    state, data = restore.state, restore.data
    listing, name = data.source.original.listing, data.source.original.host
    if name not in state.facts or data.compacted:
        return None
    if listing:
        has_database = name == host.name and listing.database_path
        return OwnDatabase(f"{listing.directory}/{listing.database_path}") if has_database else None
    facts = state.facts[name]
    if name == host.name and facts.data_dir.is_open:
        return OwnDatabase(f"{facts.data_dir.path}/{MEMBER_DB_PATH}")
    if host in restore.later_hosts:  # that member is stopped by then, and a restored one has changed most blocks
        return None
    return RunningMember(with_running_settings(state.cluster.host(name), facts))
