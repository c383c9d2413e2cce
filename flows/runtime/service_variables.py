"""The service reads its secrets anew for each run, so that a new one needs no restart."""

import os
from contextlib import suppress

from tasks.base.local.service_account import SECRETS_FILE, is_service_account
from tasks.base.proxy import PROXY_VARIABLES
from tasks.machines.hosts.env_file import parse_env_file


def needs_restart(variable: str) -> bool:
    """Whether a variable is about the server or the worker, which read it only when they start, and adapt it."""
    return variable in (*PROXY_VARIABLES, "no_proxy", "NO_PROXY") or variable.startswith(("PREFECT_", "SSL_CERT_"))


def load_service_variables() -> None:
    """As the service, update the environment. If the file can't be read, the values from the unit's start stay."""
    if is_service_account():
        with suppress(OSError, ValueError):
            variables = parse_env_file(SECRETS_FILE.read_text())
            os.environ.update({name: value for name, value in variables.items() if not needs_restart(name)})
