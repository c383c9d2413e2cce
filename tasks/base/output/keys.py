"""How reports and commands name a key of etcd, which may be any bytes."""

import base64
import re

from tasks.base.output.report import ReportPart
from tasks.base.output.units import replace_unprintable

#: Starts an argument in which ``\xNN`` is a byte. A shell's quotes can't pass NUL, and a form has no quotes at all.
_ESCAPED = "escaped:"
_ESCAPED_BYTE = re.compile(rb"\\x([0-9a-fA-F]{2})")


class KeyName(ReportPart):
    """A key."""

    key: str
    key_base64: str | None = None
    """Null if the key is text; otherwise `key` is escaped."""

    @staticmethod
    def from_bytes(key: bytes) -> KeyName:
        """Name a key."""
        try:
            return KeyName(key=key.decode())
        except UnicodeDecodeError:
            escaped = replace_unprintable(key.decode(errors="backslashreplace"))
            return KeyName(key=escaped, key_base64=base64.b64encode(key).decode())

    @property
    def printable(self) -> str:
        """The key without characters that could control a terminal."""
        return replace_unprintable(self.key)


def format_key(key: bytes) -> str:
    """A key as printable text for a sentence or a table. A command needs :func:`format_key_argument`."""
    return replace_unprintable(key.decode(errors="backslashreplace"))


def format_key_argument(key: bytes) -> str:
    """A key or prefix as a word of a command or a field of a form; :func:`parse_key_argument` is the reverse.

    Spaces are escaped too, since a terminal wraps a sentence at them, and a form does not show them at a field's ends.
    """
    text = key.decode(errors="surrogateescape")
    if text.isprintable() and " " not in text and not text.startswith(("-", _ESCAPED)):
        return text
    return _ESCAPED + "".join(map(_escape_character, text))


def _escape_character(character: str) -> str:
    if character.isprintable() and character not in " \\":
        return character
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))


def parse_key_argument(argument: str) -> bytes:
    """The key or prefix that an operator has typed, or has copied from a command."""
    key = argument.removeprefix(_ESCAPED).encode(errors="surrogateescape")
    if argument.startswith(_ESCAPED):
        return _ESCAPED_BYTE.sub(lambda match: bytes([int(match[1], 16)]), key)
    return key
