"""References to secrets, and their values, which are read as late as possible."""

import errno
import os
import stat
from collections.abc import Callable, Mapping
from contextvars import copy_context
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NoReturn

from tasks.errors import InputError

MAX_SECRET_BYTES = 64 * 1024

SecretBlockReader = Callable[[str], str]
_block_reader: SecretBlockReader | None = None


@dataclass(frozen=True)
class SecretRef:
    """Where to find a secret: ``env:NAME``, ``file:/path`` or ``block:type/name``. Contains no secret itself."""

    kind: Literal["env", "file", "block"]
    name: str

    def __str__(self) -> str:
        return f"{self.kind}:{self.name}"


class Secret:
    """A value that only :meth:`reveal` returns: hidden in str, repr and tracebacks; can't be pickled or copied."""

    __slots__ = ("__value",)

    def __init__(self, value: str) -> None:
        self.__value = value

    def reveal(self) -> str:
        """Return the value; pass it directly to the code that needs it."""
        return self.__value

    def __repr__(self) -> str:
        return "Secret(hidden)"

    def __str__(self) -> str:
        return "(hidden)"

    def __reduce__(self) -> NoReturn:
        # Prefect stores results and parameters pickled.
        raise TypeError("a Secret is never stored; pass its SecretRef and resolve it where it is used")


def set_secret_block_reader(reader: SecretBlockReader | None) -> None:
    """Set the function that reads ``block:`` references. It always runs in this context, which has Prefect's settings.

    Args:
        reader: Takes the text after ``block:`` and returns the value. None: blocks can't be read here.
    """
    global _block_reader
    context = copy_context()
    _block_reader = reader and (lambda name: context.copy().run(reader, name))


def resolve_secret(reference: SecretRef, environ: Mapping[str, str] = os.environ) -> Secret:
    """Read a secret.

    Args:
        reference: The reference; files have absolute paths, as the cluster file's loader makes them.

    Returns:
        The secret, without a file's byte order mark and last newline.

    Raises:
        InputError: The secret is missing, empty, unreadable, or in a file that every user can read. The message
            contains the reference only.
    """
    if reference.kind == "env":
        value = environ.get(reference.name)
        if value is None:
            remedy = f"set {reference.name} for the process that runs the flow"
            raise _secret_error(reference, "the environment variable is not set", remedy)
    elif reference.kind == "file":
        value = _read_secret_file(reference)
    else:
        value = _read_secret_block(reference)
    if not value:
        raise _secret_error(reference, "it is empty", "put the secret there")
    return Secret(value)


def _secret_error(reference: SecretRef, reason: str, remedy: str) -> InputError:
    return InputError(f"the secret {reference} cannot be used: {reason}", remedy=remedy)


def read_regular_file(path: str | Path, max_bytes: int) -> tuple[bytes, int]:
    """Return the content and mode of a regular file. Never blocks on a pipe, or reads an endless device.

    Raises:
        OSError: It can't be read, is not a regular file, or is larger than ``max_bytes`` bytes.
    """
    try:
        # Opening a pipe would wait for a writer; O_NONBLOCK does not. Mode and content are those of the one open file.
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK), "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            if not stat.S_ISREG(mode):
                raise OSError(errno.EINVAL, "not a regular file")
            data = file.read(max_bytes + 1)
    except ValueError:
        raise OSError(errno.EINVAL, "not a path") from None
    if len(data) > max_bytes:
        raise OSError(errno.EFBIG, f"larger than {max_bytes >> 10} KiB")
    return data, mode


def _read_secret_file(reference: SecretRef) -> str:
    try:
        data, mode = read_regular_file(reference.name, MAX_SECRET_BYTES)
        text = data.decode("utf-8-sig")
    except OSError as error:
        remedy = "check the path (relative paths start at the cluster file's directory) and the file's permissions"
        raise _secret_error(reference, error.strerror or "unreadable", remedy) from None
    except UnicodeDecodeError:
        # The error is not chained: the decoding error contains the bytes.
        raise _secret_error(reference, "the file is not UTF-8 text", "save the file as UTF-8") from None
    if mode & stat.S_IROTH:
        remedy = f"chmod 600 {reference.name}; if Kubernetes or Docker mounts it, set defaultMode or mode to 0440 there"
        raise _secret_error(reference, "every user on this machine can read the file", remedy)
    return text.removesuffix("\n").removesuffix("\r")


def _read_secret_block(reference: SecretRef) -> str:
    if _block_reader is None:
        raise _secret_error(
            reference, "Prefect blocks can be read only within a flow run", "run the flow, or use env: or file:"
        )
    try:
        value = _block_reader(reference.name)
    except InputError:
        raise
    except Exception as error:  # noqa: BLE001 - any error may contain the value in its text; only its type is reported
        cause = type(error).__name__
    else:
        if isinstance(value, str):
            return value
        cause = "no text in it"
    raise _secret_error(reference, f"the block could not be read ({cause})", "check its name: prefect block ls")
