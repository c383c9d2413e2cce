"""Match the names by which kubectl knows a resource: plural, singular, kind or short name, with or without a group."""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tasks.data.kubernetes.definitions import ResourceDefinition
from tasks.data.kubernetes.keys import RESOURCE_ALIASES, guess_resource
from tasks.data.kubernetes.objects import list_built_in_kinds

#: These are stored with their group, like custom resources, and are not in the table of fields.
_EXTENSION_KINDS = (("apiextensions.k8s.io", "CustomResourceDefinition"), ("apiregistration.k8s.io", "APIService"))
_VERSION = re.compile(r"v\d+((alpha|beta)\d+)?(\.|$)")


class _ResourceNames(NamedTuple):
    resource: str  # as in keys
    group: str
    names: frozenset[str]


def match_built_in_resource(word: str) -> str:
    """The resource of Kubernetes itself that has this name, such as ``deployments``; empty if there is none."""
    return next(_iter_matches(word, _iter_built_in_resources()), "")


def match_custom_resources(word: str, definitions: Iterable[ResourceDefinition]) -> list[str]:
    """The resources of these definitions that have this name, such as ``widgets.example.com``."""
    resources = (_ResourceNames(definition.resource, definition.group, definition.names) for definition in definitions)
    return sorted(set(_iter_matches(word, resources)))


def _iter_matches(word: str, resources: Iterable[_ResourceNames]) -> Iterator[str]:
    name, _, group = word.lower().partition(".")
    if version := _VERSION.match(group):
        group = group[version.end() :]
    for resource in resources:
        if name in resource.names and (not group or f"{resource.group}.".startswith(f"{group}.")):
            yield resource.resource


def _iter_built_in_resources() -> Iterator[_ResourceNames]:
    for group, kind in (*list_built_in_kinds(), *_EXTENSION_KINDS):
        plural = guess_resource(kind, "")
        short_names = (alias for alias, resource in RESOURCE_ALIASES.items() if resource.partition(".")[0] == plural)
        resource = f"{plural}.{group}" if (group, kind) in _EXTENSION_KINDS else plural
        yield _ResourceNames(resource, group, frozenset({plural, kind.lower(), *short_names}))
