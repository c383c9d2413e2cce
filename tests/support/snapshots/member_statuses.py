"""Helpers for tests: member statuses."""

from __future__ import annotations

from dataclasses import replace

from tasks.etcd.members import MemberStatus

LEADER = "a"


def member(name: str, applied: int = 100, **changes: object) -> MemberStatus:
    plain = MemberStatus(
        name=name,
        endpoint=f"https://{name}:2379",
        member_id=name,
        leader_id=LEADER,
        cluster_id="c",
        version="3.6.16",
        db_bytes=0,
        db_in_use_bytes=0,
        quota_bytes=None,
        raft_index=applied,
        raft_applied=applied,
        raft_term=2,
        learner=False,
        revision=1,
        errors=(),
    )
    return replace(plain, **changes)  # type: ignore[arg-type]
