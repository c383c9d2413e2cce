"""Text in a systemd unit, written so that systemd reads it unchanged (systemd.syntax(7), systemd.service(5)).

The cluster file allows no control characters, so a text can't end its line.
"""


def escape_specifiers(text: str) -> str:
    """Return a text for a setting that takes the rest of its line, such as ``Description``."""
    return text.replace("%", "%%")


def quote_unit_word(text: str) -> str:
    """Return a text as one word of a setting that takes a list, such as ``ReadWritePaths``."""
    escaped = escape_specifiers(text).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"' if any(character in text for character in " \t\"'\\;") else escaped


def format_exec_line(program: str, *arguments: str) -> str:
    """Return the value of ``ExecStart`` and the like. systemd expands variables in arguments, not in the program."""
    return " ".join(map(quote_unit_word, (program, *(argument.replace("$", "$$") for argument in arguments))))
