"""What a restore of keys can decide about one key."""

from typing import Literal, get_args

#: ``add``, ``overwrite`` and ``delete`` change a key; the others leave it unchanged: ``unchanged``; ``conflict``, it
#: has another value now; ``extra``, it is not in the snapshot; ``leased``, it has a lease now or in the snapshot;
#: ``terminating``, an object that Kubernetes was already deleting, and would delete again (a namespace together with
#: everything that it contains now; a volume together with its disk); ``controlled``, a Pod, Job or ReplicaSet that is
#: missing although its controller exists, since it was replaced: with the old one, there would be one too many, and
#: Kubernetes might delete the one that works; in an undo, also a key that only Kubernetes itself has changed;
#: ``allocator``, a record of the node ports or cluster IPs in use, which follows the Services instead; ``taken``, an
#: object whose allocated values are no longer available, or one that depends on it.
#: ``obsolete``: Kubernetes would delete it again, since it has expired, or its owner was already being deleted.
KeyOutcome = Literal[
    "add",
    "overwrite",
    "delete",
    "unchanged",
    "conflict",
    "extra",
    "leased",
    "terminating",
    "controlled",
    "obsolete",
    "allocator",
    "taken",
]
KeyWriteKind = Literal["add", "overwrite", "delete"]


KEY_OUTCOMES: tuple[KeyOutcome, ...] = get_args(KeyOutcome)
KEY_WRITE_KINDS: tuple[KeyWriteKind, ...] = get_args(KeyWriteKind)
