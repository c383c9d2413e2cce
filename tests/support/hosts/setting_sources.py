"""The lines with which a host reports where etcd's settings come from."""

import base64
from collections.abc import Sequence


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def format_source(key: str, name: str, content: str) -> str:
    """Return the line of ``print_source``."""
    return f"{key}\t{_encode(name)}\t{_encode(content)}"


def format_process_sources(variables: Sequence[str], arguments: Sequence[str] = ()) -> list[str]:
    """Return the lines for a process with these variables (``NAME=value``), whose working directory is the root."""
    command, environ = ("".join(f"{word}\0" for word in words) for words in (("etcd", *arguments), variables))
    return [format_source("process_command", "/", command), f"process_variables\t{_encode(environ)}"]
