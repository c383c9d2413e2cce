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
from tasks.config.commands import set_current_cluster
from tasks.config.host_checks import ConfigCheckContext
from tasks.config.problems import ClusterFileError, ConfigProblem, KeyOffsets, KeyPath, ProblemCollector
from tasks.config.secrets import read_regular_file
from tasks.config.values import ConfigSection, InvalidConfigValue, PathContext
from tasks.config.yaml_reader import PLAIN_SECRET_HINT, AmbiguousScalar, UnusableValue, YamlReader, compose_yaml

__all__ = ["ClusterFileError", "ConfigProblem", "LoadedCluster", "find_cluster_file", "load_cluster", "parse_cluster"]

MAX_CLUSTER_FILE_BYTES = 1 << 20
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
        environ: For ``${NAME}`` in the file, HOME, XDG_STATE_HOME and ETCD_FLOWS_CLUSTERS.

    Raises:
        ClusterFileError: The file can't be used; the error contains every problem found.
    """
    path = find_cluster_file(path_or_name, environ)
    loaded = parse_cluster(_read(path), path, environ)
    set_current_cluster(loaded.cluster)
    return loaded


def find_cluster_file(path_or_name: str | Path, environ: Mapping[str, str]) -> Path:
    """The file of a cluster: a path, or a name in ., ./deployments/clusters or a directory of $ETCD_FLOWS_CLUSTERS.

    A name in two directories is refused, since guessing could hit the wrong cluster.

    Raises:
        ClusterFileError: There is none, or more than one.
    """
    text = str(path_or_name)
    if isinstance(path_or_name, Path) or "/" in text or text.endswith(_SUFFIXES):
        return Path(path_or_name)
    listed = environ.get("ETCD_FLOWS_CLUSTERS", "").split(os.pathsep)
    search = [Path("deployments/clusters"), *(Path(item) for item in listed if item)]
    files = [path for directory in search for path in _listing(directory) if path.suffix in _SUFFIXES]
    here = [path for suffix in _SUFFIXES if os.path.lexists(path := Path(text + suffix))]
    found = list({path.resolve(): path for path in [*here, *files] if path.stem == text}.values())
    found = [path for path in found if os.access(path, os.F_OK)] or found  # a symbolic link may be broken
    if len(found) == 1:
        return found[0]
    if found:
        names = ", ".join(str(path) for path in found)
        raise _refusal(text, f"several files have that name: {names}", "give the path of one of them")
    known = sorted({path.stem for path in [*_listing(Path()), *files] if path.suffix in _SUFFIXES})
    near = difflib.get_close_matches(text, known, 1)
    where = ", ".join(str(directory) for directory in (".", *search))
    hint = f"did you mean {near[0]}?" if near else f"give the path of a file; known names: {', '.join(known) or 'none'}"
    raise _refusal(text, f"no cluster file of that name in {where}", hint)


def _listing(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except OSError:
        return []


def _refusal(file: str, message: str, hint: str | None = None) -> ClusterFileError:
    return ClusterFileError([ConfigProblem(file, None, None, "", message, hint)])


def _read(path: Path) -> bytes:
    try:
        return read_regular_file(path, MAX_CLUSTER_FILE_BYTES)[0]
    except OSError as error:
        raise _refusal(str(path), f"cannot be read: {error.strerror}", "check the path and its permissions") from None


def parse_cluster(data: bytes, path: Path, environ: Mapping[str, str]) -> LoadedCluster:
    """As :func:`load_cluster`, for bytes that were read from ``path``."""
    file = str(path)
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ClusterFileError(
            [ConfigProblem(file, line, None, "", "not UTF-8 text", "save the file as UTF-8")]
        ) from None
    notes = ProblemCollector(file, text)
    cluster = _interpret(text, notes, path, environ)
    problems = notes.sorted_problems()
    if cluster is None or notes.has_errors:
        raise ClusterFileError(problems)
    return LoadedCluster(cluster, problems)


def _interpret(text: str, notes: ProblemCollector, path: Path, environ: Mapping[str, str]) -> Cluster | None:
    for match in _PRIVATE_KEY.finditer(text):
        notes.add(match.start(), (), "a private key written in the file", PLAIN_SECRET_HINT)
    reader = YamlReader(notes, environ, is_verbatim_key)
    try:
        root = compose_yaml(text, notes)
        if root is None:
            return None
        if not isinstance(root, MappingNode):
            notes.add(root.start_mark.index, (), "keys with values were expected", "start with `name: prod-a`")
            return None
        data = reader.read(root)
    except RecursionError:
        notes.add(0, (), "nested too many levels deep, or an alias (*) contains itself", None)
        return None
    context = PathContext(Path(os.path.abspath(path)).parent, environ)  # noqa: PTH100 - Path.absolute keeps ..
    wrong: frozenset[KeyPath] = frozenset()
    try:
        model = ClusterFile.model_validate(data, context=context)
    except ValidationError as error:
        wrong = frozenset(report_validation_errors(error, notes, reader.places))
        try:
            model = ClusterFile.model_validate(_repaired(data, wrong), context=context)
        except ValidationError:  # the rest can't be validated even in part; its problems are reported
            return None
    cluster = ClusterResolver(model, context).cluster(path)
    hosts = ("hosts",) not in wrong and not data.get("endpoints")
    report_config_problems(ConfigCheckContext(model, cluster, notes, reader.places), hosts=hosts)
    return cluster


def _repaired(value: Any, wrong: frozenset[KeyPath], path: KeyPath = ()) -> Any:
    """The data without invalid values, so that the rest can be checked in the same run.

    Placeholders for required keys keep every host at its index; each is different, so that it causes no finding.
    """
    if isinstance(value, dict):
        value = {
            name: _repaired(item, wrong, (*path, name)) for name, item in value.items() if (*path, name) not in wrong
        }
    elif isinstance(value, tuple):
        kept = path == ("hosts",)
        value = tuple(
            {} if (*path, index) in wrong else _repaired(item, wrong, (*path, index))
            for index, item in enumerate(value)
            if kept or (*path, index) not in wrong
        )
    if path == ():
        return {"name": "unnamed", "hosts": (), **value}
    if path[:1] == ("hosts",) and len(path) == 2:
        return {"name": f"unnamed-{path[1]}", "address": f"unknown-{path[1]}.invalid", **(value or {})}
    if path[-1] == "jump" and isinstance(value, dict):
        return {"address": f"{'-'.join(str(part) for part in path)}.invalid", **value}
    return value


# Messages for pydantic's errors.

_WANTED = {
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


def report_validation_errors(error: ValidationError, notes: ProblemCollector, places: KeyOffsets) -> list[KeyPath]:
    """Report every error at its position in the file.

    Returns:
        Key paths of the invalid values; the path of a missing key ends in that key.
    """
    paths = []
    for finding in error.errors(include_url=False):
        path: KeyPath = tuple(part for part in finding["loc"] if part != "[key]")
        paths.append(path)
        if isinstance(finding.get("input"), UnusableValue) and finding["type"] != "extra_forbidden":
            continue
        at_key = finding["type"] == "extra_forbidden" or "[key]" in finding["loc"]
        message, hint = _words(finding, path)
        notes.add(_offset(path, places, at_key), path, message, hint)
    return paths


def _offset(path: KeyPath, places: KeyOffsets, at_key: bool) -> int:
    known = path
    while known not in places and known:
        known = known[:-1]
    return places[known][0 if at_key and known == path else 1]


def _words(finding: Any, path: KeyPath) -> tuple[str, str | None]:
    kind, value, context = finding["type"], finding.get("input"), finding.get("ctx", {})
    if kind == "extra_forbidden":
        return "unknown key: a newer version of etcd-flows may know it", unknown_key_hint(path)
    if kind == "missing":
        group = config_sections_by_path().get(_section(path))
        known = group.model_fields.get(str(path[-1])) if group else None
        return "is missing", known.description if known else None
    if kind == "value_error" and isinstance(context.get("error"), InvalidConfigValue):
        return str(context["error"]), context["error"].hint
    if kind == "literal_error":
        choices = [choice.strip("'") for choice in str(context["expected"]).replace(" or ", ", ").split(", ")]
        return f"one of {', '.join(choices)} was expected", _near(value, choices)
    if kind == "too_long":
        hint = "etcd advises 7 members at most" if path == ("hosts",) else None
        return f"more than {context['max_length']} entries", hint
    if kind in _WANTED:
        return _WANTED[kind], _type_hint(kind, value, path)
    return str(finding["msg"]).replace("Input should be", "must be"), None


@cache
def config_sections_by_path() -> dict[str, type[ConfigSection]]:
    """All sections of the file by their key path (``monitoring.host.web``); "" is the file itself."""
    return {"": ClusterFile, **dict(_inside(ClusterFile, "", ()))}


def _inside(
    section: type[ConfigSection], prefix: str, above: tuple[type[ConfigSection], ...]
) -> Iterator[tuple[str, type[ConfigSection]]]:
    for name, known in section.model_fields.items():
        for inner in _models(known.annotation):
            yield f"{prefix}{name}", inner
            if inner not in above:  # a jump host may have a jump host
                yield from _inside(inner, f"{prefix}{name}.", (*above, section, inner))


def _models(annotation: Any) -> Iterator[type[ConfigSection]]:
    """The section in ``X``, ``X | None`` or ``tuple[X, ...]``, if there is one."""
    if isinstance(annotation, type) and issubclass(annotation, ConfigSection):
        yield annotation
    for part in get_args(annotation):
        yield from _models(part)


def _section(path: KeyPath) -> str:
    """Path of the section that contains the path's last key, without list indexes and repeated ``jump``."""
    names = [part for part in path[:-1] if isinstance(part, str)]
    return ".".join(name for at, name in enumerate(names) if not (name == "jump" and names[:at][-1:] == ["jump"]))


