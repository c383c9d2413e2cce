"""The account that ``service install`` creates."""

import os
import pwd
from pathlib import Path

ACCOUNT_NAME = "etcd-flows"
#: The variables of its unit. Only root can write it, and only root and the account can read it.
SECRETS_FILE = Path("/etc/etcd-flows/secrets.env")


def is_service_account() -> bool:
    """Whether this process runs as the service."""
    try:
        return pwd.getpwnam(ACCOUNT_NAME).pw_uid == os.geteuid()
    except KeyError:
        return False
