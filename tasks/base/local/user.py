"""The person who runs a command on this machine."""

import getpass
import os
import socket


def find_local_user() -> str:
    """Return the name of the user; under sudo, of the one who has called it. The id if there is no name."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except KeyError, OSError:  # no such user in the user database, as in some containers
        return str(os.getuid())


def describe_local_user() -> str:
    """Return user and machine, for a record: ``ops@bastion``."""
    return f"{find_local_user()}@{socket.gethostname()}"
