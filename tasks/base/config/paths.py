"""Tells paths on this machine from places elsewhere, which the operating system would take for relative paths."""

import re

from tasks.base.config.problems import InvalidConfigValue

#: A URL, also after ``Path`` has made one slash of its two; ``HOST:/PATH``; a share, ``//HOST/NAME``; or the address of
#: a bucket without its scheme.
_URL = re.compile(r"[^/]+:/|.*://|//[^/]+/[^/]|[^/]*\.(?:amazonaws\.com|googleapis\.com|core\.windows\.net)(?:/|$)")
_MAX_PATH_LENGTH = 1000


def is_url(text: str) -> bool:
    """Whether a text names a place on another machine: ``s3://bucket``, ``nas:/backups``."""
    return bool(_URL.match(text))


def check_local_path(text: str) -> None:
    """Check that a path in a cluster file means a place on this machine. Messages don't repeat it: URLs have passwords.

    Raises:
        InvalidConfigValue: It is a URL, a reference to a secret, a path of another system, or no path at all.
    """
    if not text.strip() or any(ord(character) < 32 for character in text) or len(text) > _MAX_PATH_LENGTH:
        raise InvalidConfigValue("this is not a path")
    if is_url(text) or ":" in text.partition("/")[0] or text.startswith("\\"):
        raise InvalidConfigValue("a path on this machine was expected, not a URL, a share or a reference")
    if text != text.strip() or text[0] in "‘’“”„\u200b\ufeff":
        raise InvalidConfigValue("this path starts or ends with a space or a typographic quote")
    if re.match(r"\$[A-Za-z_]|%\w+%", text):
        raise InvalidConfigValue("a variable is replaced only if it has the form ${NAME}", '`"${HOME}/etcd"`')
