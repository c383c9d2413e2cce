"""Programs from conda-forge, in the tests' cache. Needs micromamba, but no root."""

import shutil
from pathlib import Path

from tests.lab.releases import cache_dir
from tests.lab.system import LabError, hold_file_lock, run


class CondaUnavailable(Exception):
    """The packages are not available on this machine; the message says what was tried."""


def install_programs(name: str, *packages: str) -> Path:
    """Return the directory with the programs of these packages; download them if they are not cached.

    Args:
        name: The name of the directory in the cache.
        packages: Such as ``rclone=1.73.3``.

    Raises:
        CondaUnavailable: They can't be downloaded.
    """
    target = cache_dir() / name
    cache_dir().mkdir(parents=True, exist_ok=True)
    with hold_file_lock(cache_dir() / "conda.lock"):
        if not target.is_dir():
            if shutil.which("micromamba") is None:
                raise CondaUnavailable(f"micromamba, which downloads {name}, is not in PATH")
            work = target.with_name(f".{name}.new")
            shutil.rmtree(work, ignore_errors=True)
            try:
                run("micromamba", "create", "-qy", "-p", work, "-c", "conda-forge", *packages, timeout=900)
            except LabError as error:
                raise CondaUnavailable(f"no {name}: {str(error)[-400:]}") from error
            work.rename(target)
    return target / "bin"
