"""What all objects have in protobuf, inside the envelope ``runtime.Unknown`` (source: Kubernetes' ``apimachinery``)."""

from tasks.base.protobuf import declare_message

_Time = declare_message("Time", seconds=(1, int))
_Annotation = declare_message("Annotation", key=(1, bytes), value=(2, bytes))
_OwnerReference = declare_message(
    "OwnerReference", kind=(1, bytes), name=(3, bytes), uid=(4, bytes), api_version=(5, bytes), controller=(6, bool)
)
_ObjectMeta = declare_message(
    "ObjectMeta",
    uid=(5, bytes),
    deletion_timestamp=(9, _Time),
    deletion_grace_period_seconds=(10, int),
    annotations=(12, _Annotation),
    owner_references=(13, _OwnerReference),
    finalizers=(14, bytes),
    repeated=("annotations", "owner_references", "finalizers"),
)
KubernetesEnvelope = declare_message("Unknown", raw=(2, declare_message("Object", metadata=(1, _ObjectMeta))))
