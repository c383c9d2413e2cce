"""Where the demo gets etcd: the official release, or else an installed etcd, or else Debian's package."""

import hashlib
import os
import re
import shutil
import subprocess
import tarfile
import tempfile
from io import BytesIO
from pathlib import Path

from deployments.cli.output import print_message
from tasks.base.config.etcd_defects import list_defects
from tasks.base.config.release import DEFAULT_ETCD_VERSION, RELEASES_VARIABLE, ReleaseSpec, default_release_source
from tasks.errors import ReleaseError
from tasks.machines.releases.debian_packages import unpack_debian_packages
from tasks.machines.releases.etcd_tools import ETCD_PRODUCT, fetch_etcd_release, worker_arch
from tasks.machines.releases.etcd_versions import ETCD_BINARIES, NEWEST_ETCD_VERSIONS, minor_version_of
from tasks.machines.releases.sources import download_release_file, list_release_sources

#: The packages of earlier releases of Debian have an etcd that can corrupt its data.
_DEBIAN_SUITE = "forky"
_DEBIAN_PACKAGES = ("etcd-server", "etcd-client")
_PACKED_SOURCE = "./release"  # relative to the demo's directory
_REMEDY = f"set {RELEASES_VARIABLE} to a mirror or a directory with etcd {DEFAULT_ETCD_VERSION}"


def choose_demo_release(root: Path) -> tuple[str, str]:
    """Get a current etcd into the demo's directory, and print where it comes from.

    Returns:
        Its version, and its source for the cluster file.

    Raises:
        ReleaseError: No current etcd is available on this machine.
    """
    source = default_release_source(os.environ)
    print_message(f"Downloading etcd {DEFAULT_ETCD_VERSION} ...")
    try:
        _download_release(source, root / "cache")
    except ReleaseError as error:
        print_message(error.message, "warning")
        version = _pack_installed_etcd(root / _PACKED_SOURCE) or _pack_debian_etcd(root / _PACKED_SOURCE)
        return version, _PACKED_SOURCE
    return DEFAULT_ETCD_VERSION, source


def _download_release(source: str, cache: Path) -> None:
    if source == "official":  # many networks block GitHub: don't wait for the retries of a download
        tarball = list_release_sources(ETCD_PRODUCT, source, DEFAULT_ETCD_VERSION, worker_arch())[0].tarball
        download_release_file(tarball, ETCD_PRODUCT.key, BytesIO(), probe=True, retry=False)
    fetch_etcd_release(ReleaseSpec(DEFAULT_ETCD_VERSION, source, None, cache), worker_arch())


def _pack_installed_etcd(target: Path) -> str | None:
    """Pack the etcd in ``PATH`` as a release; returns its version, or None if there is no current one."""
    program = shutil.which("etcd")
    if program is None:
        return None
    directory = Path(program).resolve().parent
    version = _read_current_version(directory)
    if version is None:
        print_message(f"{program} is not used: it is outdated, or etcdctl and etcdutl are not next to it.")
        return None
    print_message(f"Using etcd {version} from {directory} instead.")
    _pack_release(directory, version, target)
    return version


def _pack_debian_etcd(target: Path) -> str:
    """Pack Debian's etcd as a release; returns its version."""
    print_message(f"Downloading the etcd of Debian {_DEBIAN_SUITE} instead; nothing is installed ...")
    with tempfile.TemporaryDirectory(dir=target.parent) as work:
        try:
            files = unpack_debian_packages(Path(work), _DEBIAN_SUITE, _DEBIAN_PACKAGES, with_dependencies=False)
        except ReleaseError as error:
            raise ReleaseError("no current etcd is available", remedy=_REMEDY).caused_by(error) from error
        version = _read_current_version(files / "usr/bin")
        if version is None:
            raise ReleaseError("Debian's etcd is outdated, or does not run on this machine", remedy=_REMEDY)
        _pack_release(files / "usr/bin", version, target)
    return version


def _read_current_version(directory: Path) -> str | None:
    """The version of the etcd in a directory; None if it is outdated, does not run, or lacks its tools."""
    if not all((directory / name).is_file() for name in ETCD_BINARIES):
        return None
    result = subprocess.run([directory / "etcd", "--version"], capture_output=True, text=True, check=False)  # noqa: S603
    version_match = re.match(r"etcd Version: (\d+\.\d+\.\d+)$", result.stdout, re.MULTILINE)
    if version_match is None or minor_version_of(version := version_match[1]) not in NEWEST_ETCD_VERSIONS:
        return None
    # Packages are always some releases behind, and the demo has neither power cuts nor clients with permissions.
    return None if any(defect.kind == "corruption" for defect in list_defects(version)) else version


def _pack_release(directory: Path, version: str, target: Path) -> None:
    """Pack the programs in a directory like an official release, with its SHA256SUMS."""
    top_directory = ETCD_PRODUCT.top_directory(version, worker_arch())
    target.mkdir(exist_ok=True)
    tarball = target / ETCD_PRODUCT.tarball_name(version, worker_arch())
    with tarfile.open(tarball, "w:gz", compresslevel=1, dereference=True) as archive:
        for name in ETCD_BINARIES:
            archive.add(directory / name, f"{top_directory}/{name}")
    digest = hashlib.sha256(tarball.read_bytes()).hexdigest()
    (target / ETCD_PRODUCT.sums).write_text(f"{digest}  {tarball.name}\n")
