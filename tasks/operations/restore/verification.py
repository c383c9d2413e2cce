"""The checks around a restore: etcd starts on the data, no member has newer data, and all get the same data.

Everything before the first revision of the restored cluster is compacted, and that revision never changes: its number
of keys is that of the snapshot, however much clients write in the meantime (seen with etcd 3.5 and 3.6).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tasks.base.config.cluster import Host
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.base.output.units import plural
from tasks.base.run import task
from tasks.data.cluster.hashes import (
    HashesByMember,
    build_deep_check_command,
    describe_hashes,
    get_full_hashes,
    has_equal_hashes,
)
from tasks.data.snapshots.database import DatabaseReader
from tasks.errors import CommandFailed, HealthCheckFailed, Refused, SnapshotDamaged, SnapshotError
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.errors import HistoryCompacted
from tasks.machines.etcd.members import (
    MemberStatus,
    hashkv_timeout,
)
from tasks.machines.etcd.startup import MEMBER_DISK_OVERHEAD_BYTES, TemporaryMemberFailed
from tasks.machines.install.actions import readiness_timeout, wait_until_ready
from tasks.machines.install.download import fetch_worker_tools
from tasks.machines.parallel import run_on_hosts
from tasks.machines.plans.model import RunContext
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import Shell, open_shell
from tasks.machines.timelines.record import Timeline
from tasks.operations.restore.model import Restore


def run_trial_start(restore: Restore, context: RunContext) -> None:
    """Start etcd on the data that the hosts get, on this machine; if it has run on the source, only on the excerpt.

    If that is impossible for a reason that says nothing about the data, such as a lack of disk space, only warn.

    Raises:
        SnapshotError: etcd can't use the data.
    """
    cluster, data = context.cluster, restore.data
    tools = data.file.binaries if data.file.hashkv or data.file != data.source.original else None
    has_started = tools is not None and tools.version == cluster.release.version
    # Meanwhile, etcdutl writes the log of each member here, which must not fail for lack of space.
    needed = (0 if has_started else data.file.digest.bytes) + MEMBER_DISK_OVERHEAD_BYTES * (1 + len(cluster.hosts))
    try:
        with local_scratch_directory(needed=needed) as scratch:
            # If the file has a checksum, it was compared or written here.
            data.file.check_etcd_starts(fetch_worker_tools(cluster), restore.excerpt, scratch, only_excerpt=has_started)
    except TemporaryMemberFailed, SnapshotDamaged:
        raise
    except SnapshotError as error:
        emit("warning", Message("etcd could not be started on the data here before the restore: ", error.message))


@dataclass(frozen=True)
class CompareRevision:
    """Make sure that a stopped member has no newer data than what is restored.

    Args:
        database: Path of its database.
        revision: The newest revision of the restored data.
        was_running: Whether etcd ran when the data was chosen. If not, a database that can't be read has not served.
    """

    database: str
    revision: int
    was_running: bool = True

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return "compare"

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Read the revision from the database.

        Raises:
            Refused: The member has accepted writes until it was stopped.
        """
        try:
            with DatabaseReader.open(self.database, shell) as reader:
                revision = reader.read_last_revision()
        except CommandFailed, SnapshotDamaged:
            if self.was_running:
                raise
            return
        if revision > self.revision:
            raise Refused(
                f"the member accepted writes until it was stopped: it has revision {revision}, but {self.revision} "
                "would be restored",
                host=host.name,
                remedy=Message("the members may work again; run: ", Command("check-cluster")),
            )


@dataclass(frozen=True)
class ExpectedMemberData:
    """What every restored member has to report.

    Args:
        base_revision: The first revision of the restored cluster.
        keys: Number of keys at that revision.
    """

    base_revision: int
    keys: int


@dataclass(frozen=True)
class RestoredMemberStatus:
    """What one member reports."""

    status: MemberStatus
    keys: int | None  # live keys at the first revision; None if clients have compacted it
    alarms: tuple[str, ...]
    members: tuple[str, ...]

    @property
    def name(self) -> str:
        """Name of the member."""
        return self.status.name


