"""The one place for temporary files that may be as large as a database."""

import os
from pathlib import Path


def get_scratch_parent() -> Path:
    """Return ``$TMPDIR``, or else /var/tmp. Python's default, /tmp, is in memory on many systems."""
    return Path(os.environ.get("TMPDIR") or "/var/tmp").absolute()  # noqa: S108 - all that is made there is private
