"""A cluster at a glance: whether it is healthy, how full it is, and what clients request."""

from __future__ import annotations

from collections.abc import Sequence

from grafana_foundation_sdk.models.common import BigValueTextMode

from tools.dashboards.panels import (
    CLUSTER,
    GREEN,
    ORANGE,
    RED,
    YES_NO,
    Column,
    Panel,
    Query,
    lines,
    members,
    number,
    rate,
    rows,
    share,
    yes_no,
)

_UNARY = 'grpc_type="unary"'
_FIRING = f'ALERTS{{cluster="{CLUSTER}", alertstate="firing", severity!="none"}}'


def sections() -> Sequence[tuple[str, Sequence[Panel]]]:
    """Headings and panels."""
    return (("Now", _now()), ("Data", _data()), ("Requests", _requests()), ("Raft", _raft()))


def _now() -> Sequence[Panel]:
    up = f"up{members()}"
    size, quota = f"etcd_mvcc_db_total_size_in_bytes{members()}", f"etcd_server_quota_backend_bytes{members()}"
    return (
        number(
            "Members down",
            "Members that do not respond to Prometheus.",
            "none",
            Query(f"count({up}) - sum({up})", "members down"),
            steps=((None, GREEN), (1, RED)),
        ),
        number(
            "Failures tolerated",
            "How many more members can fail before the quorum is lost; below 0, it is lost.",
            "none",
            Query(f"sum({up}) - floor(count({up}) / 2) - 1", "may still fail"),
            steps=((None, RED), (0, ORANGE), (1, GREEN)),
        ),
        yes_no(
            "Leader known",
            "Whether every responding member has a leader.",
            f"min(etcd_server_has_leader{members()})",
            "leader known",
        ),
        number(
            "Leader",
            "The member that leads; two for a moment around an election.",
            "none",
            Query(f"etcd_server_is_leader{members()} == 1"),
            empty="no leader",
            text_mode=BigValueTextMode.NAME,
        ),
        number(
            "Elections within an hour",
            "Leader changes, by the member that saw the most. A healthy cluster has none for weeks.",
            "none",
            Query(f"ceil(max(increase(etcd_server_leader_changes_seen_total{members()}[1h])))", "elections"),
            steps=((None, GREEN), (1, ORANGE), (4, RED)),
        ),
        number(
            "Alerts",
            "How many alerts about the cluster fire; each links to its runbook.",
            "none",
            Query(f"count({_FIRING})", "alerts"),
            steps=((None, ORANGE), (3, RED)),
            empty="none",
        ),
        share(
            "Quota used",
            "The largest share of the quota that a member's database takes; at 100% all writes are refused.",
            Query(f"max({size} / {quota})", "quota used"),
            steps=((None, GREEN), (0.75, ORANGE), (0.95, RED)),
        ),
        rows(
            "Members",
            "All members and their current state.",
            "instance",
            Column("up", f"max by (instance) (up{members()})", texts=YES_NO),
            Column("", f"max by (instance, server_version) (etcd_server_version{members()})"),
            Column(
                "leads",
                f"max by (instance) (etcd_server_is_leader{members()})",
                texts={"1": ("leader", GREEN), "0": ("", "text")},
            ),
            Column("uptime", f"time() - max by (instance) (process_start_time_seconds{members()})", "s"),
            Column("database", f"max by (instance) ({size})", "bytes"),
            Column("memory", f"max by (instance) (process_resident_memory_bytes{members()})", "bytes"),
            labels={"instance": "member", "server_version": "etcd"},
            width=16,
        ),
        rows(
            "Alerts that fire",
            "Each with its severity and what it is about.",
            "alertname",
            Column("", f"max by (alertname, severity, member, store) ({_FIRING})"),
            labels={"severity": "severity", "member": "member", "store": "store"},
            empty="no alert fires",
        ),
    )


