"""Verify a restore: query each member through its own endpoint, and compare the answers. Pure except for
:func:`query_restored_member`.

Everything before the first revision of the restored cluster is compacted, and that revision never changes: its hash and
number of keys are those of the snapshot, however much clients write in the meantime (seen with etcd 3.5 and 3.6). If
clients have already compacted it, a later revision is compared, without the number of keys.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from tasks.errors import CommandFailed, HealthCheckFailed
from tasks.etcd.actions import wait_until_ready
from tasks.etcd.members import (
    COMPACTED_ERROR_TEXT,
    MemberStatus,
    etcdctl_command,
    get_hash_via_etcdctl,
    get_view_via_etcdctl,
    hashkv_timeout,
    last_error_line,
)
from tasks.output.units import plural
from tasks.plans.model import PlainAction
from tasks.ssh.shell import Shell
from tasks.timelines.record import Timeline


@dataclass(frozen=True)
class VerifyRestoredMember(PlainAction):
    """Read the hash and the number of the member's keys; the values of all members are compared."""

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
    keys = _count(shell, revision, slow) if held else None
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


def _count(shell: Shell, revision: int, seconds: float) -> int | None:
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
        GateFailed: It is not; the message lists everything that is wrong.
    """
    wrong = restore_verification_errors(timeline, wanted, proofs)
    if wrong:
        raise HealthCheckFailed(
            "the restored cluster failed verification: " + "; ".join(wrong),
            state="the members run on the restored data",
            remedy="stop clients from writing; then restore another snapshot, or the previous data",
        )
