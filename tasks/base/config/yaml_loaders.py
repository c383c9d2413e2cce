"""PyYAML's loaders, corrected to accept tabs between tokens, as YAML, Kubernetes and Prometheus do."""

import re
from typing import Any

import yaml

_BLANKS = re.compile(r"[ \t]*")
_REST_OF_LINE = re.compile(r"[^\r\n]*")


class _TabScanner(yaml.scanner.Scanner):
    """Only a tab that indents is an error. Needs the whole text as ``str`` or ``bytes``, not a stream."""

    buffer: str
    pointer: int
    peek: Any
    forward: Any

    def scan_to_next_token(self) -> None:
        """Skip white space and comments."""
        super().scan_to_next_token()
        while self.peek() == "\t":
            length = len(self._match(_BLANKS))
            is_indentation = self.allow_simple_key and not self.flow_level
            if is_indentation and self.peek(length) not in "#\r\n\0":
                return
            self.forward(length)
            super().scan_to_next_token()

    def scan_block_scalar(self, style: str) -> Any:
        """Read a value that starts with ``|`` or ``>``; the rest of that line is not part of it."""
        if "\t" in (header := self._match(_REST_OF_LINE)):
            before, after = self.buffer[: self.pointer], self.buffer[self.pointer + len(header) :]
            self.buffer = before + header.replace("\t", " ") + after
        return super().scan_block_scalar(style)

    def _match(self, pattern: re.Pattern[str]) -> str:
        return next(pattern.finditer(self.buffer, self.pointer))[0]


class SafeLoader(_TabScanner, yaml.SafeLoader):
    """Builds only plain data."""


class TextLoader(_TabScanner, yaml.BaseLoader):
    """Builds only strings, lists and mappings, and expands no merge keys."""
