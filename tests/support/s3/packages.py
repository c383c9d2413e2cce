"""Ceph's radosgw, mon and osd from Debian packages, unpacked below the tests' cache and not installed.

Needs apt and dpkg-deb, but no root. Run as a script to fill the cache: ``python -m tests.support.s3.packages``.
"""

import os
import platform
import sys
from pathlib import Path

from tests.lab.debian import PackagesUnavailable, unpack_packages

SUITE = os.environ.get("ETCD_FLOWS_S3_SUITE", "forky")
PACKAGES = ("radosgw", "ceph-mon", "ceph-osd")
_MACHINES = {
    "x86_64": ("x86_64-linux-gnu", "ld-linux-x86-64.so.2"),
    "aarch64": ("aarch64-linux-gnu", "ld-linux-aarch64.so.1"),
}


class S3Unavailable(Exception):
    """No S3 server is available on this machine; the message says what was tried."""


def library_dir(root: Path) -> tuple[Path, Path]:
    """Return the directory with the libraries and the dynamic linker of an unpacked system."""
    triplet, linker = _MACHINES.get(platform.machine(), ("", ""))
    return root / "usr/lib" / triplet, root / "usr/lib" / triplet / linker


def ensure_ceph() -> Path:
    """Return the root directory of the unpacked packages; download them (150 MB, 30 s) if they are not cached.

    Raises:
        S3Unavailable: It is not available here.
    """
    if platform.machine() not in _MACHINES:
        raise S3Unavailable(f"Debian has no Ceph for {platform.machine()}")
    try:
        return unpack_packages("ceph", SUITE, PACKAGES)
    except PackagesUnavailable as error:
        raise S3Unavailable(str(error)) from error


if __name__ == "__main__":
    try:
        print(ensure_ceph())
    except S3Unavailable as problem:
        sys.exit(f"s3: {problem}")
