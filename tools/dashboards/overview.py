"""The overview dashboard of a cluster: health, database size, and client requests."""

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
    all_members,
    flow_metric,
    gauge_panel,
    rate,
    stat_panel,
    table_panel,
    time_series_panel,
    yes_no_panel,
)

_UNARY = 'grpc_type="unary"'
_APPLICATION_EXPIRY = flow_metric("application_certificate_not_after_timestamp_seconds")
_FIRING = f'ALERTS{{cluster="{CLUSTER}", alertstate="firing", severity!="none"}}'


def sections() -> Sequence[tuple[str, Sequence[Panel]]]:
    """Return the headings and panels."""
    return (("Now", _current_state()), ("Data", _data()), ("Requests", _requests()), ("Raft", _raft()))


def _current_state() -> Sequence[Panel]:
    up = f"up{all_members()}"
    size, quota = (
        f"etcd_mvcc_db_total_size_in_bytes{all_members()}",
        f"etcd_server_quota_backend_bytes{all_members()}",
    )
    return (
        stat_panel(
            "Members down",
            "Members that do not respond to Prometheus.",
            "none",
            Query(f"count({up}) - sum({up})", "members down"),
            steps=((None, GREEN), (1, RED)),
        ),
        stat_panel(
            "Failures tolerated",
            "How many more members can fail before the quorum is lost; below 0, it is lost.",
            "none",
            Query(f"sum({up}) - floor(count({up}) / 2) - 1", "may still fail"),
            steps=((None, RED), (0, ORANGE), (1, GREEN)),
        ),
        yes_no_panel(
            "Leader known",
            "Whether every responding member has a leader.",
            f"min(etcd_server_has_leader{all_members()})",
            "leader known",
        ),
        stat_panel(
            "Leader",
            "The member that leads; two for a moment around an election.",
            "none",
            Query(f"etcd_server_is_leader{all_members()} == 1"),
            empty="no leader",
            text_mode=BigValueTextMode.NAME,
        ),
        stat_panel(
            "Elections within an hour",
            "Leader changes, by the member that saw the most. A healthy cluster has none for weeks.",
            "none",
            Query(f"ceil(max(increase(etcd_server_leader_changes_seen_total{all_members()}[1h])))", "elections"),
            steps=((None, GREEN), (1, ORANGE), (4, RED)),
        ),
        stat_panel(
            "Alerts",
            "How many alerts about the cluster fire; each links to its runbook.",
            "none",
            Query(f"count({_FIRING})", "alerts"),
            steps=((None, ORANGE), (3, RED)),
            empty="none",
        ),
        gauge_panel(
            "Quota used",
            "The largest share of the quota that a member's database takes; at 100% all writes are refused.",
            Query(f"max({size} / {quota})", "quota used"),
            steps=((None, GREEN), (0.75, ORANGE), (0.95, RED)),
        ),
        table_panel(
            "Members",
            "All members and their current state.",
            "instance",
            Column("up", f"max by (instance) (up{all_members()})", texts=YES_NO),
            Column("", f"max by (instance, server_version) (etcd_server_version{all_members()})"),
            Column(
                "leads",
                f"max by (instance) (etcd_server_is_leader{all_members()})",
                texts={"1": ("leader", GREEN), "0": ("", "text")},
            ),
            Column("uptime", f"time() - max by (instance) (process_start_time_seconds{all_members()})", "s"),
            Column("database", f"max by (instance) ({size})", "bytes"),
            Column("memory", f"max by (instance) (process_resident_memory_bytes{all_members()})", "bytes"),
            labels={"instance": "member", "server_version": "etcd"},
            width=16,
        ),
        table_panel(
            "Alerts that fire",
            "Each with its severity and what it is about.",
            "alertname",
            Column("", f"max by (alertname, severity, member, store) ({_FIRING})"),
            labels={"severity": "severity", "member": "member", "store": "store"},
            empty="no alert fires",
        ),
        table_panel(
            "Certificates of applications",
            "When those that client-certificate has issued expire, as of the last check-cluster.",
            "application",
            Column("expires in", f"min by (application) ({_APPLICATION_EXPIRY}) - time()", "s"),
            empty="none is recorded",
        ),
    )


