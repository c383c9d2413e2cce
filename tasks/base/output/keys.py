"""How a report names a key of etcd, which may be any bytes."""

import base64

from tasks.base.output.report import ReportPart
from tasks.base.output.units import replace_unprintable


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
    """A key as printable text; other characters are escaped."""
    return replace_unprintable(key.decode(errors="backslashreplace"))
