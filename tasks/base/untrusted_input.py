"""Types and helpers that validate what hosts report: root of any host can write anything.

A parser creates its results with :func:`build_validated`, in a block of :func:`translate_parse_errors`. So no other
code has to expect invalid values, whatever they are used for: scripts for other hosts, commands for people, or
calculations.
"""

import functools
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any, cast
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, TypeAdapter, ValidationError

from tasks.errors import CommandFailed, InputError, replace_control_chars, to_single_line

_URL = re.compile(r"(https?|unixs?)://[A-Za-z0-9.:%\[\]_-]{1,300}")
_MAX_PRINTABLE_CHARS = 500


def to_printable_text(text: str) -> str:
    """Make any text a :data:`PrintableText`: one line of valid Unicode, shortened if necessary."""
    line = replace_control_chars(" ".join(text.encode(errors="replace").decode().split()))
    return line if len(line) <= _MAX_PRINTABLE_CHARS else f"{line[: _MAX_PRINTABLE_CHARS - 3]}..."


def validate_member_url(url: str) -> str:
    """Return the URL if it is a valid peer or client URL: scheme, address and port, nothing else.

    Raises:
        ValueError: It is not.
    """
    if not _URL.fullmatch(url) or urlsplit(url).port == 0:  # urlsplit checks port and brackets
        raise ValueError("not the URL of a member")
    return url


def defuse_foreign_text(text: str) -> str:
    """Keep a text on one line, and take out its backticks, which mark the commands in our messages."""
    return to_single_line(text).replace("`", "'")


SafeName = Annotated[str, Field(pattern=r"^[A-Za-z0-9_][A-Za-z0-9._-]{0,252}$")]
MemberUrl = Annotated[str, AfterValidator(validate_member_url)]
SafeWord = Annotated[str, Field(pattern=r"^[A-Za-z0-9._:@+-]{0,100}$")]
VersionString = Annotated[str, Field(pattern=r"^[0-9]+\.[0-9]+\.[0-9]+([-+][A-Za-z0-9.+-]*)?$", max_length=100)]
#: An id of etcd.
HexId = Annotated[str, Field(pattern=r"^[0-9a-f]{1,16}$")]
#: Text that a user has typed. It is only displayed.
PrintableText = Annotated[str, Field(max_length=_MAX_PRINTABLE_CHARS, pattern=r"^[^\x00-\x1f\x7f-\x9f]*$")]
#: Text that a host or a member has chosen. Quote it in a command, and use ``format_yaml_value`` in a setting.
ForeignText = Annotated[str, AfterValidator(defuse_foreign_text)]
AbsolutePathOrEmpty = Annotated[str, Field(pattern=r"^(/[^\x00-\x1f\x7f]*)?$", max_length=4096)]
#: Counts, sizes and revisions.
UInt64 = Annotated[int, Field(ge=0, lt=1 << 64)]


#: Hosts answer at the same time, and each of their threads would build the same adapter.
_ADAPTER_LOCK = threading.Lock()


@functools.cache
def _get_adapter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def build_validated[T](kind: type[T], /, **values: Any) -> T:
    """Create a dataclass; each value is validated by the type of its field.

    Raises:
        ValueError: A value is invalid.
    """
    with _ADAPTER_LOCK:
        adapter = _get_adapter(cast(Any, kind))
    instance: T = adapter.validate_python(values)
    return instance


def unreadable_record_error(what: str, problem: object) -> InputError:
    """The error for a record that is not written, because its reader would reject it."""
    return InputError(
        f"{what} could not be read again: {describe_invalid_value(problem)}",
        state="it was not written",
        remedy="correct that value in the options or the cluster file, or on the host that it comes from",
    )


def describe_invalid_value(problem: object) -> str:
    """Which value is invalid, and why; without the value itself."""
    if not isinstance(problem, ValidationError):
        return str(problem)
    first_error = problem.errors(include_url=False, include_input=False)[0]
    return f"{'.'.join(str(part) for part in first_error['loc'])}: {first_error['msg']}"


@contextmanager
def translate_parse_errors(host: str, what: str = "the host's report") -> Iterator[None]:
    """Turn the errors of parsing a host's output in this block into one clear error.

    Args:
        what: Names the report in the error.

    Raises:
        CommandFailed: It is incomplete, or has another format or invalid values.
    """
    try:
        yield
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError) as error:
        detail = f" ({describe_invalid_value(error)})" if isinstance(error, ValidationError) else ""
        raise CommandFailed(
            f"{what} is damaged or incomplete{detail}",
            host=host,
            remedy="run again; if it happens again, check the programs on the host: an attacker may have replaced them",
        ) from error
