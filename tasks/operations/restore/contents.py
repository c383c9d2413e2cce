"""Leases, alarms and users in a snapshot: which are restored, and which prevent a restore.

A restored lease starts again with its full TTL: Patroni's old leader key becomes valid again, and the old primary
promotes itself without comparing its data. Seen: 2,776 acknowledged rows lost; none with all leases revoked. Deleting
only the keys is not enough: clients' keep-alives would succeed, and they would never register again.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import admin_common_names
from tasks.base.config.hosts import ClientLogin
from tasks.base.config.recovery_target import FALLBACK_LEASE_TTL_SECONDS
from tasks.base.config.values import format_size_setting
from tasks.base.messages import Message, Options, Wording
from tasks.base.output.keys import format_key
from tasks.base.output.units import format_duration, format_size, plural
from tasks.base.overrides import Override
from tasks.data.copies import RestoreSource
from tasks.data.snapshots.database import DatabaseContents, DatabaseEdits
from tasks.errors import Refused
from tasks.machines.etcd.leases import GrantedLease, describe_leased_keys
from tasks.machines.etcd.quota import QUOTA_FULL_RATIO, is_database_full
from tasks.operations.restore.auth import PreviousAuth
from tasks.operations.restore.login import describe_login_difference, plan_login_user
from tasks.operations.restore.model import RestoredData

#: Seconds: leases up to this TTL are revoked by default; longer ones may protect data.
SHORT_LEASE_TTL_SECONDS = 7200
#: Seconds: the longest TTL that etcd grants (server/lease/lessor.go, MaxLeaseTTL).
MAX_LEASE_TTL_SECONDS = 9_000_000_000
#: TTL up to which leases are revoked, by the value of ``--leases``; :mod:`.leases` has the default for fresh data.
REVOKED_TTL_BY_LEASE_OPTION: Mapping[str, int] = {"": SHORT_LEASE_TTL_SECONDS, "keep": 0, "drop": MAX_LEASE_TTL_SECONDS}


_KUBERNETES_NOTES = (
    "Kubernetes, BEFORE the restore: take away Karpenter's permission to delete machines, or "
    "it deletes the nodes that joined since the snapshot; stop kube-controller-manager (otherwise CronJobs that have "
    "run since the snapshot will run again)",
    "Kubernetes, afterwards: set status.lastScheduleTime of all CronJobs to the current time, then start "
    "kube-controller-manager; restart the schedulers, and the kubelets of missing nodes",
)
#: These notes are shown instead if the restore itself verifies the keys of the API servers, and starts them and the
#: controllers.
_CONTROL_PLANE_NOTES = (
    "Kubernetes, BEFORE the restore: take away Karpenter's permission to delete machines, or it deletes the nodes that "
    "joined since the snapshot. CronJobs that have run since the snapshot will run again",
    "Kubernetes, afterwards: restart the kubelet on nodes that `kubectl get nodes` does not list",
)


def list_revoked_leases(contents: DatabaseContents, revoked_ttl: int) -> tuple[GrantedLease, ...]:
    """The leases that are not restored: those with a TTL of up to ``revoked_ttl`` seconds, and those of backups."""
    witness_ids = contents.witness_ids
    return tuple(lease for lease in contents.leases if lease.ttl <= revoked_ttl or lease.id in witness_ids)


def plan_database_changes(
    contents: DatabaseContents,
    revoked_ttl: int,
    names: Iterable[str],
    *,
    login: ClientLogin | None = None,
) -> DatabaseEdits:
    """The changes that prepare a snapshot for a restore.

    Args:
        revoked_ttl: Seconds: leases up to this TTL are revoked.
        names: Members of the restored cluster, which need users if authentication is enabled.
        login: The login of the cluster file; with it, no certificate needs a user.
    """
    users = admin_common_names(tuple(names)) if contents.auth_enabled and login is None else ()
    return DatabaseEdits(
        revoke=list_revoked_leases(contents, revoked_ttl),
        revision=contents.revision + 1,
        clear_alarms=bool(contents.alarms),
        admins=tuple(name for name in users if name not in contents.root_users),
        password_admin=plan_login_user(contents, login) if login else None,
    )


def is_near_quota(cluster: Cluster, db_bytes: int) -> bool:
    """Whether a cluster with a database of this size would soon refuse all writes."""
    return is_database_full(db_bytes, cluster.etcd.quota)


def restored_quota_notes(cluster: Cluster, data: RestoredData) -> tuple[str, ...]:
    """Notes for the plan if the restored database will be nearly full, even without its history.

    Raises:
        Refused: It would be full: no client could write.
    """
    db_bytes = data.file.digest.bytes
    if not (data.compacted and is_near_quota(cluster, db_bytes)):
        return ()
    needs = (
        f"{data.source.name} needs {format_size(db_bytes)} even without its history, and the quota is "
        f"{format_size(cluster.etcd.quota)}: the restored cluster"
    )
    remedy = f"set etcd.quota to {format_size_setting(db_bytes / QUOTA_FULL_RATIO)} or more in the cluster file"
    if db_bytes > cluster.etcd.quota:
        raise Refused(f"{needs} would refuse all writes", remedy=f"{remedy}, then run this again")
    return (f"{needs} may soon refuse all writes: {remedy}",)


def corrupt_snapshot_errors(source: RestoreSource, accept: Collection[str]) -> tuple[Refused, ...]:
    """Refuse a snapshot with a CORRUPT alarm, unless the operator has accepted that."""
    if "CORRUPT" not in source.contents.alarms or Override.CORRUPT in accept:
        return ()
    return (
        Refused(
            f"{source.name} has a CORRUPT alarm: its cluster detected different data on its members, and this may be "
            "the damaged copy",
            remedy=Message(
                "restore a snapshot from before the alarm ('before TIME'); if this is the data of a member that is "
                "not corrupt: ",
                Options("--accept", Override.CORRUPT),
            ),
        ),
    )


def snapshot_contents_notes(
    cluster: Cluster,
    data: RestoredData,
    previous_auth: PreviousAuth | None = None,
    *,
    starts_kubernetes: bool = False,
) -> tuple[Wording, ...]:
    """Notes on the snapshot's leases, alarms and users, shown before approval.

    Args:
        previous_auth: The last known status of the cluster's authentication; None if unknown.
        starts_kubernetes: Whether the restore starts or restarts kubeadm's control plane.
    """
    contents = data.source.contents
    names = [name for name in data.member_names if name not in data.lost_hosts]
    changes = plan_database_changes(contents, data.revoked_ttl, names, login=cluster.client_login)
    revoked = {lease.id for lease in changes.revoke}
    kept = tuple(lease for lease in contents.leases if lease.id not in revoked)
    notes: list[Wording] = []
    if data.timeline.clone and any(lease.keys for lease in changes.revoke):  # otherwise, they are a part of the loss
        notes.append(f"not restored: keys with a lease: {describe_leased_keys(changes.revoke)}")
    if any(lease.keys for lease in kept):
        drop = "" if data.creates_cluster else Message(". To leave them out, add ", Options("--leases", "drop"))
        notes.append(Message(f"restored with their full TTL: keys with a lease: {describe_leased_keys(kept)}", drop))
    if not data.timeline.clone:
        has_unknown_ttl = data.source.name.revision_text and any(
            lease.keys and lease.ttl == FALLBACK_LEASE_TTL_SECONDS for lease in contents.leases
        )
        if has_unknown_ttl:
            ttl = format_duration(FALLBACK_LEASE_TTL_SECONDS)
            notes.append(f"the original TTL of leases that ended after the chosen time is unknown: {ttl} is used")
        leased_keys = [key for lease in contents.leases for key in lease.keys]
        notes += _CONTROL_PLANE_NOTES if starts_kubernetes else _kubernetes_notes(contents, leased_keys)
        notes += _patroni_notes(leased_keys)
    if changes.clear_alarms:
        alarms = "alarm is" if len(contents.alarms) == 1 else "alarms are"
        notes.append(f"the snapshot's {' and '.join(contents.alarms)} {alarms} cleared")
    if cluster.clients is not None:  # see :mod:`.declared_users`
        return tuple(notes)
    notes += _user_notes(data, contents, changes, previous_auth)
    if cluster.client_login and changes.password_admin:
        notes.append(describe_login_difference(contents, cluster.client_login))
    return tuple(notes)


def _kubernetes_notes(contents: DatabaseContents, leased_keys: Collection[bytes]) -> Iterator[str]:
    """What to do with Kubernetes before and after the restore, if the snapshot has its data."""
    if contents.encrypted or any(key.startswith(b"/registry/") or b"/masterleases/" in key for key in leased_keys):
        yield from _KUBERNETES_NOTES
    if contents.encrypted:
        yield (
            f"Kubernetes' data is encrypted with {', '.join(contents.encrypted)}: BEFORE the restore, make sure that "
            "the API servers' EncryptionConfiguration still has each of these keys, or nobody can read the data"
        )


def _patroni_notes(leased_keys: Collection[bytes]) -> Iterator[str]:
    """What to do with Patroni before and after the restore, if the snapshot has its data."""
    if scopes := _find_patroni_scopes(leased_keys):
        yield (
            "if the primary has changed since the snapshot, Patroni may promote an outdated replica: stop Patroni "
            f"BEFORE the restore. After it, delete the keys `sync` and `failover` below {', '.join(scopes)}; then "
            "start Patroni again"
        )


def _find_patroni_scopes(leased_keys: Collection[bytes]) -> list[str]:
    """The prefixes of Patroni's clusters, whatever its ``namespace`` is: each has a leader key and member keys."""
    leaders = {key.removesuffix(b"leader") for key in leased_keys if key.endswith(b"/leader")}
    members = {key.rpartition(b"members/")[0] for key in leased_keys}
    return sorted(format_key(scope) for scope in leaders & members)


def _user_notes(
    data: RestoredData, contents: DatabaseContents, changes: DatabaseEdits, previous_auth: PreviousAuth | None
) -> Iterator[str]:
    """Notes on authentication after the restore. What is known to be lost is in the restore's ``Loss``."""
    if contents.auth_enabled:
        added = f"; added for etcd-flows: {', '.join(changes.admins)}" if changes.admins else ""
        users = plural(len(contents.users), "user")
        yield f"after the restore, authentication is enabled, with the snapshot's {users}{added}"
        return
    is_known = previous_auth and (previous_auth.status.is_enabled or previous_auth.place in ("member", "directory"))
    if not is_known and not data.timeline.clone:
        yield (
            "authentication is off in the snapshot: if you enabled it later, create the users again after the "
            "restore, then run `etcdctl auth enable`"
        )
