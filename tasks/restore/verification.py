"""The checks around a restore's commit: etcd starts on the data, no member has newer data, all have the same
afterwards.

Everything before the first revision of the restored cluster is compacted, and that revision never changes: its hash and
number of keys are those of the snapshot, however much clients write in the meantime (seen with etcd 3.5 and 3.6). If
clients have already compacted it, a later revision is compared, without the number of keys.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass

from tasks.cluster.data_dir_reader import restore_scratch_dir
from tasks.config.cluster import Host
from tasks.config.commands import format_command
from tasks.errors import CommandFailed, HealthCheckFailed, Refused, SnapshotDamaged, SnapshotError
from tasks.etcd.actions import readiness_timeout, wait_until_ready
from tasks.etcd.members import (
    COMPACTED_ERROR_TEXT,
    MAX_HASHED_BYTES,
    MemberStatus,
    etcdctl_command,
    get_hash_via_etcdctl,
    get_view_via_etcdctl,
    hashkv_timeout,
    last_error_line,
)
from tasks.etcd.releases import fetch_worker_tools
from tasks.hosts.tasks import make_host_task
from tasks.output.progress import emit
from tasks.output.units import plural
from tasks.plans.model import PlainAction, RunContext
from tasks.restore.model import Restore
from tasks.snapshots.verify.temporary_member import (
    MEMBER_DISK_OVERHEAD_BYTES,
    TemporaryMemberExited,
    serve_snapshot_temporarily,
)
from tasks.ssh.parallel import run_task_on_hosts
from tasks.ssh.scripts import shell_assignments
from tasks.ssh.shell import Shell
from tasks.ssh.validation import translate_parse_errors
from tasks.timelines.record import Timeline


def run_trial_start(restore: Restore, context: RunContext) -> None:
    """Start etcd on the data that the hosts get, on this machine.

    If that is impossible for a reason that says nothing about the data, such as a lack of disk space, only warn.

    Raises:
        SnapshotError: etcd can't use the data.
    """
    cluster, data = context.cluster, restore.data
    try:
        with restore_scratch_dir(cluster, data.bytes + MEMBER_DISK_OVERHEAD_BYTES) as scratch:
            binaries = fetch_worker_tools(cluster)
            with serve_snapshot_temporarily(restore.file, binaries, scratch, skip_hash_check=not data.has_checksum):
                pass
    except (TemporaryMemberExited, SnapshotDamaged):
        raise
    except SnapshotError as error:
        emit("warning", f"etcd could not be started on the data here before the restore: {error.message}")


@dataclass(frozen=True)
class CompareRevision:
    """Make sure that a stopped member has no newer data than what is restored.

    Args:
        database: Path of its database.
        revision: The newest revision of the restored data.
    """

    database: str
    revision: int

    def fingerprint(self) -> str:
        """See :class:`tasks.plans.model.Action`."""
        return "compare"

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Read the revision with etcdutl.

        Raises:
            Refused: The member has accepted writes until it was stopped.
        """
        values = shell_assignments(etcdutl=f"{host.paths.install_dir}/etcdutl", database=self.database)
        output = shell.run(f'{values}"$etcdutl" snapshot status "$database" -w json\n', timeout=600, check=False)
        if not output.ok:
            message = f"the revision of {self.database} can't be read: {last_error_line(output.stderr)}"
            raise CommandFailed(message, host=host.name, remedy="run it again")
        with translate_parse_errors(host.name):
            revision = int(json.loads(output.text)["revision"])
        if revision > self.revision:
            raise Refused(
                f"the member accepted writes until it was stopped: it has revision {revision}, but {self.revision} "
                "would be restored",
                host=host.name,
                remedy=f"the members may work again; run: {format_command('check-cluster')}",
            )


@dataclass(frozen=True)
class VerifyRestoredMember(PlainAction):
    """What every restored member has to report.

    Args:
        base_revision: The first revision of the restored cluster.
        keys: Number of keys at that revision; None if they were not counted.
    """

    base_revision: int
    keys: int | None


@dataclass(frozen=True)
class RestoredMemberStatus:
    """What one member reports."""

    status: MemberStatus
    revision: int  # of ``hash`` and ``keys``
    hash: int | None  # None if that revision has been compacted
    compact_revision: int | None
    keys: int | None  # live keys at that revision; None if it has been compacted
    alarms: tuple[str, ...]
    members: tuple[str, ...]

    @property
    def name(self) -> str:
        """Name of the member."""
        return self.status.name


def query_restored_member(shell: Shell, seconds: float, revision: int) -> RestoredMemberStatus:
    """Read and write through the member's own endpoint, then read the hash and the number of its keys.

    Args:
        seconds: See :func:`tasks.etcd.actions.wait_until_ready`.
    """
    slow = hashkv_timeout(wait_until_ready(shell, seconds=seconds).db_bytes)
    view, held = get_view_via_etcdctl(shell), get_hash_via_etcdctl(shell, revision, slow)
    keys = _count_keys(shell, revision, slow) if held else None
    held = held if keys is not None else None  # compacted in between
    return RestoredMemberStatus(
        status=view.status,
        revision=revision,
        hash=held.hash if held else None,
        compact_revision=held.compact_revision if held else None,
        keys=keys,
        alarms=view.alarms,
        members=tuple(sorted(one.name for one in view.members)),
    )


