"""The protobuf messages in etcd's database and log, and the metadata of Kubernetes' objects.

Only the fields that we use are declared. The sources are etcd's ``api/mvccpb``, ``api/authpb``, ``api/etcdserverpb``,
``server/lease/leasepb``, ``server/storage/wal/walpb`` and ``raftpb``, and Kubernetes' ``apimachinery``. Text is
declared as bytes, and enumerations and ids as unsigned numbers, so that no value is lost.
"""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

_Field = descriptor_pb2.FieldDescriptorProto
_SCALAR_TYPES = {int: _Field.TYPE_UINT64, bytes: _Field.TYPE_BYTES, bool: _Field.TYPE_BOOL}
_pool = descriptor_pool.DescriptorPool()


def _declare(message_name: str, /, *, repeated: tuple[str, ...] = (), **fields: tuple[int, Any]) -> Any:
    """Return the class of a message. Each field has a number and a type: int, bytes, bool, or an earlier message."""
    file = descriptor_pb2.FileDescriptorProto(name=f"{message_name}.proto")
    message = file.message_type.add(name=message_name)
    for name, (number, kind) in fields.items():
        label = _Field.LABEL_REPEATED if name in repeated else _Field.LABEL_OPTIONAL
        field = message.field.add(name=name, number=number, label=label)
        if kind in _SCALAR_TYPES:
            field.type = _SCALAR_TYPES[kind]
        else:
            field.type, field.type_name = _Field.TYPE_MESSAGE, f".{kind.DESCRIPTOR.name}"
            if kind.DESCRIPTOR.file.name not in file.dependency:
                file.dependency.append(kind.DESCRIPTOR.file.name)
    _pool.Add(file)
    return message_factory.GetMessageClass(_pool.FindMessageTypeByName(message_name))


def parse_message(message_class: Any, data: bytes) -> Any:
    """Decode a message.

    Raises:
        ValueError: The data is not protobuf.
    """
    try:
        return message_class.FromString(data)
    except DecodeError as error:
        raise ValueError(str(error)) from None


def parse_exact_message(message_class: Any, data: bytes) -> Any:
    """Decode a message of which all fields are declared, where damage or another kind of message has to be noticed.

    Raises:
        ValueError: The data is not protobuf, or has an unknown field.
    """
    message = parse_message(message_class, data)
    size = message.ByteSize()
    message.DiscardUnknownFields()
    if message.ByteSize() != size:
        raise ValueError("unknown field")
    return message


# The database.
KeyValue = _declare(
    "KeyValue",
    key=(1, bytes),
    create_revision=(2, int),
    mod_revision=(3, int),
    version=(4, int),
    value=(5, bytes),
    lease=(6, int),
)
Lease = _declare("Lease", id=(1, int), ttl=(2, int), remaining_ttl=(3, int))
AlarmMember = _declare("AlarmMember", member_id=(1, int), alarm=(2, int))
UserOptions = _declare("UserOptions", no_password=(1, bool))
User = _declare(
    "User", name=(1, bytes), password=(2, bytes), roles=(3, bytes), options=(4, UserOptions), repeated=("roles",)
)
Permission = _declare("Permission", type=(1, int), key=(2, bytes), range_end=(3, bytes))
Role = _declare("Role", name=(1, bytes), permissions=(2, Permission), repeated=("permissions",))

# The log.
WalRecord = _declare("WalRecord", type=(1, int), crc=(2, int), data=(3, bytes))
WalMetadata = _declare("WalMetadata", node_id=(1, int), cluster_id=(2, int))
WalSnapshot = _declare("WalSnapshot", index=(1, int), term=(2, int), conf_state=(3, bytes))
_SnapshotMetadata = _declare("SnapshotMetadata", conf_state=(1, bytes), index=(2, int), term=(3, int))
RaftSnapshot = _declare("RaftSnapshot", data=(1, bytes), metadata=(2, _SnapshotMetadata))
RaftSnapshotFile = _declare("RaftSnapshotFile", crc=(1, int), data=(2, bytes))  # snappb.Snapshot
HardState = _declare("HardState", term=(1, int), vote=(2, int), commit=(3, int))
Entry = _declare("Entry", type=(1, int), term=(2, int), index=(3, int), data=(4, bytes))
ConfChange = _declare("ConfChange", type=(2, int), node_id=(3, int), context=(4, bytes))

# Requests in the log. They stay bytes inside other messages: a malformed request is no damage of the log, and
# transactions can be nested more deeply than the library decodes.
InternalRaftRequest = _declare(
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
PutRequest = _declare("PutRequest", key=(1, bytes), value=(2, bytes), lease=(3, int), ignore_value=(5, bool))
DeleteRangeRequest = _declare("DeleteRangeRequest", key=(1, bytes), range_end=(2, bytes))
LeaseGrantRequest = _declare("LeaseGrantRequest", ttl=(1, int), id=(2, int))
LeaseRevokeRequest = _declare("LeaseRevokeRequest", id=(1, int))
RequestOp = _declare("RequestOp", put=(2, bytes), delete_range=(3, bytes), txn=(4, bytes))
Compare = _declare(
    "Compare",
    result=(1, int),
    target=(2, int),
    key=(3, bytes),
    version=(4, int),
    create_revision=(5, int),
    mod_revision=(6, int),
    range_end=(64, bytes),
)
TxnRequest = _declare(
    "TxnRequest",
    compare=(1, Compare),
    success=(2, RequestOp),
    failure=(3, RequestOp),
    repeated=("compare", "success", "failure"),
)

# Kubernetes: what all objects have, inside the envelope ``runtime.Unknown``.
_Time = _declare("Time", seconds=(1, int))
_Annotation = _declare("Annotation", key=(1, bytes), value=(2, bytes))
_OwnerReference = _declare(
    "OwnerReference", kind=(1, bytes), name=(3, bytes), uid=(4, bytes), api_version=(5, bytes), controller=(6, bool)
)
_ObjectMeta = _declare(
    "ObjectMeta",
    uid=(5, bytes),
    deletion_timestamp=(9, _Time),
    deletion_grace_period_seconds=(10, int),
    annotations=(12, _Annotation),
    owner_references=(13, _OwnerReference),
    finalizers=(14, bytes),
    repeated=("annotations", "owner_references", "finalizers"),
)
KubernetesEnvelope = _declare("Unknown", raw=(2, _declare("Object", metadata=(1, _ObjectMeta))))
