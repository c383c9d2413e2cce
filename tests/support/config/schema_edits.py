"""Two cluster files for each setting in the schema, which differ only in that setting."""

import copy
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, get_args, get_origin

import yaml
from pydantic import ValidationError

from tasks.base.config.cluster import Cluster
from tasks.base.config.cluster_file import ClusterFile, ClusterResolver
from tasks.base.config.validation_errors import config_sections_by_path
from tasks.base.config.values import PathContext
from tests.support.config.cluster_files import ENVIRON, FILE, MINIMAL
from tests.support.snapshots.encryption import OTHER_IDENTITY, RECIPIENT
from tests.support.snapshots.store_builder import TRUSTED

Document = dict[str, Any]
SECTIONS = config_sections_by_path()
#: All keys that have values, such as ``snapshots.stores.s3.bucket``.
SETTINGS = [
    path
    for section_path, section in SECTIONS.items()
    for key in section.model_fields
    if (path := f"{section_path}.{key}".lstrip(".")) not in SECTIONS
]
#: Where the schema's example is refused on purpose, or is the default and can't be varied.
_VALUES: dict[str, list[Any]] = {
    "recipients": [[RECIPIENT], [str(OTHER_IDENTITY.to_public())]],
    "copied_keys": [[RECIPIENT]],
    "trusted_keys": [[TRUSTED]],
}


def resolve_document(document: Document) -> Cluster:
    """Return the cluster, without the checks of settings that need or exclude each other."""
    context = PathContext(FILE.parent, ENVIRON)
    return ClusterResolver(ClusterFile.model_validate(_with_tuples(document), context=context), context).cluster(FILE)


def _with_tuples(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _with_tuples(item) for key, item in value.items()}
    return tuple(map(_with_tuples, value)) if isinstance(value, list) else value


def make_two_files(setting: str) -> tuple[Cluster, Cluster]:
    """Return a cluster that has the setting's default, or its example if it has none, and one with another value."""
    document: Document = yaml.safe_load(MINIMAL)
    section, key = _add_sections(document, setting)
    first, first_model = (
        resolve_document(document),
        ClusterFile.model_validate(_with_tuples(document), context=PathContext()),
    )
    for value in _list_values(setting):
        section[key] = value
        with suppress(ValidationError):
            if ClusterFile.model_validate(_with_tuples(document), context=PathContext()) != first_model:
                return first, resolve_document(document)
    raise AssertionError(f"no other value of {setting} is known: add one to _VALUES")


def _add_sections(document: Document, setting: str) -> tuple[Document, str]:
    """Add the sections on the way to a setting, with their required keys; return the last one, and the key."""
    *names, key = setting.split(".")
    section, path = document, ""
    for name in names:
        annotation = SECTIONS[path].model_fields[name].annotation
        path = f"{path}.{name}".lstrip(".")
        fields = SECTIONS[path].model_fields.items()
        required = {key: copy.deepcopy((field.examples or [])[0]) for key, field in fields if field.is_required()}
        origins = {get_origin(part) for part in (annotation, *get_args(annotation))}
        if tuple in origins:
            section = section.setdefault(name, [required])[0]
        elif dict in origins:
            section = section.setdefault(name, {"app": required})["app"]
        else:
            section = section.setdefault(name, required)
    return section, key


def _list_values(setting: str) -> Iterator[Any]:
    section_path, _, key = setting.rpartition(".")
    field = SECTIONS[section_path].model_fields[key]
    yield from _VALUES.get(key, ())
    for example in field.examples or ():
        yield example
        if isinstance(example, str):
            yield re.sub(r"\d+", lambda number: str(int(number[0]) + 1), example, count=1)
            yield f"{example}x"
    yield from get_args(field.annotation)
