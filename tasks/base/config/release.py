"""The supported versions of etcd, and the sources of releases."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

from pydantic import AfterValidator, ValidationInfo, model_validator

from tasks.base.config.values import (
    ConfigSection,
    InvalidConfigValue,
    PathContext,
    ReleaseLocation,
    WorkerPath,
    config_field,
    pattern_validator,
    validate_release_source,
)

#: The newest release of each supported minor version. Change this line to use a new release: the default for new
#: clusters, messages and the releases that tests run follow from it.
NEWEST_ETCD_VERSIONS = {"3.5": "3.5.37", "3.6": "3.6.18", "3.7": "3.7.5"}

#: The version of a new cluster whose file sets none. It is not 3.6, whose raft can keep a removed member as a voter
#: (design.md#voters).
DEFAULT_ETCD_VERSION = NEWEST_ETCD_VERSIONS["3.7"]

#: Environment variable with the default source of all releases, for sites without internet access.
RELEASES_VARIABLE = "ETCD_FLOWS_RELEASES"

_DEFAULT_CACHE = "~/.cache/etcd-flows"

#: Architecture in the names of releases, by the kernel's machine name.
RELEASE_ARCH_BY_MACHINE = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "i386": "386", "i686": "386"}


@dataclass(frozen=True)
class ReleaseSpec:
    """A version of a program, and the source of its release."""

    version: str  # without the v: ``3.6.16``
    source: str  # ``official``, an http(s) mirror URL, a directory, or a tarball's path
    # Pinned checksums of tarballs, by ``VERSION`` or ``VERSION/ARCH``; None to use the checksum files next to them.
    pins: Mapping[str, str] | None
    cache: Path  # directory on the worker for verified tarballs
    # Whether the cluster file sets the version. If not, etcd's version is :data:`DEFAULT_ETCD_VERSION` until
    # :func:`tasks.machines.install.binaries.resolve_etcd_version` has compared it with the hosts.
    version_set: bool = True

    def pinned_sha256(self, arch: str) -> str:
        """The pinned checksum of this version's tarball for an architecture; empty if there is none."""
        pins = self.pins or {}
        return pins.get(f"{self.version}/{arch}") or pins.get(self.version, "")


def default_release_source(environ: Mapping[str, str]) -> str:
    """Return the source of releases for which the cluster file sets none; a path is made absolute."""
    source = environ.get(RELEASES_VARIABLE) or "official"
    return source if source == "official" or "://" in source else str(PathContext(environ=environ).resolve_path(source))


def load_default_release() -> ReleaseSpec:
    """Return etcd's release for a command without a cluster file, from the same source and cache as with one."""
    cache = PathContext().resolve_path(_DEFAULT_CACHE)
    return ReleaseSpec(DEFAULT_ETCD_VERSION, default_release_source(os.environ), None, cache, version_set=False)


Sha256 = Annotated[
    str,
    AfterValidator(str.lower),
    pattern_validator(
        r"[0-9a-f]{64}", "a SHA-256 checksum has 64 hexadecimal digits", "take it from the release's SHA256SUMS file"
    ),
]


PinnedVersion = Annotated[
    str, pattern_validator(r"\d+\.\d+\.\d+[\w.+-]*(/[a-z0-9]+)?", "this is not a version", "`3.7.4` or `3.7.4/arm64`")
]


class ReleaseSource(ConfigSection):
    """Where a program comes from."""

    source: ReleaseLocation = config_field(
        "official",
        "`official` (the project's release page), an http(s) mirror with the same layout, a directory or a tarball on "
        f"the worker. Default: `${RELEASES_VARIABLE}`, or official if that is not set.",
        "https://mirror.example.com/etcd",
    )
    sha256: dict[PinnedVersion, Sha256] = config_field(
        {},
        "Pinned SHA-256 checksums of the tarballs, by VERSION, or by VERSION/ARCH for several architectures. With any "
        "pin, a version without one is refused. Default: the checksum file next to each tarball (SHA256SUMS, "
        "sha256sums.txt or TARBALL.sha256); pin them if you do not run the mirror yourself.",
        {DEFAULT_ETCD_VERSION: "0a1b2c3d4e5f60718293a4b5c6d7e8f90a1b2c3d4e5f60718293a4b5c6d7e8f9"},
    )
    cache: WorkerPath = config_field(
        _DEFAULT_CACHE,
        "Directory on the worker for verified tarballs, so that each is downloaded once.",
        "/var/cache/etcd-flows",
    )

    @model_validator(mode="before")
    @classmethod
    def _default_to_the_source_of_the_site(cls, data: Any, info: ValidationInfo) -> Any:
        if not isinstance(data, dict) or data.get("source") is not None or not isinstance(info.context, PathContext):
            return data
        source = default_release_source(info.context.environ)
        try:
            return {**data, "source": validate_release_source(source, info)}
        except InvalidConfigValue as error:
            raise InvalidConfigValue(f"${RELEASES_VARIABLE}: {error}", error.hint) from error

    def for_version(self, version: str | None) -> ReleaseSpec:
        """Return the release of that version from this source; None means etcd's :data:`DEFAULT_ETCD_VERSION`."""
        pins = self.sha256 or None
        return ReleaseSpec(version or DEFAULT_ETCD_VERSION, self.source, pins, self.cache, version is not None)
