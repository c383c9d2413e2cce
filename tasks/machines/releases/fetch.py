"""Get a release onto the worker: verify its SHA-256, inspect its content, cache it.

The cache has one directory for each verified tarball, named after its SHA-256, and a small record for each release with
the checksum from its checksum file. So a second run needs no network. Tarballs are verified again before use.
"""

import contextlib
import hashlib
import json
import re
import struct
import tarfile
import tempfile
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import IO

from pydantic_core import from_json

from tasks.base.config.ownership import describe_foreign_control
from tasks.base.config.release import ReleaseSpec
from tasks.base.local.file_locks import hold_lock_file
from tasks.base.output.progress import ProgressMeter
from tasks.errors import ReleaseError
from tasks.machines.releases.sources import (
    ReleaseProduct,
    TarballSource,
    download_release_tarball,
    list_release_sources,
    read_release_checksums,
)

_CHUNK_BYTES = 1 << 20


@dataclass(frozen=True)
class ReleaseRequest:
    """The release to get."""

    product: ReleaseProduct
    version: str
    arch: str

    @property
    def tarball_name(self) -> str:
        """File name of the tarball."""
        return self.product.tarball_name(self.version, self.arch)

    @property
    def checksum_file_name(self) -> str:
        """Name of the checksum file next to it."""
        return self.product.checksum_file_name(self.tarball_name)

    @property
    def pin_setting(self) -> str:
        """Key in the cluster file that pins its checksum."""
        return f"{self.product.key}.release.sha256"


@dataclass(frozen=True)
class CachedRelease:
    """A verified release on the worker's disk."""

    version: str
    arch: str
    tarball: Path  # in the cache; its checksum is ``sha256``
    sha256: str
    binaries: Mapping[str, BinaryInfo]  # the programs in it, by name


def fetch_product_release(product: ReleaseProduct, release: ReleaseSpec, arch: str) -> CachedRelease:
    """Get the release for one architecture, from the cache or from its source.

    Raises:
        ReleaseError: The release is not available, has no checksum, or does not match it. No host was changed.
    """
    if arch not in product.machines:
        raise ReleaseError(
            f"{product.name} is not released for {arch}",
            remedy=f"use hosts with one of {', '.join(sorted(product.machines))}",
        )
    try:
        release.cache.mkdir(parents=True, exist_ok=True, mode=0o755)
        if problem := describe_foreign_control(release.cache):
            raise ReleaseError(
                f"no program is taken from the cache {release.cache}, since {problem}",
                remedy=f"run this as its owner, or set {product.key}.release.cache to a directory of your own",
            )
        with hold_lock_file(release.cache / f".lock-{product.top_directory(release.version, arch)}"):
            return _fetch_under_lock(release, ReleaseRequest(product, release.version, arch))
    except OSError as error:
        raise ReleaseError(
            f"the cache {release.cache} can't be used: {error.strerror or error}",
            remedy="free up disk space there, or choose another directory: "
            f"{product.key}.release.cache in the cluster file",
        ) from error


def get_pinned_checksum(release: ReleaseSpec, request: ReleaseRequest) -> str:
    """The pinned SHA-256 of the tarball, in hex; empty if the cluster file pins no version of this product.

    Raises:
        ReleaseError: It pins only other versions. Whoever pins one does not trust the source's checksum files.
    """
    pinned = release.pinned_sha256(request.arch)
    if release.pins and not pinned:
        product = request.product
        official_sums = f"{product.search_locations(product.page, request.version)[0]}/{product.sums}"
        raise ReleaseError(
            f"{product.name} {request.version} for {request.arch} is needed, but only {', '.join(release.pins)} "
            "can be verified with a pinned checksum",
            remedy=f"add `{request.version}/{request.arch}: CHECKSUM` below {request.pin_setting} in the cluster file, "
            f"with the checksum of {request.tarball_name} in {official_sums}",
        )
    return pinned


def _fetch_under_lock(release: ReleaseSpec, request: ReleaseRequest) -> CachedRelease:
    sources = list_release_sources(request.product, release.source, request.version, request.arch)
    record, pinned = _checksum_record_path(release, request), get_pinned_checksum(release, request)
    # The checksum file of a local directory can always be read, so it is used instead of the recorded checksum.
    known_sha256 = pinned or ("" if sources[0].local else _read_recorded_checksum(record))
    if known_sha256 and (cached := _find_in_cache(release.cache, known_sha256, request)):
        return cached
    if pinned:  # then no checksum file is needed: the first place that has the tarball is used
        return _download_into_cache(release.cache, sources, pinned, request)
    source, expected = find_release_checksum(sources, request)
    cached_release = _find_in_cache(release.cache, expected, request)
    cached_release = cached_release or _download_into_cache(
        release.cache, (source,), expected, request, source.redacted_checksum_file
    )
    record.write_text(json.dumps({"version": request.version, "arch": request.arch, "sha256": expected}))
    return cached_release