def query_restored_member(shell: Shell, seconds: float, revision: int, timeline: Timeline) -> RestoredMemberStatus:
    """Read and write through the member's own endpoint, then count its keys at a revision.

    Args:
        seconds: See :func:`tasks.machines.install.actions.wait_until_ready`.
    """
    timeout = hashkv_timeout(wait_until_ready(shell, seconds=seconds).db_bytes)
    connection = connect_member(shell.host)
    view = connection.view()
    try:
        keys = connection.count_keys(revision, timeout)
    except HistoryCompacted:
        emit("info", f"its keys were not counted: clients have compacted revision {revision}", host=shell.host.name)
        keys = None
    # Another tool's member may call itself differently than the cluster file does.
    name_by_url = {url: name for name, url in timeline.members}
    names = [entry.name and name_by_url.get(",".join(entry.peer_urls), entry.name) for entry in view.members]
    return RestoredMemberStatus(view.status, keys, view.alarms, tuple(sorted(names)))


@task("verify-member", "verify {host.name}", is_transient_host_error)
def _query_member(host: Host, seconds: float, revision: int, timeline: Timeline) -> RestoredMemberStatus:
    with open_shell(host) as shell:
        return query_restored_member(shell, seconds, revision, timeline)


def verify_restored_cluster(
    hosts: Sequence[Host], timeline: Timeline, expected: ExpectedMemberData, context: RunContext
) -> None:
    """Read and write through each member, and compare their data.

    Raises:
        HealthCheckFailed: The members are not one cluster with the restored data.
    """
    seconds = readiness_timeout(context.cluster)
    responses = run_on_hosts(hosts, lambda host: _query_member.submit(host, seconds, expected.base_revision, timeline))
    statuses = list(responses.require_all("verifying the members").values())
    check_restored_cluster(timeline, expected, statuses, get_full_hashes(hosts))


def restore_verification_errors(
    timeline: Timeline,
    expected: ExpectedMemberData,
    statuses: Sequence[RestoredMemberStatus],
    hashes: HashesByMember | None,
) -> list[str]:
    """Everything that is known to be wrong with the restored cluster.

    Lost hosts stay members, and have no name in the member list until they are rebuilt.

    Args:
        hashes: None if they could not be compared.
    """
    problems = []
    names, queried_names = sorted(name for name, _ in timeline.members), {member.name for member in statuses}
    for member in statuses:
        if member.status.revision < expected.base_revision:
            problems.append(f"{member.name} is at revision {member.status.revision}, below {expected.base_revision}")
        if not queried_names <= set(member.members) <= {*names, ""}:
            problems.append(f"{member.name} has the members {', '.join(member.members)}, expected {', '.join(names)}")
        if member.alarms or member.status.errors:
            problems.append(f"{member.name} reports problems: {'; '.join((*member.alarms, *member.status.errors))}")
    key_counts = {member.name: member.keys for member in statuses if member.keys is not None}
    values_by_subject: dict[str, Mapping[str, object]] = {
        "cluster id": {member.name: member.status.cluster_id for member in statuses},
        f"number of keys at revision {expected.base_revision}": key_counts,
    }
    for subject, values in values_by_subject.items():
        if len(set(values.values())) > 1:
            values_text = ", ".join(f"{name} {value}" for name, value in values.items())
            problems.append(f"the members do not agree on the {subject}: {values_text}")
    if hashes and not has_equal_hashes(hashes):
        problems.append(f"the members do not agree on the hash: {describe_hashes(hashes)}")
    keys = next(iter(key_counts.values()), None)
    if keys is not None and keys != expected.keys:
        problems.append(f"the members have {plural(keys, 'key')}, expected {expected.keys}")
    return problems


def check_restored_cluster(
    timeline: Timeline,
    expected: ExpectedMemberData,
    statuses: Sequence[RestoredMemberStatus],
    hashes: HashesByMember | None,
) -> None:
    """Verify that the restored cluster is as expected.

    Raises:
        HealthCheckFailed: It is not, and the message lists everything that is wrong; or the data can't be compared.
    """
    problems = restore_verification_errors(timeline, expected, statuses, hashes)
    if problems:
        raise HealthCheckFailed(
            "the restored cluster failed verification: " + "; ".join(problems),
            state="the members run on the restored data",
            remedy="stop clients from writing; then restore another snapshot, or the previous data",
        )
    if hashes is None:
        raise HealthCheckFailed(
            "the members' data could not be compared: a compaction came in between in each attempt",
            state="the members run on the restored data, which is not verified",
            remedy=Message("stop the client that compacts so often, then run: ", build_deep_check_command()),
        )