def _data() -> Sequence[Panel]:
    size = "etcd_mvcc_db_total_size_in_bytes"
    return (
        lines(
            "Database",
            "Size of the database file on disk, with free pages, against its quota.",
            "bytes",
            Query(f"{size}{members()}"),
            Query(f"min(etcd_server_quota_backend_bytes{members()})", "quota", dashed=True),
        ),
        lines(
            "In use",
            "Space used by data; the rest of the file is free pages, which defragmentation releases.",
            "bytes",
            Query(f"etcd_mvcc_db_total_size_in_use_in_bytes{members()}"),
        ),
        lines(
            "Keys",
            "Current number of keys on each member: if the lines stay apart, the members have different data.",
            "short",
            Query(f"etcd_debugging_mvcc_keys_total{members()}"),
        ),
        lines(
            "Revision",
            "The store's revision on each member; a member whose line stays behind can't keep up.",
            "short",
            Query(f"etcd_debugging_mvcc_current_revision{members()}"),
        ),
        lines(
            "Not compacted",
            "Revisions since the last compaction; their old values are still stored.",
            "short",
            Query(f"etcd_debugging_mvcc_current_revision{members()} - etcd_debugging_mvcc_compact_revision{members()}"),
        ),
        lines(
            "Watchers and leases",
            "Open watches, and leases granted minus leases revoked or expired since the start.",
            "short",
            Query(f"sum(etcd_debugging_mvcc_watcher_total{members()})", "watchers"),
            Query(
                f"max(etcd_debugging_lease_granted_total{members()} - etcd_debugging_lease_revoked_total{members()})",
                "leases",
            ),
        ),
    )


def _requests() -> Sequence[Panel]:
    handled = "grpc_server_handled_total"
    failed = members(_UNARY, 'grpc_code!~"OK|Canceled|NotFound|AlreadyExists"')
    return (
        lines(
            "Requests",
            "Requests a second by kind, of all members together; the ten most frequent.",
            "reqps",
            Query(f"topk(10, sum by (grpc_method) ({rate(handled, members(_UNARY))}) > 0)", "{{grpc_method}}"),
        ),
        lines(
            "Requests that fail",
            "By status code; a transaction whose comparison is false does not count as failed.",
            "reqps",
            Query(f"sum by (grpc_code) ({rate(handled, failed)})", "{{grpc_code}}"),
        ),
        lines(
            "Bytes to and from clients",
            "Of all members together.",
            "binBps",
            Query(f"sum({rate('etcd_network_client_grpc_received_bytes_total', members())})", "received"),
            Query(f"sum({rate('etcd_network_client_grpc_sent_bytes_total', members())})", "sent"),
        ),
        lines(
            "Changes",
            "Keys put and deleted per second; every member applies all of them, so only one member's count is shown.",
            "ops",
            Query(f"max({rate('etcd_mvcc_put_total', members())})", "put"),
            Query(f"max({rate('etcd_mvcc_delete_total', members())})", "deleted"),
        ),
        lines(
            "Reads",
            "Ranges read per second, by member.",
            "ops",
            Query(f"{rate('etcd_mvcc_range_total', members())}"),
        ),
        lines(
            "Requests by member",
            "Which members the clients use.",
            "reqps",
            Query(f"sum by (instance) ({rate(handled, members(_UNARY))})"),
        ),
    )


def _raft() -> Sequence[Panel]:
    return (
        lines(
            "Proposals committed",
            "Proposals committed per second: writes and some internal ones.",
            "ops",
            Query(rate("etcd_server_proposals_committed_total", members())),
        ),
        lines(
            "Pending proposals",
            "Not yet committed; if many stay pending, the disk or the network is slow, or there is no leader.",
            "short",
            Query(f"etcd_server_proposals_pending{members()}"),
        ),
        lines(
            "Elections",
            "Changes of the leader that each member has seen since it started.",
            "none",
            Query(f"etcd_server_leader_changes_seen_total{members()}"),
        ),
    )
