"""Unpack packages of a Debian release into a directory, for the demo and for tests. Needs apt, but no root.

Nothing is installed, and no script of a package runs. apt verifies the packages with Debian's keys.
"""

import os
import pwd
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tasks.errors import ReleaseError

_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_COMMAND_SECONDS = 900.0
_REMEDY = "use a machine with Debian, on which `apt-get update` works"


def unpack_debian_packages(work: Path, suite: str, packages: Sequence[str], *, with_dependencies: bool) -> Path:
    """Download packages from this machine's Debian mirror, and unpack them.

    Args:
        work: An empty directory for apt's files and the result.
        suite: The Debian release, such as ``trixie``; it need not be that of this machine.
        with_dependencies: False for programs that need only the C library.

    Returns:
        The directory in ``work`` that has the packages' files, as ``/`` would after an installation.

    Raises:
        ReleaseError: This machine has no apt for Debian, or the packages can't be downloaded.
    """
    if not _KEYRING.is_file():
        raise ReleaseError(f"Debian's packages can't be verified: {_KEYRING} is missing", remedy=_REMEDY)
    apt = ("env", f"APT_CONFIG={_configure_private_apt(work, suite)}", "apt-get", "-qq")
    archives = work / "cache/archives"
    # By default, an index that can't be downloaded is only a warning, and its packages then seem not to exist.
    _run_program(work, *apt, "update", "--option", "APT::Update::Error-Mode=any")
    if with_dependencies:
        _run_program(work, *apt, "install", "--yes", "--download-only", *packages)
    else:
        _run_program(archives, *apt, "download", *packages)
    root = work / "root"
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    # `dpkg-deb --extract` would replace these links by directories.
    extract = 'dpkg-deb --fsys-tarfile "$1" | tar -x --keep-directory-symlink --no-same-owner'
    for package in sorted(archives.glob("*.deb")):
        _run_program(root, "bash", "-o", "pipefail", "-c", extract, "bash", str(package))
    for unused in ("doc", "man", "locale"):
        shutil.rmtree(root / "usr/share" / unused, ignore_errors=True)
    return root


def _configure_private_apt(work: Path, suite: str) -> Path:
    """Write the configuration of an apt that does not use this machine's lists, cache or status; returns its path."""
    for directory in ("etc/preferences.d", "etc/apt.conf.d", "etc/sources.list.d", "state/lists/partial"):
        (work / directory).mkdir(parents=True)
    (work / "cache/archives/partial").mkdir(parents=True)
    (work / "status").touch()
    # A mirror's index of testing may have expired; its signature is still checked.
    options = f"signed-by={_KEYRING} check-valid-until=no"
    (work / "etc/sources.list").write_text(f"deb [{options}] {_find_debian_mirror(work)} {suite} main\n")
    user = pwd.getpwuid(os.geteuid()).pw_name
    configuration = work / "apt.conf"
    configuration.write_text(
        f'Dir::Etc "{work}/etc"; Dir::Etc::sourcelist "{work}/etc/sources.list";\n'
        f'Dir::Etc::sourceparts "{work}/etc/sources.list.d"; Dir::State "{work}/state";\n'
        f'Dir::State::status "{work}/status"; Dir::Cache "{work}/cache"; APT::Sandbox::User "{user}";\n'
        'APT::Install-Recommends "0"; Acquire::Languages "none"; Acquire::Retries "3"; Debug::NoLocking "1";\n'
    )
    return configuration


def _find_debian_mirror(work: Path) -> str:
    # --no-release-info: also on a new machine, where `apt-get update` has never run.
    sites = _run_program(work, "apt-get", "indextargets", "--no-release-info", "--format", "$(SITE)").split()
    for site in sites:
        if site.rstrip("/").endswith("/debian"):
            return site
    raise ReleaseError("apt knows no mirror of Debian", remedy=_REMEDY)


def _run_program(directory: Path, *words: str) -> str:
    try:
        result = subprocess.run(  # noqa: S603 - this machine's apt
            words, cwd=directory, capture_output=True, text=True, timeout=_COMMAND_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ReleaseError(f"could not get Debian's packages: {error}", remedy=_REMEDY) from error
    if result.returncode != 0:
        raise ReleaseError(f"could not get Debian's packages: {result.stderr.strip()[-400:]}", remedy=_REMEDY)
    return result.stdout
