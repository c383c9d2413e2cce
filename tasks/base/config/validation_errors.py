"""Turns pydantic's errors into problems of a cluster file. A hint has in backticks what can be written instead."""

import difflib
from collections.abc import Iterator
from functools import cache
from typing import Any, Literal, get_args, get_origin

from pydantic import ValidationError

from tasks.base.config.cluster_file import ClusterFile
from tasks.base.config.problems import InvalidConfigValue, KeyOffsets, KeyPath, ProblemCollector
from tasks.base.config.values import ConfigSection
from tasks.base.config.yaml_reader import UnusableValue, format_yaml_value

_TYPE_ERROR_MESSAGES = {
    "string_type": "text was expected",
    "int_type": "a whole number was expected",
    "int_from_float": "a whole number was expected",
    "float_type": "a number was expected",
    "bool_type": "true or false was expected",
    "time_delta_type": "a duration was expected",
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
        if details["type"] == "too_short" and details["input"]:  # its entries are invalid, which is reported
            continue
        path: KeyPath = tuple(part for part in details["loc"] if part != "[key]")
        paths.append(path)
        if collector.is_full or (isinstance(details["input"], UnusableValue) and details["type"] != "extra_forbidden"):
            continue
        at_key = details["type"] == "extra_forbidden" or "[key]" in details["loc"]
        message, hint = _describe_validation_error(details, path)
        hint = hint or (None if at_key else _example_hint(path))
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
        return "is missing", None
    if kind == "value_error" and isinstance(context.get("error"), InvalidConfigValue):
        return str(context["error"]), context["error"].hint
    if kind == "literal_error":
        choices = [choice.strip("'") for choice in str(context["expected"]).replace(" or ", ", ").split(", ")]
        return f"one of {', '.join(choices)} was expected", _similar_choice_hint(value, choices)
    if kind == "string_type" and isinstance(value, bool):
        return "text was expected, but YAML reads yes, no, on and off without quotes as true or false", None
    if kind == "too_long":
        hint = "etcd advises 7 members at most" if path == ("hosts",) else "remove some"
        return f"more than {context['max_length']} entries", hint
    if kind == "too_short":
        return "this list is empty", None
    if kind in _TYPE_ERROR_MESSAGES:
        return _TYPE_ERROR_MESSAGES[kind], None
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
    """Path of the section with the path's last key, without list indexes, clients' names and repeated ``jump``."""
    names = [part for part in path[:-1] if isinstance(part, str)]
    if names[:1] == ["clients"]:
        return "clients"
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
    close_matches = difflib.get_close_matches(str(value).lower()[:64], choices, 1, 0.6)
    return f"did you mean `{close_matches[0]}`?" if close_matches else None


def _example_hint(path: KeyPath) -> str | None:
    """Show the example of the key at this path, or the part of it for an entry of its list or mapping."""
    for length in range(len(path), 0, -1):
        section = config_sections_by_path().get(_section_path(path[:length]))
        field_info = section.model_fields.get(str(path[length - 1])) if section else None
        if field_info and field_info.examples:
            # A default fits the other defaults, but nobody has written `lock: true` to get none.
            is_plain = field_info.annotation in (int, bool) or get_origin(field_info.annotation) is Literal
            example = field_info.default if is_plain and field_info.default != "none" else field_info.examples[0]
            if length < len(path) and isinstance(example, (list, dict)):
                example = next(iter(example.values() if isinstance(example, dict) else example))
            return f"for example `{format_yaml_value(example)}`"
    return None
