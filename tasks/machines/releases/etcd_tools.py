"""Fetches etcd's releases to the worker, and provides its programs there: to read snapshots, never to serve."""

import os
import platform
import shutil
import tarfile
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from io import BytesIO
from pathlib import Path

from tasks.base.config.release import RELEASE_ARCH_BY_MACHINE, ReleaseSpec
from tasks.base.local.file_locks import hold_lock_file
from tasks.errors import InputError, ReleaseError
from tasks.machines.releases.etcd_versions import (
    ETCD_BINARIES,
    NEWEST_ETCD_VERSIONS,
    minor_version_of,
    parse_version,
    version_features,
)
from tasks.machines.releases.fetch import (
    BinaryInfo,
    CachedRelease,
    ReleaseRequest,
    compute_file_sha256,
    fetch_product_release,
    find_release_checksum,
    get_pinned_checksum,
)
from tasks.machines.releases.sources import ReleaseProduct, download_release_tarball, list_release_sources

ETCD_PRODUCT = ReleaseProduct(
    name="etcd",
    key="etcd",
    page="https://github.com/etcd-io/etcd/releases/download",
    tree="v{version}",
    stem="etcd-v{version}-linux-{arch}",
    sums="SHA256SUMS",
    programs=ETCD_BINARIES,
    machines={"amd64": 62, "arm64": 183, "ppc64le": 21, "s390x": 22, "riscv64": 243},
)


def fetch_etcd_release(release: ReleaseSpec, arch: str) -> CachedRelease:
    """As :func:`tasks.machines.releases.fetch.fetch_product_release`, for etcd.

    Raises:
        InputError: The version is not supported.
    """
    return fetch_product_release(
        ETCD_PRODUCT, replace(release, version=version_features(release.version).version), arch
    )


def list_cached_releases(release: ReleaseSpec, version: str) -> list[Path]:
    """Return the tarballs of a version in the cache, for all architectures; ``*`` stands for any version."""
    return sorted(release.cache.glob(f"[!.]*/etcd-v{version}-linux-*.tar.gz"))  # interrupted downloads are hidden


def locate_etcd_release(release: ReleaseSpec) -> str:
    """Say where this machine has a release, or would get it. Only the beginning of a tarball is downloaded.

    Raises:
        ReleaseError: It is not available.
    """
    request = ReleaseRequest(ETCD_PRODUCT, release.version, worker_arch())
    if release.version_set:
        get_pinned_checksum(release, request)
    if tarballs := list_cached_releases(release, release.version):
        return f"{', '.join(tarball.name for tarball in tarballs)} is in {release.cache}"
    sources = list_release_sources(ETCD_PRODUCT, release.source, release.version, worker_arch())
    if not release.pins:
        sources = (find_release_checksum(sources, request)[0],)
    return download_release_tarball(sources, BytesIO(), probe=True).redacted_tarball


@dataclass(frozen=True)
class LocalEtcdBinaries:
    """The programs of one release for this machine, in one directory."""

    version: str
    directory: Path

    @property
    def etcd(self) -> Path:
        """The server."""
        return self.directory / "etcd"

    @property
    def etcdctl(self) -> Path:
        """The client."""
        return self.directory / "etcdctl"

    @property
    def etcdutl(self) -> Path:
        """The tool for data on the disk."""
        return self.directory / "etcdutl"


def release_for_snapshot(release: ReleaseSpec, etcd_version: str) -> ReleaseSpec:
    """The release whose tools can read a snapshot: of its own minor version, which may differ from the cluster's. Pure.

    If the cluster file sets no version, it is exactly the version of the snapshot: that one was available when the
    cluster was created, while a mirror may not have a newer default yet.

    Args:
        etcd_version: Version that created the snapshot; empty if unknown. Snapshots older than all supported versions
            are read by the oldest of them.
    """
    try:
        snapshot_minor, cluster_minor = parse_version(etcd_version)[:2], parse_version(release.version)[:2]
    except InputError:
        return release
    minor_version = minor_version_of(etcd_version)
    if not release.version_set and minor_version in NEWEST_ETCD_VERSIONS:
        return replace(release, version=etcd_version)
    if snapshot_minor == cluster_minor or (
        minor_version not in NEWEST_ETCD_VERSIONS and snapshot_minor > cluster_minor
    ):
        return release
    oldest_supported = NEWEST_ETCD_VERSIONS[min(NEWEST_ETCD_VERSIONS)]
    return replace(release, version=NEWEST_ETCD_VERSIONS.get(minor_version, oldest_supported))


def worker_arch() -> str:
    """The architecture of this machine, as in the names of etcd's releases."""
    return RELEASE_ARCH_BY_MACHINE.get(platform.machine(), platform.machine())


def ensure_local_etcd_binaries(release: ReleaseSpec) -> LocalEtcdBinaries:
    """The programs of a release for this machine; fetched and unpacked into the cache if they are not there.

    Raises:
        ReleaseError: The release is not available, or can't be unpacked.
    """
    return unpack_local_etcd_binaries(fetch_etcd_release(release, worker_arch()))


def unpack_local_etcd_binaries(cached_release: CachedRelease) -> LocalEtcdBinaries:
    """The second half of :func:`ensure_local_etcd_binaries`, for a release that was just fetched and verified."""
    bin_dir = cached_release.tarball.parent / "bin"
    try:
        bin_dir.mkdir(exist_ok=True)
        with hold_lock_file(bin_dir / ".lock"):
            binaries = {name: cached_release.binaries[name] for name in ETCD_BINARIES}
            if not all(_has_checksum(bin_dir / name, info) for name, info in binaries.items()):
                _unpack_binaries(cached_release, bin_dir, binaries)
    except OSError as error:
        raise ReleaseError(
            f"etcd {cached_release.version} can't be unpacked into {bin_dir}: {error.strerror or error}",
            remedy="free up disk space there, or choose another directory: etcd.release.cache in the cluster file",
        ) from error
    return LocalEtcdBinaries(cached_release.version, bin_dir)


def _has_checksum(path: Path, info: BinaryInfo) -> bool:
    return path.is_file() and path.stat().st_size == info.size and compute_file_sha256(path) == info.sha256


def _unpack_binaries(cached_release: CachedRelease, bin_dir: Path, binaries: Mapping[str, BinaryInfo]) -> None:
    with tarfile.open(cached_release.tarball, "r:gz") as archive:
        for name, info in binaries.items():
            content = archive.extractfile(info.member)
            handle, partial_path = tempfile.mkstemp(prefix=".part-", dir=bin_dir)
            with os.fdopen(handle, "wb") as file:
                if content is not None:
                    shutil.copyfileobj(content, file)
                os.fchmod(file.fileno(), 0o755)
            Path(partial_path).replace(bin_dir / name)
