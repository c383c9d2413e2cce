"""Make sure that Kubernetes keeps, and can serve, each object that a plan writes.

Owners and definitions that were deleted are restored too. Objects that were not part of the good state, or that a
controller replaces, are left out. Any other object that Kubernetes would delete again is a reason to refuse the plan.
"""

import shlex
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.output.keys import format_key, format_key_argument
from tasks.base.output.units import plural
from tasks.data.cluster.keyspace import Keyspace, OldAndNewKey, pair_by_key, prefix_key_range
from tasks.data.kubernetes.cleanup import find_cleanup_reason, find_replacing_controller
from tasks.data.kubernetes.definitions import ResourceDefinition, parse_resource_definition, parse_stored_version
from tasks.data.kubernetes.keys import (
    KubernetesMetadata,
    normalize_registry_prefix,
    parse_kubernetes_key,
    parse_kubernetes_metadata,
    resource_key_prefixes,
)
from tasks.errors import Refused
from tasks.machines.etcd.rpc import KeyValue
from tasks.operations.undo.dependencies import (
    DependencyGraph,
    Obstacle,
    ResourceCatalog,
    is_container_key,
    is_definition_key,
    is_namespace_key,
    list_container_keys,
)
from tasks.operations.undo.outcomes import KeyOutcome
from tasks.operations.undo.plan import KeyPlanHeader, KeyRestorePolicy
from tasks.operations.undo.selection import KeySelection, registry_words, undelete_words
from tasks.operations.undo.volumes import parse_volume_claim

_WRITTEN = ("add", "overwrite")


class StillTerminating(Refused):
    """Kubernetes is still deleting an object that restored ones need; ``key`` is its key."""

    key = b""


@dataclass(frozen=True)
class LeftOutObject:
    """Why an object is not written."""

    outcome: KeyOutcome
    reason: str  # a clause
    cause: bytes = b""  # the key of the object whose deletion had already started, if that is the reason


@dataclass
class Prerequisites:
    """How a plan has to differ from its selection, so that Kubernetes keeps what it writes."""

    added: set[bytes] = field(default_factory=set)  # owners and definitions that are restored too
    left_out: dict[bytes, LeftOutObject] = field(default_factory=dict)
    existing: dict[bytes, str] = field(default_factory=dict)  # objects that the written ones rely on, with their UIDs
    # Current objects that are deleted, or overwritten by ones with another UID; and all that are changed at all.
    removed: list[bytes] = field(default_factory=list)
    changed: set[bytes] = field(default_factory=set)
    unlocated: list[bytes] = field(default_factory=list)  # objects with owners that can't be checked
    errors: dict[str, Refused] = field(default_factory=dict)  # the first one of each kind

    def warnings(self) -> Iterator[str]:
        """Yield the notes for the plan."""
        if self.added:
            yield (
                "also restored, because selected objects can't exist without them: "
                f"{_count_with_example(sorted(self.added))}"
            )
        if obsolete := [key for key, left_out in self.left_out.items() if left_out.outcome == "obsolete"]:
            yield (
                f"not restored, because Kubernetes would delete them again: {_count_with_example(obsolete)} "
                f"({self.left_out[obsolete[0]].reason})"
            )
        if self.unlocated:
            yield f"not checked, since their owners can't be located: {_count_with_example(self.unlocated)}"


def _count_with_example(keys: list[bytes]) -> str:
    return f"{plural(len(keys), 'object')}, for example {format_key(keys[0])}"


def left_out_error(key: bytes, left_out: LeftOutObject, registry: str) -> Refused:
    """The error for an object that was asked for, but can't be restored from this state."""
    if left_out.cause:
        history = Command("history", format_key_argument(left_out.cause), *registry_words(registry))
        remedy: Wording = Message(
            "use a state from before that deletion: an earlier snapshot with ",
            Options("--from"),
            ", or the command that this prints: ",
            history,
        )
    else:
        remedy = "leave it out; if you need it, create a new object with kubectl"
    return Refused(f"Kubernetes would delete {format_key(key)} again: {left_out.reason}", remedy=remedy)


