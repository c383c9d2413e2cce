"""Dataclasses stored as JSON, on hosts and in stores: written by one run, read by the next."""

import contextlib
import json
from dataclasses import asdict
from functools import cached_property
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError
from pydantic_core import from_json

from tasks.base.untrusted_input import describe_invalid_value, unreadable_record_error

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


def parse_json_object(content: str | bytes | None) -> dict[str, Any]:
    """The JSON object in a file; empty if there is none, or it is damaged."""
    with contextlib.suppress(ValueError):
        if isinstance(data := from_json(content or ""), dict):
            return data
    return {}


class JsonRecordFormat[T: DataclassInstance]:
    """How a dataclass is written to a file and read from it.

    Args:
        name: Name of the format, stored in the file; a file with another name is rejected.
        strict: Whether a value of another type is rejected even if it could be converted.
    """

    def __init__(self, name: str, kind: type[T], *, strict: bool = False) -> None:
        self.name = name
        self._kind = kind
        self._strict = strict

    def to_json(self, record: T) -> bytes:
        """The content of the file: readable, and identical for equal records.

        Raises:
            InputError: :meth:`from_json` would reject it.
        """
        content = (json.dumps({"format": self.name, **asdict(record)}, indent=2) + "\n").encode()
        try:
            self.from_json(content)
        except ValueError as error:
            raise unreadable_record_error(f"a record of the format {self.name}", error) from None
        return content

    def from_json(self, content: bytes) -> T:
        """Parse the output of :meth:`to_json`.

        Raises:
            ValueError: The content is not a record of this format.
        """
        return self.from_data(json.loads(content))

    def to_data(self, record: T) -> dict[str, Any]:
        """The record as plain data."""
        data: dict[str, Any] = json.loads(self.to_json(record))
        return data

    def from_data(self, data: Any) -> T:
        """Parse the output of :meth:`to_data`; keys that a newer version added are ignored.

        Raises:
            ValueError: The data is not a record of this format.
        """
        if not isinstance(data, dict) or data.get("format") != self.name:
            raise ValueError(f"not of the format {self.name}")
        try:
            if self._strict:  # JSON stores tuples as lists
                return self._adapter.validate_json(json.dumps(data), strict=True)
            return self._adapter.validate_python(data)  # also accepts file names that are not UTF-8
        except ValidationError as error:
            raise ValueError(describe_invalid_value(error)) from None

    @cached_property
    def _adapter(self) -> TypeAdapter[T]:
        return TypeAdapter(self._kind)
