"""The protobuf messages in etcd's database and log.

Only the fields that we use are declared. The sources are etcd's ``api/mvccpb``, ``api/authpb``, ``api/etcdserverpb``,
``server/lease/leasepb``, ``server/storage/wal/walpb`` and ``raftpb``. Text is declared as bytes, and enumerations and
ids as unsigned numbers, so that no value is lost.
"""

from tasks.base.protobuf import declare_message

# The database.
KeyValue = declare_message(
    "KeyValue",
    key=(1, bytes),
    create_revision=(2, int),
    mod_revision=(3, int),
    version=(4, int),
    value=(5, bytes),
    lease=(6, int),
)
Lease = declare_message("Lease", id=(1, int), ttl=(2, int), remaining_ttl=(3, int))
AlarmMember = declare_message("AlarmMember", member_id=(1, int), alarm=(2, int))
UserOptions = declare_message("UserOptions", no_password=(1, bool))
User = declare_message(
    "User", name=(1, bytes), password=(2, bytes), roles=(3, bytes), options=(4, UserOptions), repeated=("roles",)
)
Permission = declare_message("Permission", type=(1, int), key=(2, bytes), range_end=(3, bytes))
Role = declare_message("Role", name=(1, bytes), permissions=(2, Permission), repeated=("permissions",))

# The log.
WalRecord = declare_message("WalRecord", type=(1, int), crc=(2, int), data=(3, bytes))
WalMetadata = declare_message("WalMetadata", node_id=(1, int), cluster_id=(2, int))
WalSnapshot = declare_message("WalSnapshot", index=(1, int), term=(2, int), conf_state=(3, bytes))
_SnapshotMetadata = declare_message("SnapshotMetadata", conf_state=(1, bytes), index=(2, int), term=(3, int))
RaftSnapshot = declare_message("RaftSnapshot", data=(1, bytes), metadata=(2, _SnapshotMetadata))
RaftSnapshotFile = declare_message("RaftSnapshotFile", crc=(1, int), data=(2, bytes))  # snappb.Snapshot
HardState = declare_message("HardState", term=(1, int), vote=(2, int), commit=(3, int))
Entry = declare_message("Entry", type=(1, int), term=(2, int), index=(3, int), data=(4, bytes))
ConfChange = declare_message("ConfChange", type=(2, int), node_id=(3, int), context=(4, bytes))

# Requests in the log. They stay bytes inside other messages: a malformed request is no damage of the log, and
# transactions can be nested more deeply than the library decodes.
InternalRaftRequest = declare_message(
    "InternalRaftRequest",
    v2=(2, bytes),
    put=(4, bytes),
    delete_range=(5, bytes),
    txn=(6, bytes),
    lease_grant=(8, bytes),
    lease_revoke=(9, bytes),
    auth_enable=(1000, bytes),
    auth_disable=(1011, bytes),
    auth_user_add=(1100, bytes),
    auth_user_delete=(1101, bytes),
    auth_user_change_password=(1103, bytes),
    auth_user_grant_role=(1104, bytes),
    auth_user_revoke_role=(1105, bytes),
    auth_role_add=(1200, bytes),
    auth_role_delete=(1201, bytes),
    auth_role_grant_permission=(1203, bytes),
    auth_role_revoke_permission=(1204, bytes),
    cluster_version_set=(1300, bytes),
    cluster_member_attr_set=(1301, bytes),
    downgrade_info_set=(1302, bytes),
)
PutRequest = declare_message("PutRequest", key=(1, bytes), value=(2, bytes), lease=(3, int), ignore_value=(5, bool))
DeleteRangeRequest = declare_message("DeleteRangeRequest", key=(1, bytes), range_end=(2, bytes))
LeaseGrantRequest = declare_message("LeaseGrantRequest", ttl=(1, int), id=(2, int))
LeaseRevokeRequest = declare_message("LeaseRevokeRequest", id=(1, int))
RequestOp = declare_message("RequestOp", put=(2, bytes), delete_range=(3, bytes), txn=(4, bytes))
Compare = declare_message(
    "Compare",
    result=(1, int),
    target=(2, int),
    key=(3, bytes),
    version=(4, int),
    create_revision=(5, int),
    mod_revision=(6, int),
    range_end=(64, bytes),
)
TxnRequest = declare_message(
    "TxnRequest",
    compare=(1, Compare),
    success=(2, RequestOp),
    failure=(3, RequestOp),
    repeated=("compare", "success", "failure"),
)
