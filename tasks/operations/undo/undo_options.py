"""The options of restore-keys that undo one incident, and nothing that others have changed at the same time. Pure."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Set

from tasks.base.output.keys import format_key_argument
from tasks.data.kubernetes.keys import parse_kubernetes_key
from tasks.operations.undo.bursts import find_namespace
from tasks.operations.undo.dependencies import is_container_key, is_namespace_key, list_container_keys
from tasks.operations.undo.incidents import Incident
from tasks.operations.undo.selection import KeySelection, registry_words, undelete_words

#: Up to this number, keys of one namespace or directory are named one by one.
_MAX_NAMED_KEYS = 3
#: A command that overwrites or deletes keys names up to this number of them; more are too long to paste.
_MAX_KEYS_IN_COMMAND = 200


def format_revisions(first: int, last: int) -> str:
    """A range of revisions as ``--undo`` and ``--diff`` take it."""
    return str(first) if first == last else f"{first}..{last}"


def can_be_undone(incident: Incident) -> bool:
    """Whether something was lost. What was only created can be deleted with kubectl or etcdctl."""
    return not incident.is_restore and set(incident.effects.values()) != {"created"}


def list_created_containers(incident: Incident, registry: str) -> list[bytes]:
    """The namespaces and CRDs that an incident has created. They stay, since others may have objects in them by now."""
    return [key for key, effect in incident.effects.items() if effect == "created" and is_container_key(key, registry)]


def build_undo_options(
    incident: Incident, other_keys: Set[bytes], last_deletions: Mapping[bytes, int], selection: KeySelection
) -> tuple[str, ...]:
    """The options that undo an incident whose revisions are known.

    Args:
        incident: An incident of the selected keys.
        other_keys: The keys that were changed in its revisions too, and that an undo of all keys would write.
        last_deletions: The revision in which the newest deletion of each key has started.
        selection: If it has no objects, nothing is known about the keys outside it.

    Returns:
        ``--undo``, with options that select keys only if they are needed; ``--undelete`` for a single namespace.
    """
    registry, (first_key, *further_keys) = selection.registry, incident.effects
    namespace = _find_valid_namespace(first_key, registry) if is_namespace_key(first_key, registry) else ""
    if not further_keys and namespace and incident.effects[first_key] == "deleted":
        undelete = undelete_words(namespace, registry)
        is_newest = last_deletions[first_key] <= incident.last
        return undelete if is_newest else (*undelete, "--from", f"revision {incident.first - 1}")
    kept_keys = {*other_keys, *list_created_containers(incident, registry)}
    undo = ("--undo", format_revisions(incident.first, incident.last))
    if not kept_keys and parse_kubernetes_key(first_key, registry):
        return (*undo, *registry_words(registry))
    return (*undo, *_select_keys(incident.effects.keys() - kept_keys, kept_keys, selection))


def build_restore_options(
    incident: Incident, backup: str, other_keys: Set[bytes], selection: KeySelection
) -> tuple[str, ...]:
    """The options that give the keys of an incident the values that they have in a backup.

    Args:
        incident: Some of the differences between the backup and the cluster.
        backup: Its name for ``--from``.
        other_keys: The keys that differ too, and that these options would write if they were selected.
        selection: See :func:`build_undo_options`.

    Returns:
        ``--from``, the options that select keys, and the rules that are needed.
    """
    registry = selection.registry
    kept_keys = {*other_keys, *list_created_containers(incident, registry)}
    keys = _drop_contents(incident, registry) - kept_keys
    words = ["--from", backup]
    # A namespace or prefix would include what others write there until the command is run.
    if set(incident.effects.values()) != {"deleted"} and len(keys) <= _MAX_KEYS_IN_COMMAND:
        words += [*_name_keys(sorted(keys)), *registry_words(registry)]
    else:
        words += _select_keys(keys, kept_keys, selection)
    if "changed" in incident.effects.values():
        words += ["--on-conflict", "overwrite"]
    if "created" in incident.effects.values():
        words.append("--delete-extra")
    return tuple(words)


def may_undo_later_writes(words: Collection[str]) -> bool:
    """Whether the options of :func:`build_restore_options` overwrite or delete keys that they don't name."""
    is_wide = any(option in words for option in ("--prefix", "--namespace", "--resource"))
    return is_wide and ("--on-conflict" in words or "--delete-extra" in words)


def _find_valid_namespace(key: bytes, registry: str) -> str:
    """Empty for a name that Kubernetes does not allow, but etcdctl can write; such keys are selected as keys."""
    namespace = find_namespace(key, registry)
    return namespace if re.fullmatch(r"[a-z0-9][a-z0-9-]*", namespace) else ""


def _name_keys(keys: Iterable[bytes]) -> Iterator[str]:
    return (word for key in keys for word in ("--key", format_key_argument(key)))


def _drop_contents(incident: Incident, registry: str) -> set[bytes]:
    """The keys without those that come back with their deleted namespace or CRD."""
    deleted_keys = {key for key, effect in incident.effects.items() if effect == "deleted"}
    return {key for key in incident.effects if deleted_keys.isdisjoint(list_container_keys(key, registry))}


def _select_keys(keys: Set[bytes], kept_keys: Collection[bytes], selection: KeySelection) -> tuple[str, ...]:
    """Short options that select all of these keys, and none of those to keep."""
    registry = selection.registry
    is_plain = not any(parse_kubernetes_key(key, registry) for key in keys)
    if is_plain and all(key in selection for key in keys) and not any(key in selection for key in kept_keys):
        return selection.words
    keys_by_namespace = defaultdict[str, list[bytes]](list)
    for key in sorted(keys):
        keys_by_namespace[_find_valid_namespace(key, registry)].append(key)
    shared_namespaces = {"", *(find_namespace(key, registry) for key in kept_keys)}
    words, remaining_keys = list[str](), list[bytes]()
    for namespace, namespace_keys in keys_by_namespace.items():
        if namespace in shared_namespaces or len(namespace_keys) <= _MAX_NAMED_KEYS:
            remaining_keys += namespace_keys
        else:
            words += ["--namespace", namespace]
    return (*words, *_iter_key_options(remaining_keys, kept_keys, selection), *registry_words(registry))


def _iter_key_options(keys: Collection[bytes], kept_keys: Collection[bytes], selection: KeySelection) -> Iterator[str]:
    keys_by_directory = defaultdict[bytes, list[bytes]](list)
    for key in keys:
        keys_by_directory[key[: key.rfind(b"/") + 1]].append(key)
    for directory, directory_keys in keys_by_directory.items():
        is_shared = any(key.startswith(directory) for key in kept_keys)
        # With --from, only a namespace or CRD that is named brings back its objects.
        needs_names = is_container_key(directory, selection.registry)
        was_read = selection.has_objects or selection.covers_prefix(directory)
        if len(directory_keys) > _MAX_NAMED_KEYS and was_read and not (is_shared or needs_names):
            yield from ("--prefix", format_key_argument(directory))
        else:
            yield from _name_keys(directory_keys)
