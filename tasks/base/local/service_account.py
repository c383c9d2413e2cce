"""The account that ``service install`` creates."""

import os
import pwd

ACCOUNT_NAME = "etcd-flows"


def is_service_account() -> bool:
    """Whether this process runs as the service."""
    try:
        return pwd.getpwnam(ACCOUNT_NAME).pw_uid == os.geteuid()
    except KeyError:
        return False
