"""The words with which an operator overrides safety checks: ``--accept WORD``.

Imports nothing heavy, because ``etcd-flows --help`` loads it. A flow's declaration lists the words that it accepts.
"""

from enum import StrEnum


class Override(StrEnum):
    """A risk that the operator accepts, so that a flow continues where it would refuse."""

    #: The snapshot is from another cluster.
    OTHER_CLUSTER = "other-cluster"
    #: The file has no checksum (a copy of member/snap/db).
    NO_CHECKSUM = "no-checksum"
    #: The snapshot is from an older minor version.
    OTHER_VERSION = "other-version"
    #: etcdutl before 3.5.10 can't raise revisions: clients that cache them will silently work with wrong data.
    NO_BUMP = "no-bump"
    #: A store can't be read, and may have newer data.
    OLDER_DATA = "older-data"
    #: Members that exit or do not answer can't serve their data, although no damage of it was seen.
    FAILED_START = "failed-start"
    #: The cluster's data is right, although it lacks writes that earlier snapshots or other hosts have.
    CURRENT_DATA = "current-data"
    #: The connection test to a member's peer port failed, but etcd can connect.
    BLOCKED_PEERS = "blocked-peers"
    #: The snapshot has a CORRUPT alarm, but is known to come from a member with the right data.
    CORRUPT = "corrupt"
    #: The restored data has etcd's authentication off, although the cluster had it enabled.
    AUTH_OFF = "auth-off"
    #: Skip the ``before_stop`` hooks in the cluster file.
    NO_HOOKS = "no-hooks"
    #: Continue if the data that is about to be replaced, compacted or deleted can't be stored first.
    NO_SAFETY_SNAPSHOT = "no-safety-snapshot"
    #: The members that do not respond are wiped or fenced, so that they can't serve clients again.
    OLD_MEMBERS_OFF = "old-members-off"
    #: Build an empty cluster, although there may be backups of this cluster.
    EMPTY_CLUSTER = "empty-cluster"
    #: Put the setup from before an adoption back without starting it.
    NO_RESTART = "no-restart"
    #: Upgrade to a new minor version without trying that on a copy of the data first.
    NO_REHEARSAL = "no-rehearsal"
    #: Restore Kubernetes objects that are encrypted with a key that the API server may no longer have.
    OLD_ENCRYPTION_KEY = "old-encryption-key"
    #: Leave out Kubernetes objects whose node ports, cluster IPs or other allocated values are no longer available.
    LEAVE_OUT_TAKEN = "leave-out-taken"
    #: Encrypt backups for a key that later backups had dropped, or store plain data again.
    RETIRED_KEY = "retired-key"
    #: The cluster file is right, although it returns to earlier settings, or contradicts another copy's edit.
    EARLIER_SETTINGS = "earlier-settings"
    #: Retention removes most of a store's snapshots, or of its changes, at once.
    MASS_REMOVAL = "mass-removal"
    #: All backups are on a member's own disk, as in a demo.
    SAME_DISK = "same-disk"
