"""Select keys by name, by prefix, or as Kubernetes objects. Pure."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from tasks.base.messages import Message, Options, list_options
from tasks.base.output.keys import format_key_argument, parse_key_argument
from tasks.data.cluster.keyspace import ALL_KEYS_RANGE, KeyRange, merge_key_ranges, prefix_key_range, single_key_range
from tasks.data.kubernetes.keys import (
    DEFAULT_KUBERNETES_PREFIX,
    namespace_key,
    normalize_registry_prefix,
    parse_kubernetes_key,
    resource_key_prefixes,
)
from tasks.errors import InputError
from tasks.machines.etcd.leases import GrantedLease

#: Up to this number, keys are read by name; more of them are read in ranges.
_MAX_SINGLE_KEYS = 1000


@dataclass(frozen=True)
class KeySelection:
    """The selected keys."""

    spans: tuple[KeyRange, ...]  # ranges of which all keys are selected, in order
    namespaces: tuple[str, ...] = ()  # all their objects are selected; empty if resources were named
    registry: str = DEFAULT_KUBERNETES_PREFIX
    words: tuple[str, ...] = ()
    everything: bool = False
    among: frozenset[bytes] | None = field(default=None, repr=False)  # only these are selected; None for no limit

    named_keys: frozenset[bytes] = frozenset()  # the keys that an option selects one by one
    added: frozenset[bytes] = field(default=frozenset(), repr=False)  # selected because selected objects need them
    options: tuple[tuple[str, str], ...] = ()  # each option that selects keys, with its value

    @property
    def ranges_to_read(self) -> tuple[KeyRange, ...]:
        """The ranges to read; they may contain other keys too."""
        registry_range = prefix_key_range(normalize_registry_prefix(self.registry))
        if self.among is not None and len(self.among) <= _MAX_SINGLE_KEYS:
            spans = [*map(single_key_range, self.among)]
        elif self.everything:
            spans = [ALL_KEYS_RANGE]
        else:
            spans = [*self.spans, registry_range] if self.namespaces else [*self.spans]
        spans += map(single_key_range, self.added) if len(self.added) <= _MAX_SINGLE_KEYS else [registry_range]
        return merge_key_ranges(spans)

    @property
    def has_objects(self) -> bool:
        """Whether Kubernetes objects may be among the selected keys."""
        return bool(self.ranges_below(normalize_registry_prefix(self.registry)))

    def covers_prefix(self, prefix: bytes) -> bool:
        """Whether all keys with a prefix are selected by one option."""
        return prefix_key_range(prefix) in self.ranges_below(prefix)

    def ranges_below(self, prefix: bytes) -> tuple[KeyRange, ...]:
        """The parts of :attr:`ranges_to_read` whose keys start with a prefix."""
        limit = prefix_key_range(prefix)
        parts = (
            KeyRange(max(span.start, limit.start), min(filter(None, (span.end, limit.end)), default=None))
            for span in self.ranges_to_read
        )
        return tuple(part for part in parts if part.start in part)

    def with_keys(self, keys: Iterable[bytes]) -> KeySelection:
        """The same selection with these Kubernetes objects, too."""
        return replace(self, added=self.added.union(keys))

    def with_only_leased(self, leases: Iterable[GrantedLease], max_ttl: int) -> KeySelection:
        """Narrow the selection to the keys that have one of these leases, with a TTL of up to ``max_ttl`` seconds."""
        keys = frozenset(key for lease in leases if lease.ttl <= max_ttl for key in lease.keys)
        return replace(self, among=keys, words=(*self.words, "--leased-up-to", str(max_ttl)))

    def list_values(self, flag: str) -> list[str]:
        """The values of one of :attr:`options`."""
        return [value for option, value in self.options if option == flag]

    def with_resources(self, resources: Sequence[str]) -> KeySelection:
        """The selection that the same options make with other names of resources."""
        keys, prefixes, namespaces, names = map(self.list_values, ("--key", "--prefix", "--namespace", "--name"))
        return build_key_selection(keys, prefixes, resources, namespaces, names, self.registry)

    def is_matched_by(self, option: tuple[str, str], key: bytes) -> bool:
        """Whether one of :attr:`options` applies to a key."""
        flag, value = option
        encoded_value = parse_key_argument(value)
        if flag in ("--key", "--prefix"):
            return key == encoded_value if flag == "--key" else key.startswith(encoded_value)
        if flag == "--resource":
            return key.startswith(resource_key_prefixes(value, self.registry))
        object_name = parse_kubernetes_key(key, self.registry)
        if flag == "--name":
            return object_name is not None and key.endswith(b"/" + encoded_value)
        return key == namespace_key(value, self.registry) or bool(object_name and object_name.namespace == value)

    def is_named(self, key: bytes) -> bool:
        """Whether a key was selected by its name, prefix or resource, not only by its namespace."""
        return any(key in span for span in self.spans)

    def __contains__(self, key: bytes) -> bool:
        if key in self.added:
            return True
        if self.among is not None and key not in self.among:
            return False
        if self.everything or self.is_named(key):
            return True
        object_name = parse_kubernetes_key(key, self.registry) if self.namespaces else None
        return object_name is not None and object_name.namespace in self.namespaces


def build_key_selection(
    keys: Sequence[str] = (),
    prefixes: Sequence[str] = (),
    resources: Sequence[str] = (),
    namespaces: Sequence[str] = (),
    names: Sequence[str] = (),
    registry: str = DEFAULT_KUBERNETES_PREFIX,
) -> KeySelection:
    """Select all of these keys, all keys below these prefixes, and these Kubernetes objects.

    Args:
        prefixes: Prefixes of keys; an empty one selects all keys.
        resources: Kinds of objects; all if empty.
        namespaces: Only objects in these namespaces are selected; all if it is empty.
        names: Only objects with these names are selected; this requires ``resources``.
        registry: kube-apiserver's --etcd-prefix.

    Raises:
        InputError: Nothing was selected, or the options contradict each other.
    """
    if not (keys or prefixes or resources or namespaces or names):
        raise InputError(
            "no keys were chosen",
            remedy=Message(
                "select keys, for example with ",  # only restore-keys has --key; the other commands take arguments
                Options("--prefix"),
                " ('' for all), or ",
                list_options("--resource", "--namespace", "--name"),
            ),
        )
    if names and not resources:
        raise InputError(
            Message(Options("--name"), " requires ", Options("--resource")),
            remedy=Message("add ", Options("--resource")),
        )
    for word in (*resources, *namespaces, *names):
        if not word or "/" in word:
            raise InputError(
                f"{word[:60]!r} is not a resource, namespace or name",
                remedy="write it as kubectl does: pods, deployments.apps, kube-system",
            )
    spans = [single_key_range(parse_key_argument(key)) for key in keys]
    spans += [prefix_key_range(parse_key_argument(prefix)) for prefix in prefixes]
    for resource in resources:
        for directory in resource_key_prefixes(resource, registry):
            spans += _object_ranges(directory, namespaces, names)
    whole_namespaces = () if resources else tuple(namespaces)
    spans += [single_key_range(namespace_key(namespace, registry)) for namespace in whole_namespaces]
    values_by_option: dict[str, Iterable[str]] = {
        "--key": map(_respell, keys),
        "--prefix": map(_respell, prefixes),
        "--resource": resources,
        "--namespace": namespaces,
        "--name": map(_respell, names),
    }
    options = tuple((option, value) for option, values in values_by_option.items() for value in values)
    return KeySelection(
        merge_key_ranges(spans),
        whole_namespaces,
        registry,
        words=(*(word for option in options for word in option), *registry_words(registry)),
        named_keys=frozenset(span.start for span in spans if span == single_key_range(span.start)),
        options=options,
    )


def _respell(argument: str) -> str:
    """What the operator has typed, in the spelling that can be printed and pasted."""
    return format_key_argument(parse_key_argument(argument))


def select_deleted_namespace(name: str, keys: Sequence[str], prefixes: Sequence[str], registry: str) -> KeySelection:
    """Select a namespace with all its objects for ``--undelete``, and further keys; see :func:`build_key_selection`."""
    selection = build_key_selection(keys, prefixes, (), (name,), (), registry)
    further_words = build_key_selection(keys, prefixes).words if keys or prefixes else ()
    return replace(selection, words=(*undelete_words(name, registry), *further_words))


def undelete_words(namespace: str, registry: str) -> tuple[str, ...]:
    """The options of restore-keys that restore a deleted namespace."""
    return ("--undelete", namespace, *registry_words(registry))


def registry_words(registry: str) -> tuple[str, ...]:
    """The option that names the API server's prefix; none for the default."""
    return () if registry == DEFAULT_KUBERNETES_PREFIX else ("--kubernetes-prefix", registry)


def select_all_keys(registry: str) -> KeySelection:
    """All keys; none of them was named, so that objects that their controllers have replaced are left out."""
    return KeySelection((), registry=registry, everything=True)


def _object_ranges(directory: bytes, namespaces: Sequence[str], names: Sequence[str]) -> list[KeyRange]:
    prefixes = [directory + namespace.encode() + b"/" for namespace in namespaces] or [directory]
    if not names:
        return [prefix_key_range(prefix) for prefix in prefixes]
    return [single_key_range(prefix + parse_key_argument(name)) for prefix in prefixes for name in names]
