"""Programs from Debian packages of another release, unpacked and not installed. Needs apt and dpkg-deb, but no root."""

import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tasks.errors import ReleaseError
from tasks.machines.releases.debian_packages import unpack_debian_packages
from tests.lab.releases import cache_dir
from tests.lab.system import hold_file_lock


class PackagesUnavailable(Exception):
    """The packages are not available on this machine; the message says what was tried."""


def unpack_packages(name: str, suite: str, packages: Sequence[str], *, without_dependencies: bool = False) -> Path:
    """Return a directory in the tests' cache with these packages unpacked; download them if they are not cached.

    Args:
        name: The start of the directory's name; the suite is appended.
        suite: Debian release.
        without_dependencies: For programs that need only the C library.

    Raises:
        PackagesUnavailable: The packages can't be downloaded.
    """
    target = cache_dir() / f"{name}-{suite}"
    if target.is_dir():
        return target
    cache_dir().mkdir(parents=True, exist_ok=True)
    with hold_file_lock(cache_dir() / f"{name}.lock"):
        if not target.is_dir():
            words = " ".join(packages)
            print(f"tests: unpacking {words} from Debian {suite} into {target}, once", file=sys.stderr, flush=True)
            with tempfile.TemporaryDirectory(prefix=".work-", dir=cache_dir()) as work:
                try:
                    root = unpack_debian_packages(
                        Path(work), suite, packages, with_dependencies=not without_dependencies
                    )
                except ReleaseError as error:
                    raise PackagesUnavailable(f"no {words} from Debian {suite}: {error}") from error
                root.rename(target)
    return target
