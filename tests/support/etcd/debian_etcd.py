"""etcd 3.4 as Debian packages it, unpacked without installing it."""

import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.lab import releases
from tests.lab.system import hold_file_lock, run_outside_lab

VERSION = "3.4.23"


def require_etcd_34() -> Path:
    """Return the directory with etcd and etcdctl 3.4; report the test as not run if they are unavailable."""
    return run_outside_lab(_obtain)


def _obtain() -> Path:
    target = releases.cache_dir() / "deb" / f"v{VERSION}"
    with hold_file_lock(releases.cache_dir() / "lock"):
        if not (target / "usr/bin/etcdctl").is_file():
            releases.cache_dir().mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=releases.cache_dir()) as work:
                argv = ["apt-get", "download", f"etcd-server={VERSION}*", f"etcd-client={VERSION}*"]
                try:
                    subprocess.run(argv, cwd=work, capture_output=True, check=True, timeout=120)
                    for package in Path(work).glob("*.deb"):
                        subprocess.run(["dpkg", "-x", package, f"{work}/root"], capture_output=True, check=True)
                except (OSError, subprocess.SubprocessError) as error:
                    pytest.skip(f"NOT RUN: Debian's etcd {VERSION} is not available here: {error}")
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(f"{work}/root", target)
    return target / "usr/bin"
