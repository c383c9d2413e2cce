"""Loads a cluster file by path or name: a valid :class:`~tasks.config.cluster.Cluster`, or all problems together."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, get_args

from pydantic import ValidationError
from yaml import MappingNode

from tasks.config.checks import report_config_problems
from tasks.config.cluster import Cluster
from tasks.config.cluster_file import ClusterFile, ClusterResolver, is_verbatim_key
from tasks.config.host_checks import ConfigCheckContext
from tasks.config.ownership import describe_foreign_control
from tasks.config.problems import ClusterFileError, ConfigProblem, KeyOffsets, KeyPath, ProblemCollector
from tasks.config.secrets import read_regular_file
from tasks.config.values import ConfigSection, InvalidConfigValue, PathContext
from tasks.config.yaml_reader import PLAIN_SECRET_HINT, AmbiguousScalar, UnusableValue, YamlReader, compose_yaml

__all__ = ["ClusterFileError", "ConfigProblem", "LoadedCluster", "find_cluster_file", "load_cluster", "parse_cluster"]

MAX_CLUSTER_FILE_BYTES = 1 << 20
FOREIGN_FILE_HINT = "if you have read it and trust all who can change it, give its path"
_SUFFIXES = (".yaml", ".yml")
_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY( BLOCK)?-----|AGE-SECRET-KEY-1")


@dataclass(frozen=True)
class LoadedCluster:
    """A cluster file without errors."""

    cluster: Cluster
    warnings: tuple[ConfigProblem, ...]


def load_cluster(path_or_name: str | Path, environ: Mapping[str, str] = os.environ) -> LoadedCluster:
    """Read, validate and resolve a cluster file.

    Args:
        environ: The environment, for ``${NAME}`` in the file, HOME, XDG_STATE_HOME and ETCD_FLOWS_CLUSTERS.

    Raises:
        ClusterFileError: The file can't be used; the error contains every problem found.
    """
    path = find_cluster_file(path_or_name, environ)
    return parse_cluster(_read_cluster_file(path), path, environ)


def find_cluster_file(path_or_name: str | Path, environ: Mapping[str, str]) -> Path:
    """Find a cluster's file by its path, or by its name in ., ./deployments/clusters and $ETCD_FLOWS_CLUSTERS.

    A name that exists in two directories is refused, since a guess could pick the wrong cluster.

    Raises:
        ClusterFileError: There is none, or more than one; or another user controls a file that was found by its name.
    """
    name = str(path_or_name)
    if isinstance(path_or_name, Path) or is_cluster_path(name):
        return Path(path_or_name)
    configured_dirs = environ.get("ETCD_FLOWS_CLUSTERS", "").split(os.pathsep)
    search_dirs = [Path("deployments/clusters"), *(Path(item) for item in configured_dirs if item)]
    files = [path for directory in search_dirs for path in _list_directory(directory) if path.suffix in _SUFFIXES]
    in_current_dir = [path for suffix in _SUFFIXES if os.path.lexists(path := Path(name + suffix))]
    matches = list({path.resolve(): path for path in [*in_current_dir, *files] if path.stem == name}.values())
    matches = [path for path in matches if os.access(path, os.F_OK)] or matches  # a symbolic link may be broken
    if len(matches) == 1 and (problem := describe_foreign_control(matches[0])):
        raise _file_error(str(matches[0]), f"not used, since {problem}", FOREIGN_FILE_HINT)
    if len(matches) == 1:
        return matches[0]
    if matches:
        names = ", ".join(str(path) for path in matches)
        raise _file_error(name, f"several files have that name: {names}", "give the path of one of them")
    known_names = sorted({path.stem for path in [*_list_directory(Path()), *files] if path.suffix in _SUFFIXES})
    close_matches = difflib.get_close_matches(name, known_names, 1)
    searched = ", ".join(("the current directory", *map(str, search_dirs)))
    hint = (
        f"did you mean {close_matches[0]}?"
        if close_matches
        else f"give the path of a file; known names: {', '.join(known_names) or 'none'}"
    )
    raise _file_error(name, f"no cluster file of that name in {searched}", hint)


def is_cluster_path(path_or_name: str) -> bool:
    """Whether a text is taken for the path of a cluster file, not for its name."""
    return "/" in path_or_name or path_or_name.endswith(_SUFFIXES)


def _list_directory(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except OSError:
        return []


def _file_error(file: str, message: str, hint: str | None = None) -> ClusterFileError:
    return ClusterFileError([ConfigProblem(file, None, None, "", message, hint)])


def _read_cluster_file(path: Path) -> bytes:
    try:
        return read_regular_file(path, MAX_CLUSTER_FILE_BYTES)[0]
    except OSError as error:
        raise _file_error(
            str(path), f"cannot be read: {error.strerror}", "check the path and its permissions"
        ) from None


def parse_cluster(data: bytes, path: Path, environ: Mapping[str, str]) -> LoadedCluster:
    """Validate and resolve the content of the cluster file at ``path``; see :func:`load_cluster`."""
    file = str(path)
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ClusterFileError(
            [ConfigProblem(file, line, None, "", "not UTF-8 text", "save the file as UTF-8")]
        ) from None
    collector = ProblemCollector(file, text)
    cluster = _parse_and_check(text, collector, path, environ)
    problems = collector.sorted_problems()
    if cluster is None or collector.has_errors:
        raise ClusterFileError(problems)
    return LoadedCluster(cluster, problems)


def _parse_and_check(text: str, collector: ProblemCollector, path: Path, environ: Mapping[str, str]) -> Cluster | None:
    for match in _PRIVATE_KEY.finditer(text):
        collector.add(match.start(), (), "a private key written in the file", PLAIN_SECRET_HINT)
    reader = YamlReader(collector, environ, is_verbatim_key)
    try:
        root = compose_yaml(text, collector)
        if root is None:
            return None
        if not isinstance(root, MappingNode):
            collector.add(root.start_mark.index, (), "keys with values were expected", "start with `name: prod-a`")
            return None
        data = reader.read(root)
    except RecursionError:
        collector.add(0, (), "nested too many levels deep, or an alias (*) contains itself", None)
        return None
    context = PathContext(Path(os.path.abspath(path)).parent, environ)  # noqa: PTH100 - Path.absolute keeps ..
    invalid_paths: frozenset[KeyPath] = frozenset()
    try:
        model = ClusterFile.model_validate(data, context=context)
    except ValidationError as error:
        invalid_paths = frozenset(report_validation_errors(error, collector, reader.places))
        try:
            model = ClusterFile.model_validate(_without_invalid_values(data, invalid_paths), context=context)
        except ValidationError:  # the rest can't be validated even in part; its problems are reported
            return None
    cluster = ClusterResolver(model, context).cluster(path)
    has_usable_hosts = ("hosts",) not in invalid_paths and not data.get("endpoints")
    report_config_problems(ConfigCheckContext(model, cluster, collector, reader.places), hosts=has_usable_hosts)
    return cluster


def _without_invalid_values(value: Any, invalid_paths: frozenset[KeyPath], path: KeyPath = ()) -> Any:
    """The data without invalid values, so that the rest can be checked in the same run.

    Placeholders for required keys keep every host at its index; each is different, so that it causes no finding.
    """
    if isinstance(value, dict):
        value = {
            name: _without_invalid_values(item, invalid_paths, (*path, name))
            for name, item in value.items()
            if (*path, name) not in invalid_paths
        }
    elif isinstance(value, tuple):
        keep_indexes = path == ("hosts",)
        value = tuple(
            {} if (*path, index) in invalid_paths else _without_invalid_values(item, invalid_paths, (*path, index))
            for index, item in enumerate(value)
            if keep_indexes or (*path, index) not in invalid_paths
        )
    if path == ():
        return {"name": "unnamed", "hosts": (), **value}
    if path[:1] == ("hosts",) and len(path) == 2:
        return {"name": f"unnamed-{path[1]}", "address": f"unknown-{path[1]}.invalid", **(value or {})}
    if path[-1] == "jump" and isinstance(value, dict):
        return {"address": f"{'-'.join(str(part) for part in path)}.invalid", **value}
    return value


# Messages for pydantic's errors.

_TYPE_ERROR_MESSAGES = {
    "string_type": "text was expected",
    "int_type": "a whole number was expected",
    "int_from_float": "a whole number was expected",
    "float_type": "a number was expected",
    "bool_type": "true or false was expected",
    "time_delta_type": "text was expected",
    "tuple_type": "a list was expected",
    "dict_type": "keys with values were expected",
    "model_type": "keys with values were expected",
    "model_attributes_type": "keys with values were expected",
    "finite_number": "a finite number was expected",
}


def report_validation_errors(error: ValidationError, collector: ProblemCollector, offsets: KeyOffsets) -> list[KeyPath]:
    """Report every error at its position in the file.

    Returns:
        Key paths of the invalid values; the path of a missing key ends in that key.
    """
    paths = []
    for details in error.errors(include_url=False):
        path: KeyPath = tuple(part for part in details["loc"] if part != "[key]")
        paths.append(path)
        if isinstance(details.get("input"), UnusableValue) and details["type"] != "extra_forbidden":
            continue
        at_key = details["type"] == "extra_forbidden" or "[key]" in details["loc"]
        message, hint = _describe_validation_error(details, path)
        collector.add(_find_offset(path, offsets, at_key), path, message, hint)
    return paths


def _find_offset(path: KeyPath, offsets: KeyOffsets, at_key: bool) -> int:
    existing_path = path
    while existing_path not in offsets and existing_path:
        existing_path = existing_path[:-1]
    return offsets[existing_path][0 if at_key and existing_path == path else 1]


def _describe_validation_error(details: Any, path: KeyPath) -> tuple[str, str | None]:
    kind, value, context = details["type"], details.get("input"), details.get("ctx", {})
    if kind == "extra_forbidden":
        return "unknown key: a newer version of etcd-flows may know it", unknown_key_hint(path)
    if kind == "missing":
        section = config_sections_by_path().get(_section_path(path))
        field_info = section.model_fields.get(str(path[-1])) if section else None
        return "is missing", field_info.description if field_info else None
    if kind == "value_error" and isinstance(context.get("error"), InvalidConfigValue):
        return str(context["error"]), context["error"].hint
    if kind == "literal_error":
        choices = [choice.strip("'") for choice in str(context["expected"]).replace(" or ", ", ").split(", ")]
        return f"one of {', '.join(choices)} was expected", _similar_choice_hint(value, choices)
    if kind == "too_long":
        hint = "etcd advises 7 members at most" if path == ("hosts",) else None
        return f"more than {context['max_length']} entries", hint
    if kind in _TYPE_ERROR_MESSAGES:
        return _TYPE_ERROR_MESSAGES[kind], _type_hint(kind, value, path)
    return str(details["msg"]).replace("Input should be", "must be"), None


@cache
def config_sections_by_path() -> dict[str, type[ConfigSection]]:
    """Return all sections of the file by their key path (``monitoring.host.ssh``); "" is the file itself."""
    return {"": ClusterFile, **dict(_nested_sections(ClusterFile, "", ()))}


def _nested_sections(
    section: type[ConfigSection], prefix: str, ancestors: tuple[type[ConfigSection], ...]
) -> Iterator[tuple[str, type[ConfigSection]]]:
    for name, field_info in section.model_fields.items():
        for inner in _sections_in_annotation(field_info.annotation):
            yield f"{prefix}{name}", inner
            if inner not in ancestors:  # a jump host may have a jump host
                yield from _nested_sections(inner, f"{prefix}{name}.", (*ancestors, section, inner))


def _sections_in_annotation(annotation: Any) -> Iterator[type[ConfigSection]]:
    """The section in ``X``, ``X | None`` or ``tuple[X, ...]``, if there is one."""
    if isinstance(annotation, type) and issubclass(annotation, ConfigSection):
        yield annotation
    for part in get_args(annotation):
        yield from _sections_in_annotation(part)


def _section_path(path: KeyPath) -> str:
    """Path of the section that contains the path's last key, without list indexes and repeated ``jump``."""
    names = [part for part in path[:-1] if isinstance(part, str)]
    return ".".join(name for index, name in enumerate(names) if not (name == "jump" and names[:index][-1:] == ["jump"]))


