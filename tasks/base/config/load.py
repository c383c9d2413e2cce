"""Loads a cluster file by path or name: a valid ``Cluster``, or all problems together."""

import difflib
import os
import re
import unicodedata
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from yaml import MappingNode

from tasks.base.config.checks import report_config_problems
from tasks.base.config.cluster import Cluster
from tasks.base.config.cluster_file import ClusterFile, ClusterResolver, is_verbatim_key
from tasks.base.config.host_checks import ConfigCheckContext
from tasks.base.config.ownership import describe_foreign_control
from tasks.base.config.problems import ClusterFileError, ConfigProblem, KeyPath, ProblemCollector
from tasks.base.config.secrets import read_regular_file
from tasks.base.config.unused_settings import report_unused_settings
from tasks.base.config.validation_errors import report_validation_errors
from tasks.base.config.values import PathContext
from tasks.base.config.yaml_reader import PLAIN_SECRET_HINT, YamlReader, compose_yaml

__all__ = ["ClusterFileError", "ConfigProblem", "LoadedCluster", "find_cluster_file", "load_cluster", "parse_cluster"]

MAX_CLUSTER_FILE_BYTES = 1 << 20
FOREIGN_FILE_HINT = "if you have read it and trust all who can change it, give its path"
_SUFFIXES = (".yaml", ".yml")
_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY( BLOCK)?-----|AGE-SECRET-KEY-1")
#: Outside of comments: spaces and quotes that YAML takes for letters, as web pages and word processors have them.
_LOOKALIKE = re.compile(r"^[^#\n]*?([\xa0\u2000-\u200d\u202f\u2060\u3000\ufeff\u2018-\u201e])", re.MULTILINE)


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
    if collector.has_errors and (lookalike := _LOOKALIKE.search(text)):
        message = f"a {unicodedata.name(lookalike[1]).lower()}, which YAML reads as part of a word"
        collector.add(
            lookalike.start(1), (), message, "retype it, and any others, as plain spaces and quotes", "warning"
        )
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
    if reader.exceeds_limits:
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
    cluster = ClusterResolver(model, context).cluster(path, reader.expanded_texts)
    has_usable_hosts = ("hosts",) not in invalid_paths and not data.get("endpoints")
    check_context = ConfigCheckContext(model, cluster, collector, reader.places, invalid_paths)
    report_config_problems(check_context, hosts=has_usable_hosts)
    if not collector.has_errors:  # a setting may only seem unused because an invalid one was left out
        report_unused_settings(check_context)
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
