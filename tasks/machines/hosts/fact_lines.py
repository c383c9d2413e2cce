"""The output of scripts that collect facts, such as ``observe.sh``."""

import base64
import math

from tasks.errors import replace_control_chars
from tasks.machines.ssh.scripts import load_script

#: The shell functions that print such lines.
FACT_FUNCTIONS = load_script(__file__, "fact_lines.sh")


class FactLines:
    """Output of a script that collects facts: each line has a key and fields, separated by tabs.

    To be used in a block of :func:`tasks.base.untrusted_input.translate_parse_errors`.
    """

    def __init__(self, stdout: bytes) -> None:
        self._rows: dict[str, list[list[str]]] = {}
        for line in stdout.decode("ascii", errors="replace").splitlines():
            key, *fields = replace_control_chars(line).split("\t")
            self._rows.setdefault(key, []).append(fields)

    def rows(self, key: str, fields: int | None = None) -> list[list[str]]:
        """The fields of all lines with that key.

        Raises:
            ValueError: A line has a different number of fields.
        """
        rows = self._rows.get(key, [])
        if fields is not None and any(len(row) != fields for row in rows):
            raise ValueError(f"not {fields} fields: {key}")
        return rows

    def first(self, key: str) -> str | None:
        """The only field of the first line with that key; None if there is no line."""
        rows = self.rows(key, 1)
        return rows[0][0].strip() if rows else None

    def first_number(self, key: str) -> float | None:
        """As :meth:`first`, as a number; None also if it is not a number."""
        try:
            number = float(self.first(key) or "")
        except ValueError:
            return None
        return number if math.isfinite(number) else None

    def first_text(self, key: str) -> str:
        """As :meth:`first`, decoded; empty if there is none."""
        return self.decode_text(self.first(key) or "")

    def decode_text(self, field: str) -> str:
        """Decode a field that may contain any text; control characters are replaced."""
        return replace_control_chars(self.decode_bytes(field).decode(errors="replace"))

    def decode_bytes(self, field: str) -> bytes:
        """Decode a field: base64, or plain text after ``=``."""
        return field[1:].encode() if field.startswith("=") else base64.b64decode(field, validate=True)
