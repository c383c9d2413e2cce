"""Create the output of ``--json`` from objects, by the TypedDicts that also define its published schema."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, is_dataclass
from functools import cache, partial
from operator import attrgetter
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict

from tasks.output.blocks import Block, Text
from tasks.output.report import RenderOnly, Report


@dataclass(frozen=True)
class From:
    """In the type of a TypedDict's key: the attribute with its value, if it has a different name."""

    path: str


_keys = cache(partial(get_type_hints, include_extras=True))


def picked(shape: type, source: object, **others: object) -> dict[str, Any]:
    """Create an object for ``--json``: the keys of a TypedDict with the values of the source's attributes.

    Args:
        source: A tuple has the values in order; with None, all values are null.
        others: Values of keys that are not attributes.
    """
    if isinstance(source, tuple):
        return {name: _plain(value, None) for name, value in zip(_keys(shape), source, strict=True)}
    made = {}
    for name, kind in _keys(shape).items():
        path = next((note.path for note in get_args(kind) if isinstance(note, From)), name)
        made[name] = (
            others[name] if name in others else _plain(None if source is None else attrgetter(path)(source), kind)
        )
    return made


def _plain(value: Any, kind: Any) -> Any:
    """Convert a value to JSON, for a key of this type."""
    origin, parts = get_origin(kind), get_args(kind)
    if isinstance(value, float):
        return round(value, 3)
    if value is not None and parts and origin not in (list, dict):  # Annotated or optional
        return _plain(value, parts[0])
    if origin is list:
        return [_plain(each, parts[0]) for each in value]
    if isinstance(value, Mapping):
        return {name: _plain(each, parts[1]) for name, each in value.items()} if parts else value
    if is_typeddict(kind):
        return picked(kind, value)
    return asdict(value) if is_dataclass(value) else value  # type: ignore[arg-type]


class _ConvertedResult(Report):
    result: RenderOnly[Any]

    @property
    def exit_code(self) -> int:
        return int(self.result.exit_code)

    def render(self) -> Iterator[Block]:
        yield Text(self.result.as_text())

    def render_details(self) -> Iterator[Block]:
        yield Text(self.result.details())

    def to_json(self) -> dict[str, Any]:
        return {"ok": self.exit_code == 0, **self.result.as_json()}


def as_report(result: Any) -> Report:
    """Wrap the result of a flow that does not return a report yet."""
    return result if isinstance(result, Report) else _ConvertedResult(result=result)