def unknown_key_hint(path: KeyPath) -> str | None:
    """A hint for an unknown key: a similar key, the section where it belongs, or the known keys."""
    name, group = str(path[-1]), config_sections_by_path().get(_section(path))
    if group is None:
        return None
    elsewhere = _places_of(name, _section(path))
    known, like = list(group.model_fields), name.lower().replace("-", "_")[:64]
    if near := difflib.get_close_matches(like, known, 1, 0.85 if elsewhere else 0.6):
        return f"did you mean `{near[0]}`?"
    if elsewhere:
        return f"`{name}` belongs under {elsewhere}"
    return f"known here: {', '.join(group.model_fields)}"


def _places_of(name: str, here: str) -> str:
    """The sections that have this key, only those closest to the top level; empty if there is none."""
    found = [
        place for place, section in config_sections_by_path().items() if name in section.model_fields and place != here
    ]
    depth = min((place.count(".") for place in found), default=0)
    return " or ".join(f"`{place}`" if place else "the top level" for place in found if place.count(".") == depth)


def _near(value: object, choices: list[str]) -> str | None:
    if isinstance(value, bool):
        return "write it in quotes: YAML reads yes, no, on and off as true or false"
    near = difflib.get_close_matches(str(value).lower()[:64], choices, 1, 0.6)
    return f"did you mean `{near[0]}`?" if near else None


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