def _checksum_record_path(release: ReleaseSpec, request: ReleaseRequest) -> Path:
    source = hashlib.sha256(release.source.encode()).hexdigest()[:12]
    return release.cache / f"{request.product.top_directory(request.version, request.arch)}-{source}.json"


def _read_recorded_checksum(record: Path) -> str:
    """The recorded checksum; empty if there is none, or the record is incomplete because a run was killed."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        text = from_json(record.read_text())["sha256"]
        return text if re.fullmatch(r"[0-9a-f]{64}", text) else ""
    return ""


def find_release_checksum(sources: Sequence[TarballSource], request: ReleaseRequest) -> tuple[TarballSource, str]:
    """Return the first source that has a checksum file, and the tarball's SHA-256 in that file, in hex.

    Raises:
        ReleaseError: No source has a checksum file, or that file has no line for the tarball.
    """
    for source in sources:
        checksums = read_release_checksums(source)
        if checksums is None:
            continue
        if (expected := checksums.get(source.name)) is not None:
            return source, expected
        raise ReleaseError(
            f"{source.redacted_checksum_file} has no line for {source.name}",
            remedy=f"add that line, or pin the sum of linux-{request.arch}: {request.pin_setting} in the cluster file",
        )
    raise ReleaseError(
        f"no checksum found for {request.product.name} {request.version} for {request.arch}: no "
        + " and no ".join(source.redacted_checksum_file for source in sources),
        remedy=(
            f"put {request.tarball_name} there, with the release's {request.checksum_file_name}; instead of that file, "
            f"you can set {request.pin_setting} in the cluster file"
        ),
    )


def _find_in_cache(cache: Path, sha256: str, request: ReleaseRequest) -> CachedRelease | None:
    """The cached release with that checksum; None if there is none. A corrupt tarball is deleted."""
    tarball = cache / sha256 / request.tarball_name
    if not tarball.is_file():
        return None
    if compute_file_sha256(tarball) != sha256:
        tarball.unlink()
        (tarball.parent / "binaries.json").unlink(missing_ok=True)
        return None
    return CachedRelease(
        request.version, request.arch, tarball, sha256, _list_binaries(tarball.parent, tarball, request)
    )


def _list_binaries(cache_dir: Path, tarball: Path, request: ReleaseRequest) -> Mapping[str, BinaryInfo]:
    """The programs in a tarball. They are recorded in the cache, since reading a tarball takes a while."""
    record = cache_dir / "binaries.json"
    with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):
        return {name: BinaryInfo(**info) for name, info in from_json(record.read_text()).items()}
    binaries = inspect_release_tarball(request.product, tarball, request.version, request.arch)
    record.write_text(json.dumps({name: asdict(info) for name, info in binaries.items()}))
    return binaries


def _download_into_cache(
    cache: Path,
    sources: Sequence[TarballSource],
    expected: str,
    request: ReleaseRequest,
    checksum_file: str = "",
) -> CachedRelease:
    """Copy the tarball from the first place that has it, verify it, and add it to the cache.

    Args:
        checksum_file: Source of the expected checksum; empty if it is pinned in the cluster file.
    """
    with tempfile.TemporaryDirectory(prefix=".part-", dir=cache) as folder:
        partial = Path(folder) / request.tarball_name
        with (
            partial.open("wb") as file,
            ProgressMeter(f"downloading {request.product.name} {request.version}") as meter,
        ):
            source = download_release_tarball(sources, file, meter)
        actual = compute_file_sha256(partial)
        if actual != expected:
            url, checksum_file_name = (
                request.product.search_locations(request.product.page, request.version)[0],
                request.checksum_file_name,
            )
            remedy = (
                f"get the release again: {url}/{request.tarball_name}, and {checksum_file_name} next to it; "
                "if they still differ, "
                "one of them was modified, or is for another version or architecture"
                if checksum_file
                else f"compare {request.pin_setting} with {url}/{checksum_file_name}, and correct it only if it "
                "differs. Otherwise the tarball was modified or damaged: get it again"
            )
            raise ReleaseError(
                f"{source.redacted_tarball} has the wrong SHA-256: {actual}; "
                f"expected by {checksum_file or f'the pinned {request.pin_setting}'}: {expected}",
                state="its temporary copy was deleted; no host was touched",
                remedy=remedy,
            )
        cache_dir = cache / expected
        cache_dir.mkdir(exist_ok=True)
        binaries = _list_binaries(cache_dir, partial, request)
        tarball = partial.replace(cache_dir / request.tarball_name)
    return CachedRelease(request.version, request.arch, tarball, expected, binaries)


def compute_file_sha256(path: Path) -> str:
    """The SHA-256 of a file in the cache, in hex. A run needs it often, and reads it again only if changed."""
    status = path.stat()
    return _hash_file(path, status.st_ino, status.st_size, status.st_ctime_ns)


@lru_cache(maxsize=32)
def _hash_file(path: Path, *_identity: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


_ELF_MAGIC = b"\x7fELF"
_ELF_HEADER_BYTES = 20


@dataclass(frozen=True)
class BinaryInfo:
    """A program in a release."""

    sha256: str
    size: int
    member: str  # its path inside the tarball


def inspect_release_tarball(
    product: ReleaseProduct, tarball: Path, version: str, arch: str
) -> Mapping[str, BinaryInfo]:
    """Find the product's programs for an architecture in a tarball, without writing to disk.

    Raises:
        ReleaseError: The file is not a tarball, contains unsafe paths, lacks a program, or is for another version or
            architecture.
    """
    binaries: dict[str, BinaryInfo] = {}
    try:
        with tarfile.open(tarball, "r|gz") as archive:
            for member in archive:
                path = _parse_member_path(member.name, tarball)
                is_program = product.is_program(path.parts) and member.isfile()
                if is_program and (content := archive.extractfile(member)) is not None:
                    _check_top_directory(product, path, version, arch, tarball)
                    binaries[path.name] = _inspect_binary(product, content, member, arch, tarball)
    except (tarfile.TarError, zlib.error, EOFError, OSError) as error:
        raise ReleaseError(
            f"{tarball} can't be read as a .tar.gz ({error or type(error).__name__})",
            remedy="get the release again; a web page saved under that name is the usual cause",
        ) from error
    missing = [name for name in product.programs if name not in binaries]
    if missing:
        raise ReleaseError(
            f"{tarball} does not contain {', '.join(missing)}",
            remedy=f"use the release tarball of {product.name} {version} as published",
        )
    return binaries


def _parse_member_path(name: str, tarball: Path) -> PurePosixPath:
    path = PurePosixPath(name)
    if path.is_absolute() or ".." in path.parts:
        raise ReleaseError(
            f"{tarball} has the unsafe path {name!r} in it",
            state="nothing was unpacked",
            remedy="do not use it",
        )
    return path


def _check_top_directory(product: ReleaseProduct, path: PurePosixPath, version: str, arch: str, tarball: Path) -> None:
    """Check the top-level directory, which identifies the release. A tarball without one is accepted."""
    expected = product.top_directory(version, arch)
    accepted = {expected, *(name.format(version=version) for name in product.other_top_directories)}
    top = path.parts[0] if len(path.parts) > 1 else expected
    if top.startswith(product.stem.partition("{")[0]) and top not in accepted:
        raise ReleaseError(
            f"{tarball} contains {top}, expected {expected}",
            remedy=f"correct {product.key}.version or the source of the release",
        )


def _inspect_binary(
    product: ReleaseProduct, content: IO[bytes], member: tarfile.TarInfo, arch: str, tarball: Path
) -> BinaryInfo:
    header = content.read(_ELF_HEADER_BYTES)
    _check_architecture(product, header, member.name, arch, tarball)
    digest = hashlib.sha256(header)
    while chunk := content.read(_CHUNK_BYTES):
        digest.update(chunk)
    return BinaryInfo(digest.hexdigest(), member.size, member.name)


def _check_architecture(product: ReleaseProduct, header: bytes, name: str, arch: str, tarball: Path) -> None:
    if len(header) < _ELF_HEADER_BYTES or not header.startswith(_ELF_MAGIC):
        raise ReleaseError(f"{name} in {tarball} is not a Linux program", remedy="use the linux tarball of the release")
    byte_order = ">" if header[5] == 2 else "<"
    (machine,) = struct.unpack(f"{byte_order}H", header[18:20])
    if machine != product.machines[arch]:
        names = {number: arch_name for arch_name, number in product.machines.items()}
        raise ReleaseError(
            f"{name} in {tarball} is built for {names.get(machine, f'machine {machine}')}, the hosts are {arch}",
            remedy=f"use the linux-{arch} tarball",
        )
