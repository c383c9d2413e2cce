"""Finds the paths and variables that a cluster file names, and edits single values in its text. Pure.

The rest of the text stays as it is, with its comments.
"""

import re
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple, cast

import yaml
from pydantic import BaseModel

from tasks.base.config.cluster_file import ClusterFile, is_verbatim_key
from tasks.base.config.problems import KeyPath, ProblemCollector
from tasks.base.config.secrets import SecretRef
from tasks.base.config.values import PathContext
from tasks.base.config.yaml_reader import YamlLoader, YamlReader


class NamedPath(NamedTuple):
    """A path on this machine that a cluster file names, as a path or as ``file:PATH``."""

    key: KeyPath
    path: Path  # absolute
    is_secret: bool


class _Scalar(NamedTuple):
    """A scalar in the text; ``start`` and ``end`` count characters."""

    value: str
    style: str | None
    start: int
    end: int


class ClusterText:
    """The text of a valid cluster file.

    Args:
        context: What its paths and variables refer to.
    """

    def __init__(self, text: str, context: PathContext) -> None:
        self.text = text
        reader = YamlReader(ProblemCollector("", text), context.environ, is_verbatim_key)
        self._data, self.context = reader.read(cast(yaml.Node, yaml.compose(text, YamlLoader))), context
        self._places = reader.places
        self._scalars = [
            _Scalar(token.value, token.style, token.start_mark.index, token.end_mark.index)
            for token in yaml.scan(text, YamlLoader)
            if isinstance(token, yaml.ScalarToken) and token.start_mark and token.end_mark
        ]

    def list_values(self) -> Iterator[tuple[KeyPath, object]]:
        """Yield each value that is written in the file, validated, with its key."""
        model = ClusterFile.model_validate(self._data, context=self.context)
        return ((key, value) for key, value in _walk_values(model, ()) if self._has_value(key))

    def list_paths(self) -> Iterator[NamedPath]:
        """Yield each path on this machine that is written in the file."""
        for key, value in self.list_values():
            if isinstance(value, Path):
                yield NamedPath(key, value, is_secret=False)
            elif isinstance(value, SecretRef) and value.kind == "file":
                yield NamedPath(key, Path(value.name), is_secret=True)
            elif key[-2:] == ("release", "source") and str(value).startswith("/"):
                yield NamedPath(key, Path(str(value)), is_secret=False)

    def list_variables(self) -> set[str]:
        """Return the names in ``${NAME}``."""
        return {name for token in self._scalars for name in re.findall(r"(?<!\$)\$\{(\w+)", token.value)}

    def list_keys(self) -> list[KeyPath]:
        """Return the keys in the file, also those whose value is null."""
        return [key for key in self._places if key]

    def name_key(self, key: KeyPath) -> tuple[object, ...]:
        """Return a key with the names of entries in place of their numbers, which differ between two files."""
        data, parts = self._data, list[object]()
        for part in key:
            try:
                data = data[part]
            except LookupError, TypeError:
                return key
            parts.append(data.get("name", part) if isinstance(part, int) and isinstance(data, dict) else part)
        return tuple(parts)

    def _has_value(self, key: KeyPath) -> bool:
        data = self._data
        try:
            for part in key:
                data = data[part]
        except LookupError, TypeError:
            return False
        return data is not None

    def _find_scalar(self, key: KeyPath) -> _Scalar:
        """The value's place starts at its anchor, if it has one."""
        return self._scalars[bisect_left(self._scalars, self._places[key][1], key=lambda token: token.start)]

    def get_value(self, key: KeyPath) -> str:
        """Return a value without its quotes; variables are not replaced."""
        return str(self._find_scalar(key).value)

    def get_yaml(self, key: KeyPath) -> str | None:
        """Return a value as it is written; None if the file lacks that key."""
        if key not in self._places:
            return None
        token = self._find_scalar(key)
        return self.text[token.start : token.end]

    def replace_values(self, yaml_by_key: Mapping[KeyPath, str]) -> str:
        """Return the text with other values."""
        tokens = {self._find_scalar(key): value for key, value in yaml_by_key.items()}
        text = self.text
        for token in sorted(tokens, key=lambda token: -token.start):
            line_break = "\n" if token.style in ("|", ">") else ""  # such a value includes it
            text = text[: token.start] + tokens[token] + line_break + text[token.end :]
        return text

    def append_item(self, key: KeyPath, value: str, comment: str) -> str:
        """Return the text with one more value in a list of single values that is not empty."""
        numbers = [place[-1] for place in self._places if place[:-1] == key]
        last = self._find_scalar((*key, max(numbers)))
        line_start = self.text.rfind("\n", 0, last.start) + 1
        if not (dash := re.match(r" *- +(?![\[ ])", self.text[line_start : last.start + 1])):
            return f'{self.text[: last.end]}, "{value}"{self.text[last.end :]}'
        line_end = last.end + len(re.split(r"[\r\n]", self.text[last.end :], maxsplit=1)[0])
        line_break = "\r\n" if "\r\n" in self.text else "\n"
        return f"{self.text[:line_end]}{line_break}{dash[0]}{value}   # {comment}{self.text[line_end:]}"


def _walk_values(value: object, key: KeyPath) -> Iterator[tuple[KeyPath, object]]:
    if isinstance(value, BaseModel | dict | tuple):
        for part, item in enumerate(value) if isinstance(value, tuple) else dict(value).items():
            yield from _walk_values(item, (*key, part))
    else:
        yield key, value
