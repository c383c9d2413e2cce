"""Get a release onto the worker: verify its SHA-256, inspect its content, cache it.

The cache has one directory for each verified tarball, named after its SHA-256, and a small record for each release with
the checksum from its checksum file. So a second run needs no network. Tarballs are verified again before use.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import re
import struct
import tarfile
import tempfile
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path, PurePosixPath
from typing import IO

from tasks.config.release import ReleaseSpec
from tasks.errors import ReleaseError
from tasks.output.progress import emit
from tasks.output.units import format_size
from tasks.releases.sources import (
    ReleaseProduct,
    ReleaseProgressCallback,
    TarballSource,
    download_release_tarball,
    ignore_progress,
    list_release_sources,
    read_release_checksums,
)

_CHUNK = 1 << 20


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


def fetch_product_release(
    product: ReleaseProduct, release: ReleaseSpec, arch: str, progress: ReleaseProgressCallback = ignore_progress
) -> CachedRelease:
    """Get the release for one architecture, from the cache or from its source.

    Args:
        progress: Called with the bytes done and the total (None if the source does not report it).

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
        with (release.cache / f".lock-{product.top_directory(release.version, arch)}").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            return _fetch(release, ReleaseRequest(product, release.version, arch), progress)
    except OSError as error:
        raise ReleaseError(
            f"the cache {release.cache} can't be used: {error.strerror or error}",
            remedy="free up disk space there, or choose another directory: "
            f"{product.key}.release.cache in the cluster file",
        ) from error


def _fetch(release: ReleaseSpec, wanted: ReleaseRequest, progress: ReleaseProgressCallback) -> CachedRelease:
    places = list_release_sources(wanted.product, release.source, wanted.version, wanted.arch)
    record, pinned = _record_path(release, wanted), (release.sha256 or "").lower()
    # The checksum file of a local directory can always be read, so it is used instead of the recorded checksum.
    known = pinned or ("" if places[0].local else _recorded(record))
    if known and (cached := _from_cache(release.cache, known, wanted)):
        return cached
    if pinned:  # then no checksum file is needed: the first place that has the tarball is used
        return _store(release.cache, places, pinned, wanted, progress)
    place, expected = find_release_checksum(places, wanted)
    local = _from_cache(release.cache, expected, wanted)
    local = local or _store(release.cache, (place,), expected, wanted, progress, place.redacted_checksum_file)
    record.write_text(json.dumps({"version": wanted.version, "arch": wanted.arch, "sha256": expected}))
    return local


def _record_path(release: ReleaseSpec, wanted: ReleaseRequest) -> Path:
    source = hashlib.sha256(release.source.encode()).hexdigest()[:12]
    return release.cache / f"{wanted.product.top_directory(wanted.version, wanted.arch)}-{source}.json"


