"""Say in one line what an incident has done. Pure."""

from collections import Counter
from collections.abc import Sequence

from tasks.base.output.keys import format_key
from tasks.base.output.units import plural, replace_unprintable
from tasks.data.kubernetes.keys import guess_resource, parse_kubernetes_key
from tasks.operations.undo.changes import Change
from tasks.operations.undo.incidents import Incident

_MAX_NAMED_KEYS, MAX_LISTED_KEYS = 4, 10


def summarize_incident(incident: Incident, registry: str) -> str:
    """Return a line such as ``16 objects deleted by helm (release shop/app): 3 Deployments, 2 Services``."""
    last_changes = {change.key: change for change in incident.changes}
    changes = [change for key, change in last_changes.items() if key in incident.effects]
    has_objects = any(parse_kubernetes_key(change.key, registry) for change in changes)
    effect_counts = Counter(["restored"] * len(changes) if incident.is_restore else incident.effects.values())
    (effect, count), *other_effects = effect_counts.most_common()
    parts = [f"{plural(count, 'object' if has_objects else 'key')} {effect}"]
    parts += [f"{other_count} {other_effect}" for other_effect, other_count in other_effects]
    summary = ", ".join(parts)
    if incident.writer:
        summary += f" by {incident.writer}"
    if incident.release:
        summary += f" (release {incident.release})"
    if incident.repetitions:
        summary += f" (the last of {len(incident.repetitions) + 1} times in a row)"
    summary += f": {_list_changes(changes, registry)}"
    if dependent_count := len(incident.keys - last_changes.keys()):
        summary += f"; Kubernetes deleted {dependent_count} more with them"
    return replace_unprintable(summary)


def list_keys(keys: Sequence[str]) -> str:
    """The first of some keys, and the number of the others."""
    others = f" and {len(keys) - MAX_LISTED_KEYS} more" if len(keys) > MAX_LISTED_KEYS else ""
    return ", ".join(keys[:MAX_LISTED_KEYS]) + others


def _list_changes(changes: Sequence[Change], registry: str) -> str:
    if len(changes) <= _MAX_NAMED_KEYS:
        return ", ".join(_name_key(change, registry) for change in changes)
    kind_counts = Counter(_name_kind(change, registry) for change in changes)
    if "" in kind_counts:
        return f"{_name_key(changes[0], registry)}, ..., {_name_key(changes[-1], registry)}"
    return ", ".join(f"{count} {_pluralize_kind(kind, count)}" for kind, count in kind_counts.most_common())


def _name_key(change: Change, registry: str) -> str:
    object_name = parse_kubernetes_key(change.key, registry)
    if object_name is None:
        return format_key(change.key)
    path = f"{object_name.namespace}/{object_name.name}" if object_name.namespace else object_name.name
    return f"{_name_kind(change, registry)} {path}"


def _name_kind(change: Change, registry: str) -> str:
    """The resource of an object that can't be read; empty for a plain key."""
    object_name = parse_kubernetes_key(change.key, registry)
    if object_name is None:
        return ""
    return str(change.document["kind"]) if change.document else object_name.resource


def _pluralize_kind(kind: str, count: int) -> str:
    if count == 1 or kind.islower():
        return kind
    return kind[:-1] + guess_resource(kind, "")[len(kind) - 1 :]