def unknown_key_hint(path: KeyPath) -> str | None:
    """Return a hint for an unknown key: a similar key, the section where it belongs, or the known keys."""
    name, section = str(path[-1]), config_sections_by_path().get(_section_path(path))
    if section is None:
        return None
    other_sections = _sections_with_key(name, _section_path(path))
    known_keys, normalized = list(section.model_fields), name.lower().replace("-", "_")[:64]
    if close_matches := difflib.get_close_matches(normalized, known_keys, 1, 0.85 if other_sections else 0.6):
        return f"did you mean `{close_matches[0]}`?"
    if other_sections:
        return f"`{name}` belongs under {other_sections}"
    return f"known here: {', '.join(section.model_fields)}"


def _sections_with_key(name: str, current_section: str) -> str:
    """The sections that have this key, only those closest to the top level; empty if there is none."""
    section_paths = [
        section_path
        for section_path, section in config_sections_by_path().items()
        if name in section.model_fields and section_path != current_section
    ]
    depth = min((section_path.count(".") for section_path in section_paths), default=0)
    return " or ".join(
        f"`{section_path}`" if section_path else "the top level"
        for section_path in section_paths
        if section_path.count(".") == depth
    )


def _similar_choice_hint(value: object, choices: list[str]) -> str | None:
    if isinstance(value, bool):
        return "write it in quotes: YAML reads yes, no, on and off as true or false"
    close_matches = difflib.get_close_matches(str(value).lower()[:64], choices, 1, 0.6)
    return f"did you mean `{close_matches[0]}`?" if close_matches else None


def _type_hint(kind: str, value: object, path: KeyPath) -> str | None:
    if kind == "string_type" and isinstance(value, (AmbiguousScalar, int, float)):
        return 'write it in quotes: "..."; YAML reads it as a number, a date, or true or false'
    if kind in ("int_type", "float_type", "bool_type") and isinstance(value, (AmbiguousScalar, str)):
        return "write it like 2379, 0.5 or true: plain digits, no quotes, no units"
    if kind == "tuple_type" and path == ("hosts",):
        return "- {name: etcd-01, address: 10.0.0.11}"
    if kind == "tuple_type":
        return "[first, second], or one per line after `- `"
    return None