def _recorded(record: Path) -> str:
    """The recorded checksum; empty if there is none, or the record is incomplete because a run was killed."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        text = json.loads(record.read_text())["sha256"]
        return text if re.fullmatch(r"[0-9a-f]{64}", text) else ""
    return ""


def find_release_checksum(found: Sequence[TarballSource], wanted: ReleaseRequest) -> tuple[TarballSource, str]:
    """The place that has the release, and the expected checksum according to its checksum file."""
    for candidate in found:
        sums = read_release_checksums(candidate)
        if sums is None:
            continue
        if (expected := sums.get(candidate.name)) is not None:
            return candidate, expected
        raise ReleaseError(
            f"{candidate.redacted_checksum_file} has no line for {candidate.name}",
            remedy=f"add that line, or pin the sum of linux-{wanted.arch}: {wanted.pin_setting} in the cluster file",
        )
    raise ReleaseError(
        f"no checksum found for {wanted.product.name} {wanted.version} for {wanted.arch}: no "
        + " and no ".join(candidate.redacted_checksum_file for candidate in found),
        remedy=(
            f"put the release's {wanted.product.sums} next to the tarball, or set {wanted.pin_setting} in the "
            "cluster file"
        ),
    )


def _from_cache(cache: Path, sha256: str, wanted: ReleaseRequest) -> CachedRelease | None:
    """The cached release with that checksum; None if there is none. A corrupt tarball is deleted."""
    tarball = cache / sha256 / wanted.tarball_name
    if not tarball.is_file():
        return None
    if _sha256(tarball) != sha256:
        tarball.unlink()
        (tarball.parent / "binaries.json").unlink(missing_ok=True)
        return None
    return CachedRelease(wanted.version, wanted.arch, tarball, sha256, _binaries(tarball.parent, tarball, wanted))


def _binaries(place: Path, tarball: Path, wanted: ReleaseRequest) -> Mapping[str, BinaryInfo]:
    """The programs in a tarball. They are recorded in the cache, since reading a tarball takes a while."""
    record = place / "binaries.json"
    with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):
        return {name: BinaryInfo(**info) for name, info in json.loads(record.read_text()).items()}
    found = inspect_release_tarball(wanted.product, tarball, wanted.version, wanted.arch)
    record.write_text(json.dumps({name: asdict(info) for name, info in found.items()}))
    return found


def _store(
    cache: Path,
    places: Sequence[TarballSource],
    expected: str,
    wanted: ReleaseRequest,
    progress: ReleaseProgressCallback,
    sums: str = "",
) -> CachedRelease:
    """Copy the tarball from the first place that has it, verify it, and add it to the cache.

    Args:
        sums: Source of the expected checksum; empty if it is pinned in the cluster file.
    """
    with tempfile.TemporaryDirectory(prefix=".part-", dir=cache) as folder:
        part = Path(folder) / wanted.tarball_name
        with part.open("wb") as file:
            candidate = download_release_tarball(places, file, progress)
        got = _sha256(part)
        if got != expected:
            url, listing = wanted.product.search_locations(wanted.product.page, wanted.version)[0], wanted.product.sums
            remedy = (
                f"get the release again: {url}/{wanted.tarball_name}, and {listing} next to it; if they still differ, "
                "one of them was modified, or is for another version or architecture"
                if sums
                else f"compare {wanted.pin_setting} with {url}/{listing}, and correct it only if it differs. "
                "Otherwise the "
                "tarball was modified or damaged: get it again"
            )
            raise ReleaseError(
                f"{candidate.redacted_tarball} has the wrong SHA-256: {got}; "
                f"expected by {sums or f'the pinned {wanted.pin_setting}'}: {expected}",
                state="its temporary copy was deleted; no host was touched",
                remedy=remedy,
            )
        place = cache / expected
        place.mkdir(exist_ok=True)
        binaries = _binaries(place, part, wanted)
        tarball = part.replace(place / wanted.tarball_name)
    return CachedRelease(wanted.version, wanted.arch, tarball, expected, binaries)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


_MAGIC = b"\x7fELF"
_HEADER = 20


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
    found: dict[str, BinaryInfo] = {}
    try:
        with tarfile.open(tarball, "r|gz") as archive:
            for member in archive:
                path = _safe(member.name, tarball)
                wanted = product.is_program(path.parts) and member.isfile()
                if wanted and (content := archive.extractfile(member)) is not None:
                    _check_top(product, path, product.top_directory(version, arch), tarball)
                    found[path.name] = _examine(product, content, member, arch, tarball)
    except (tarfile.TarError, zlib.error, EOFError, OSError) as error:
        raise ReleaseError(
            f"{tarball} can't be read as a .tar.gz ({error or type(error).__name__})",
            remedy="get the release again; a web page saved under that name is the usual cause",
        ) from error
    missing = [name for name in product.programs if name not in found]
    if missing:
        raise ReleaseError(
            f"{tarball} does not contain {', '.join(missing)}",
            remedy=f"use the release tarball of {product.name} {version} as published",
        )
    return found


def _safe(name: str, tarball: Path) -> PurePosixPath:
    path = PurePosixPath(name)
    if path.is_absolute() or ".." in path.parts:
        raise ReleaseError(
            f"{tarball} has the unsafe path {name!r} in it",
            state="nothing was unpacked",
            remedy="do not use it",
        )
    return path


def _check_top(product: ReleaseProduct, path: PurePosixPath, wanted: str, tarball: Path) -> None:
    """Check the top-level directory, which identifies the release. A tarball without one is accepted."""
    top = path.parts[0] if len(path.parts) > 1 else wanted
    if top.startswith(product.stem.partition("{")[0]) and top != wanted:
        raise ReleaseError(
            f"{tarball} contains {top}, expected {wanted}",
            remedy=f"correct {product.key}.version or the source of the release",
        )


def _examine(
    product: ReleaseProduct, content: IO[bytes], member: tarfile.TarInfo, arch: str, tarball: Path
) -> BinaryInfo:
    header = content.read(_HEADER)
    _check_machine(product, header, member.name, arch, tarball)
    digest = hashlib.sha256(header)
    while chunk := content.read(_CHUNK):
        digest.update(chunk)
    return BinaryInfo(digest.hexdigest(), member.size, member.name)


def _check_machine(product: ReleaseProduct, header: bytes, name: str, arch: str, tarball: Path) -> None:
    if len(header) < _HEADER or not header.startswith(_MAGIC):
        raise ReleaseError(f"{name} in {tarball} is not a Linux program", remedy="use the linux tarball of the release")
    order = ">" if header[5] == 2 else "<"
    (machine,) = struct.unpack(f"{order}H", header[18:20])
    if machine != product.machines[arch]:
        names = {number: known for known, number in product.machines.items()}
        raise ReleaseError(
            f"{name} in {tarball} is built for {names.get(machine, f'machine {machine}')}, the hosts are {arch}",
            remedy=f"use the linux-{arch} tarball",
        )


def make_download_logger(what: str, version: str, arch: str) -> Callable[[int, int | None], None]:
    """Create a function that logs the progress of a download."""
    shown = 0

    def progress(done: int, total: int | None) -> None:
        nonlocal shown
        if done - shown >= 8 << 20:
            shown = done
            of = f" of {format_size(total)}" if total else ""
            emit("info", f"fetching {what} {version} {arch}: {format_size(done)}{of}")

    return progress