def _data() -> Sequence[Panel]:
    size = "etcd_mvcc_db_total_size_in_bytes"
    return (
        time_series_panel(
            "Database",
            "Size of the database file on disk, with free pages, against its quota.",
            "bytes",
            Query(f"{size}{all_members()}"),
            Query(f"min(etcd_server_quota_backend_bytes{all_members()})", "quota", dashed=True),
        ),
        time_series_panel(
            "In use",
            "Space used by data; the rest of the file is free pages, which defragmentation releases.",
            "bytes",
            Query(f"etcd_mvcc_db_total_size_in_use_in_bytes{all_members()}"),
        ),
        time_series_panel(
            "Keys",
            "Current number of keys on each member: if the lines stay apart, the members have different data.",
            "short",
            Query(f"etcd_debugging_mvcc_keys_total{all_members()}"),
        ),
        time_series_panel(
            "Revision",
            "The store's revision on each member; a member whose line stays behind can't keep up.",
            "short",
            Query(f"etcd_debugging_mvcc_current_revision{all_members()}"),
        ),
        time_series_panel(
            "Not compacted",
            "Revisions since the last compaction; their old values are still stored.",
            "short",
            Query(
                f"etcd_debugging_mvcc_current_revision{all_members()}"
                f" - etcd_debugging_mvcc_compact_revision{all_members()}"
            ),
        ),
        time_series_panel(
            "Watchers and leases",
            "Open watches, and leases granted minus leases revoked or expired since the start.",
            "short",
            Query(f"sum(etcd_debugging_mvcc_watcher_total{all_members()})", "watchers"),
            Query(
                f"max(etcd_debugging_lease_granted_total{all_members()}"
                f" - etcd_debugging_lease_revoked_total{all_members()})",
                "leases",
            ),
        ),
    )


def _requests() -> Sequence[Panel]:
    handled = "grpc_server_handled_total"
    failed_requests = all_members(_UNARY, 'grpc_code!~"OK|Canceled|NotFound|AlreadyExists"')
    return (
        time_series_panel(
            "Requests",
            "Requests a second by kind, of all members together; the ten most frequent.",
            "reqps",
            Query(f"topk(10, sum by (grpc_method) ({rate(handled, all_members(_UNARY))}) > 0)", "{{grpc_method}}"),
        ),
        time_series_panel(
            "Requests that fail",
            "By status code; a transaction whose comparison is false does not count as failed.",
            "reqps",
            Query(f"sum by (grpc_code) ({rate(handled, failed_requests)})", "{{grpc_code}}"),
        ),
        time_series_panel(
            "Bytes to and from clients",
            "Of all members together.",
            "binBps",
            Query(f"sum({rate('etcd_network_client_grpc_received_bytes_total', all_members())})", "received"),
            Query(f"sum({rate('etcd_network_client_grpc_sent_bytes_total', all_members())})", "sent"),
        ),
        time_series_panel(
            "Changes",
            "Keys put and deleted per second; every member applies all of them, so only one member's count is shown.",
            "ops",
            Query(f"max({rate('etcd_mvcc_put_total', all_members())})", "put"),
            Query(f"max({rate('etcd_mvcc_delete_total', all_members())})", "deleted"),
        ),
        time_series_panel(
            "Reads",
            "Ranges read per second, by member.",
            "ops",
            Query(f"{rate('etcd_mvcc_range_total', all_members())}"),
        ),
        time_series_panel(
            "Requests by member",
            "Which members the clients use.",
            "reqps",
            Query(f"sum by (instance) ({rate(handled, all_members(_UNARY))})"),
        ),
    )


def _raft() -> Sequence[Panel]:
    return (
        time_series_panel(
            "Proposals committed",
            "Proposals committed per second: writes and some internal ones.",
            "ops",
            Query(rate("etcd_server_proposals_committed_total", all_members())),
        ),
        time_series_panel(
            "Pending proposals",
            "Not yet committed; if many stay pending, the disk or the network is slow, or there is no leader.",
            "short",
            Query(f"etcd_server_proposals_pending{all_members()}"),
        ),
        time_series_panel(
            "Elections",
            "Changes of the leader that each member has seen since it started.",
            "none",
            Query(f"etcd_server_leader_changes_seen_total{all_members()}"),
        ),
    )