_query_member = make_host_task("verify-member", query_restored_member)
#: How often the data is compared at a later revision, if clients keep compacting it.
_COMPARE_ATTEMPTS = 3


def verify_restored_cluster(
    hosts: Sequence[Host], timeline: Timeline, expected: VerifyRestoredMember, context: RunContext
) -> None:
    """Read and write through each member, and compare their data.

    Raises:
        HealthCheckFailed: The members are not one cluster with the restored data.
    """
    seconds = readiness_timeout(context.cluster)

    def query(members: Sequence[Host], revision: int) -> list[RestoredMemberStatus]:
        doing = "verifying the members"
        return [*run_task_on_hosts(members, lambda host: _query_member.submit(host, seconds, revision), doing).values()]

    statuses = query(hosts, expected.base_revision)
    # With a large database one after the other, so that the others keep serving clients.
    is_large = max(member.status.db_bytes for member in statuses) > MAX_HASHED_BYTES
    groups = [[host] for host in hosts] if is_large else [list(hosts)]
    for _ in range(_COMPARE_ATTEMPTS):
        if can_compare_restored_members(statuses):
            break
        revision = min(member.status.revision for member in statuses)
        emit("info", f"clients have compacted revision {expected.base_revision}: comparing the data at {revision}")
        statuses = [member for group in groups for member in query(group, revision)]
    check_restored_cluster(timeline, expected, statuses)


def _count_keys(shell: Shell, revision: int, seconds: float) -> int | None:
    """How many keys there were at a revision; None if it has been compacted."""
    command = (
        f"{etcdctl_command(shell.host, timeout=seconds)} get '' --prefix --count-only --rev={revision} -w fields\n"
    )
    out = shell.run(command, timeout=seconds + 10, check=False, what="counting the keys")
    if COMPACTED_ERROR_TEXT in out.stderr:
        return None
    if not (found := re.search(r'^"Count" : (\d+)$', out.text, re.MULTILINE)):
        raise CommandFailed(
            f"the member did not report the number of its keys: {last_error_line(out.stderr)}",
            host=shell.host.name,
            remedy="run it again to repeat the verification",
        )
    return int(found[1])


def can_compare_restored_members(proofs: Sequence[RestoredMemberStatus]) -> bool:
    """Whether no member has compacted that revision."""
    return all(proof.hash is not None for proof in proofs)


def restore_verification_errors(
    timeline: Timeline, wanted: VerifyRestoredMember, proofs: Sequence[RestoredMemberStatus]
) -> list[str]:
    """Everything that is wrong with the restored cluster; empty if the verification succeeded.

    Lost hosts stay members, and have no name in the member list until they are rebuilt.
    """
    wrong = []
    names, asked = sorted(name for name, _ in timeline.members), {proof.name for proof in proofs}
    for proof in proofs:
        if proof.status.revision < wanted.base_revision:
            wrong.append(f"{proof.name} is at revision {proof.status.revision}, below {wanted.base_revision}")
        if not asked <= set(proof.members) <= {*names, ""}:
            wrong.append(f"{proof.name} has the members {', '.join(proof.members)}, expected {', '.join(names)}")
        if proof.alarms or proof.status.errors:
            wrong.append(f"{proof.name} reports problems: {'; '.join((*proof.alarms, *proof.status.errors))}")
    for what, values in (
        ("cluster id", {p.name: p.status.cluster_id for p in proofs}),
        (f"hash at revision {proofs[0].revision}", {p.name: p.hash for p in proofs}),
        ("compact revision", {p.name: p.compact_revision for p in proofs}),
        (f"number of keys at revision {proofs[0].revision}", {p.name: p.keys for p in proofs}),
    ):
        if len(set(values.values())) != 1:
            said = ", ".join(f"{name} {value}" for name, value in values.items())
            wrong.append(f"the members do not agree on the {what}: {said}")
    keys = proofs[0].keys
    at_base = proofs[0].revision == wanted.base_revision
    if at_base and wanted.keys is not None and keys is not None and keys != wanted.keys:
        wrong.append(f"the members have {plural(keys, 'key')}, expected {wanted.keys}")
    return wrong


def check_restored_cluster(
    timeline: Timeline, wanted: VerifyRestoredMember, proofs: Sequence[RestoredMemberStatus]
) -> None:
    """Verify that the restored cluster is as expected.

    Raises:
        HealthCheckFailed: It is not; the message lists everything that is wrong.
    """
    wrong = restore_verification_errors(timeline, wanted, proofs)
    if wrong:
        raise HealthCheckFailed(
            "the restored cluster failed verification: " + "; ".join(wrong),
            state="the members run on the restored data",
            remedy="stop clients from writing; then restore another snapshot, or the previous data",
        )
