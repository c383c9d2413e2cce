r"""The environment file: written so that systemd and a POSIX shell read the same values, parsed as systemd does.

Rules of systemd.exec(5), EnvironmentFile=, and of systemd's src/basic/env-file.c: lines starting with ``#`` or ``;``
are comments; white space around unquoted values is removed; a backslash outside quotes keeps the next character
unchanged, and joins lines; single quotes keep everything but a single quote; in double quotes a backslash only escapes
a double quote, a backslash, a backtick and a dollar sign; nothing is expanded. Unlike systemd, the parser skips a
byte order mark.
"""

import re
from collections.abc import Iterable

from tasks.errors import InputError

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_PLAIN = re.compile(r"[A-Za-z0-9_./:=,@%+\[\]-]*")
_SPECIAL = re.compile(r'(["\\`$])')
_ESCAPED = re.compile(r'\\([\n"\\`$])')
_QUOTED_PART = re.compile(r"""'([^']*)'?|"((?:\\.|[^"\\])*\\?)"?""", re.DOTALL)
#: A comment, a setting (quoted pieces first, then bare text to the end of the line), or anything else.
_LINE = re.compile(
    r"""
    [ \t\n\r]*
    (?: \Z
      | [#;] [^\n\r]*
      | (?P<name> [^=\n\r]* ) =
        (?P<quoted> (?: [ \t]* (?: '[^']*(?:'|\Z) | "(?:\\.|[^"\\])*(?:"|\\?\Z) ) )* )
        [ \t]* (?P<bare> (?: [ \t]* (?: \\(?:.|\Z) | [^ \t\\\n\r] ) )* )
      | [^\n\r]+
    )""",
    re.VERBOSE | re.DOTALL,
)


def quote_env_value(value: str) -> str:
    """Quote a value, if necessary, for the right side of ``NAME=value``.

    Raises:
        InputError: The value contains a control character, which no etcd setting needs and systemd may refuse.
    """
    if any(ord(char) < 0x20 or ord(char) == 0x7F for char in value):
        raise InputError("a setting must not contain line breaks or other control characters")
    if _PLAIN.fullmatch(value):
        return value
    return '"' + _SPECIAL.sub(r"\\\1", value) + '"'


def render_env_file(settings: Iterable[tuple[str, str]]) -> str:
    """``NAME=value`` lines in the order given.

    Raises:
        InputError: A name is invalid, or a value can't be written.
    """
    lines = []
    for name, value in settings:
        if not _NAME.fullmatch(name):
            raise InputError(f"{name!r} can't be the name of an environment variable")
        lines.append(f"{name}={quote_env_value(value)}\n")
    return "".join(lines)


def parse_env_file(text: str) -> dict[str, str]:
    """Parse an environment file as systemd does (src/basic/env-file.c); the last of two settings counts."""
    settings = {}
    for line in _LINE.finditer(text.removeprefix("\ufeff")):
        name = (line["name"] or "").rstrip(" \t")
        if _NAME.fullmatch(name):
            pieces = [
                single or _ESCAPED.sub(_unescape, double) for single, double in _QUOTED_PART.findall(line["quoted"])
            ]
            settings[name] = "".join(pieces) + re.sub(r"(?s)\\(.?)", _unescape, line["bare"])
    return settings


def _unescape(escaped: re.Match[str]) -> str:
    """The character after a backslash; a line break there joins the lines."""
    return escaped[1].strip("\n\r")


def diff_env_files(old: str, new: str) -> tuple[str, ...]:
    """The differences between two environment files, as ``- NAME=value`` and ``+ NAME=value`` lines.

    Order and comments are ignored.
    """
    before, after = parse_env_file(old), parse_env_file(new)
    lines: list[str] = []
    for name in sorted(before.keys() | after.keys()):
        if before.get(name) == after.get(name):
            continue
        lines += [f"{sign} {name}={side[name]}" for sign, side in (("-", before), ("+", after)) if name in side]
    return tuple(lines)