class PrerequisiteResolver:
    """Computes the :class:`Prerequisites` of one plan.

    Args:
        old, current: The state to restore, and the running cluster.
        get: Returns the value of a key in the cluster; None if the key does not exist.
        decide: Returns what happens to a selected key, apart from its prerequisites.
    """

    def __init__(
        self,
        old: Keyspace,
        current: Keyspace,
        selection: KeySelection,
        policy: KeyRestorePolicy,
        header: KeyPlanHeader,
        *,
        get: Callable[[bytes], bytes | None],
        decide: Callable[[OldAndNewKey], KeyOutcome],
    ) -> None:
        self._old, self._current, self._get, self._decide = old, current, get, decide
        self._selection, self._policy, self._header = selection, policy, header
        self._registry = selection.registry
        self._catalog = ResourceCatalog([old, current], self._registry)
        self._before = DependencyGraph.of_values(self._catalog, old.get)
        self._now = DependencyGraph.of_values(self._catalog, get)
        self._after = DependencyGraph(self._catalog, self._read_planned_metadata)
        # What the plan does to the prerequisites that were looked up, or would do if they were needed.
        self._outcomes = dict[bytes, KeyOutcome]()
        self._left_out_prerequisites = dict[bytes, LeftOutObject]()
        self._definitions = dict[bytes, ResourceDefinition | None]()
        self._result = Prerequisites()

    def resolve(self) -> Prerequisites:
        """Check all selected objects. Raises the same as :meth:`Keyspace.items`."""
        spans = self._selection.ranges_below(normalize_registry_prefix(self._registry))
        deleted_containers = set[bytes]()
        for pair in pair_by_key(self._old.items(spans), self._current.items(spans)):
            old_item, current_item = pair
            item = old_item or current_item
            if item is None or item.key not in self._selection:
                continue
            outcome = self._decide(pair)
            if old_item and outcome in _WRITTEN:
                self._check_write(old_item, current_item)
            elif old_item and outcome == "terminating":
                self._check_terminating(old_item)
            elif outcome == "delete" and is_container_key(item.key, self._registry):
                deleted_containers.add(item.key)
            elif outcome == "delete" and parse_kubernetes_metadata(item.value).uid:
                self._result.removed.append(item.key)
                self._result.changed.add(item.key)
        if deleted_containers:
            self._check_containers_empty(deleted_containers)
        return self._result

    def _read_planned_metadata(self, key: bytes) -> KubernetesMetadata | None:
        """The metadata of a prerequisite after the plan is applied, assuming that the plan restores it if it can."""
        if key not in self._outcomes:
            self._outcomes[key] = self._decide_prerequisite(key)
            item = self._old.read_key(key) if self._outcomes[key] in _WRITTEN else None
            if item and (left_out := self._find_left_out(item)):
                self._outcomes[key], self._left_out_prerequisites[key] = left_out.outcome, left_out
        if self._outcomes[key] == "delete":
            return None
        return (self._before if self._outcomes[key] in _WRITTEN else self._now).read_metadata(key)

    def _decide_prerequisite(self, key: bytes) -> KeyOutcome:
        if key in self._selection:
            pair = (self._old.read_key(key), self._current.read_key(key))
            return self._decide(pair) if any(pair) else "unchanged"
        before, now = self._before.read_metadata(key), self._now.read_metadata(key)
        # An empty namespace would look restored, and its other objects would be forgotten.
        if before is None or before.terminating or is_namespace_key(key, self._registry):
            return "unchanged"
        if now is None:
            return "add"
        is_gone = (now.uid != before.uid or now.terminating) and not is_definition_key(key, self._registry)
        return "overwrite" if is_gone and self._policy.on_conflict == "overwrite" else "unchanged"

    def _find_left_out(self, item: KeyValue) -> LeftOutObject | None:
        """Why an object is left out, instead of being restored or refused; None if it is not."""
        key, metadata = item.key, parse_kubernetes_metadata(item.value)
        if not (metadata.uid or metadata.encrypted):
            return None
        if self._is_replaced_by_controller(key, metadata):
            return LeftOutObject("controlled", "its controller replaces it")
        if reason := find_cleanup_reason(key, item.value, self._registry, self._will_exist, time.time()):
            return LeftOutObject("obsolete", reason)
        claim = parse_volume_claim(key, item.value)
        if claim and claim.deletes and claim.key in self._selection:
            self._read_planned_metadata(claim.key)
            if claim.key in self._left_out_prerequisites:
                return self._left_out_prerequisites[claim.key]
        obstacle = self._after.find_obstacle(key, metadata)
        if obstacle is None:
            return None
        if obstacle.key in self._left_out_prerequisites:
            return self._left_out_prerequisites[obstacle.key]
        if obstacle.problem == "replaced" and obstacle.key in self._catalog.list_token_accounts(key, metadata):
            return LeftOutObject("obsolete", "it is a token of a ServiceAccount that was created again")
        earlier = self._before.find_obstacle(key, metadata)
        if earlier and earlier.key not in self._list_namespace_keys(key):
            reason = f"it needs {format_key(earlier.key)}, whose deletion had already started in {self._old.name}"
            return LeftOutObject("obsolete", reason, earlier.key)
        return None

    def _will_exist(self, key: bytes) -> bool:
        read_metadata = self._read_planned_metadata if key in self._selection else self._now.read_metadata
        return read_metadata(key) is not None

    def _list_namespace_keys(self, key: bytes) -> list[bytes]:
        containers = list_container_keys(key, self._registry)
        return [container for container in containers if is_namespace_key(container, self._registry)]

    def _is_replaced_by_controller(self, key: bytes, metadata: KubernetesMetadata) -> bool:
        """Whether a controller has created a replacement for a missing object, or will do so before it is written."""
        controller = find_replacing_controller(key, metadata, self._registry)
        controller_key = self._catalog.locate_owner(controller, key) if controller else b""
        deletes_replacements = self._policy.delete_extra
        # Controllers can't create anything in a missing namespace, even if an interrupted run has restored them.
        is_frozen = any(self._now.read_metadata(namespace) is None for namespace in self._list_namespace_keys(key))
        if not controller_key or deletes_replacements or is_frozen or self._get(key) is not None:
            return False
        # With one Pod too many, its controller deletes one immediately, and perhaps the one that works. The same
        # happens to EndpointSlices, even in the transaction of their Service: its controller may see that first (seen).
        prefixes = (resource_key_prefixes(resource, self._registry)[0] for resource in ("pods", "endpointslices"))
        is_counted = key.startswith(tuple(prefixes))
        now = self._now.read_metadata(controller_key)
        if now and not now.terminating:
            return is_counted or key not in self._selection.named_keys
        # Only the direct dependents of an object without owners can be written at the same time as it.
        before = self._before.read_metadata(controller_key)
        return bool(before and not before.terminating and (is_counted or before.owners))

    def _check_write(self, item: KeyValue, current_item: KeyValue | None) -> None:
        key, metadata = item.key, parse_kubernetes_metadata(item.value)
        if not (metadata.uid or metadata.encrypted):
            return
        if left_out := self._find_left_out(item):
            self._result.left_out[key] = left_out
            if key in self._selection.named_keys:
                self._result.errors.setdefault("named", left_out_error(key, left_out, self._registry))
            return
        if obstacle := self._after.find_obstacle(key, metadata):
            self._refuse_obstacle(key, obstacle)
            return
        self._check_definition(item)
        if current_item:
            self._check_overwrite(item, current_item)
        self._record_prerequisites(key, metadata)

    def _check_terminating(self, item: KeyValue) -> None:
        """Refuse a named object that was already being deleted, unless it has been restored since."""
        metadata, now = parse_kubernetes_metadata(item.value), parse_kubernetes_metadata(self._get(item.key) or b"")
        if now.uid != metadata.uid or now.terminating:
            left_out = LeftOutObject("terminating", f"its deletion had already started in {self._old.name}", item.key)
            self._result.left_out[item.key] = left_out
            if item.key in self._selection.named_keys:
                self._result.errors.setdefault("named", left_out_error(item.key, left_out, self._registry))

    def _record_prerequisites(self, key: bytes, metadata: KubernetesMetadata) -> None:
        """Record what an object without obstacles relies on, and add what has to be restored for that."""
        if not all(self._catalog.locate_owner(owner, key) for owner in metadata.owners):
            self._result.unlocated.append(key)
        for group in self._catalog.list_prerequisites(key, metadata):
            usable = [
                prerequisite.key for prerequisite in group if not self._after.find_prerequisite_obstacle(prerequisite)
            ]
            # One existing owner is enough. Otherwise all are restored: a missing one would make the garbage collector
            # check the others, which it may remember as deleted.
            existing = [owner for owner in usable if self._outcomes[owner] not in _WRITTEN]
            for prerequisite in existing[:1] or usable:
                self._record_prerequisite(prerequisite)

    def _record_prerequisite(self, key: bytes) -> None:
        metadata = self._read_planned_metadata(key)
        if metadata is None or key in self._result.existing or key in self._result.added:
            return
        if self._outcomes[key] not in _WRITTEN:
            self._result.existing[key] = metadata.uid
            self._record_prerequisites(key, metadata)
        elif key not in self._selection and (item := self._old.read_key(key)):
            self._result.added.add(key)
            self._check_write(item, self._current.read_key(key))

    def _check_overwrite(self, item: KeyValue, current_item: KeyValue) -> None:
        key, now = item.key, parse_kubernetes_metadata(current_item.value)
        if now.terminating and is_container_key(key, self._registry):  # a controller may be emptying it right now
            self._refuse_terminating(key)
        self._result.changed.add(key)
        if now.uid != parse_kubernetes_metadata(item.value).uid and not is_container_key(key, self._registry):
            self._result.removed.append(key)
        if not is_definition_key(key, self._registry):
            return
        old, current = map(parse_resource_definition, (item.value, current_item.value))
        if old and current and (current.stored_versions - old.versions or current.is_namespaced != old.is_namespaced):
            error = Refused(
                f"with the old {format_key(key)}, the API server could not read the current {old.resource}: they may "
                f"be stored in {', '.join(sorted(current.stored_versions))}, or have another scope",
                remedy=f"select other keys, and correct it with: kubectl edit crd {shlex.quote(old.resource)}",
            )
            self._result.errors.setdefault("old definition", error)

    def _check_definition(self, item: KeyValue) -> None:
        """Refuse a custom resource that does not fit its definition, which has been changed or created again."""
        object_name = parse_kubernetes_key(item.key, self._registry)
        key = next(reversed(list_container_keys(item.key, self._registry)), b"")
        if object_name is None or not is_definition_key(key, self._registry):
            return
        if key not in self._definitions:
            get = self._old.get if self._outcomes[key] in _WRITTEN else self._get
            self._definitions[key] = parse_resource_definition(get(key) or b"")
        definition, version = self._definitions[key], parse_stored_version(item.value)
        if definition is None:
            return
        name, command = shlex.quote(definition.resource), self._header.build_command()
        if definition.is_namespaced != bool(object_name.namespace):
            problem = "has another scope now"
            remedy = Message(
                f"if you don't need the current {definition.resource}, delete them with their definition: `kubectl "
                f"delete crd {name}`; then run: ",
                command,
            )
        elif version and version not in definition.versions:
            problem = f"no longer has the version {version}"
            remedy = Message(f"add that version with `kubectl edit crd {name}`; then run: ", command)
        else:
            return
        message = f"the API server could not read {format_key(item.key)}: its definition {problem}"
        self._result.errors.setdefault("definition", Refused(message, remedy=remedy))

    def _refuse_obstacle(self, key: bytes, obstacle: Obstacle) -> None:
        dependent, prerequisite = format_key(key), format_key(obstacle.key)
        argument = format_key_argument(obstacle.key)
        if obstacle.problem != "replaced" and is_namespace_key(obstacle.key, self._registry):
            name = format_key(obstacle.key.rpartition(b"/")[2])
            kind = "namespace"
            error = Refused(
                f"objects would be restored without their namespace {name}, which is deleted or terminating. For "
                f"example {dependent}",
                remedy=Message(
                    "restore the whole namespace first: ",
                    Command("restore-keys", *undelete_words(name, self._registry)),
                ),
            )
        elif obstacle.problem == "terminating":
            self._refuse_terminating(obstacle.key)
            return
        elif obstacle.problem == "replaced":
            kind, header = "replaced", self._header
            if is_container_key(obstacle.key, self._registry):  # these are overwritten only if they are selected
                header = replace(header, undo="", words=("--key", argument, *registry_words(self._registry)))
            error = Refused(
                f"Kubernetes would delete {dependent} again: it depends on {prerequisite}, which was created again "
                "with another UID",
                remedy=Message(
                    "select fewer keys, or review the plan that replaces the current objects with the old ones: ",
                    header.build_command("--on-conflict", "overwrite"),
                ),
            )
        else:
            kind = "missing"
            history = Command("history", argument, *registry_words(self._registry))
            error = Refused(
                f"Kubernetes would delete {dependent} again: it depends on {prerequisite}, which is deleted, and is "
                f"not in {self._old.name}",
                remedy=Message("restore that first; this prints the command: ", history),
            )
        self._result.errors.setdefault(kind, error)

    def _refuse_terminating(self, key: bytes) -> None:
        error = StillTerminating(f"Kubernetes is still deleting {format_key(key)}", remedy="wait until it is gone")
        error.key = key
        # A namespace or definition is what its owner is waiting for.
        if "terminating" not in self._result.errors or is_container_key(key, self._registry):
            self._result.errors["terminating"] = error

    def _check_containers_empty(self, deleted_containers: set[bytes]) -> None:
        """Refuse to delete a namespace or definition without its objects: nothing would ever remove these."""
        for item in self._current.items([prefix_key_range(normalize_registry_prefix(self._registry))]):
            containers = deleted_containers.intersection(list_container_keys(item.key, self._registry))
            if not containers or item.lease:
                continue
            if item.key not in self._selection or self._decide((self._old.read_key(item.key), item)) != "delete":
                container = min(containers)
                resource = "namespace" if is_namespace_key(container, self._registry) else "crd"
                command = shlex.join(["kubectl", "delete", resource, format_key(container.rpartition(b"/")[2])])
                self._result.errors["not empty"] = Refused(
                    f"the plan deletes {format_key(container)}, but not all of its objects, which Kubernetes could "
                    f"then neither use nor remove. For example {format_key(item.key)}",
                    remedy=f"select other keys; or, to delete it with all of its objects: {command}",
                )
                return
