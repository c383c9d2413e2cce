"""The differences between etcd's versions, in one table. Other code uses these traits instead of comparing versions.

Sources: etcd's CHANGELOG-3.5.md, CHANGELOG-3.6.md and CHANGELOG-3.7.md, the upgrade guides 3.5 to 3.7 on etcd.io, and
the issues named in each note. Every rendered setting was tested on etcd 3.5.35, 3.6.16 and 3.7.3 (they start, and log
no "unrecognized environment variable").
"""

import re
from dataclasses import dataclass

from tasks.base.config.release import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tasks.errors import InputError, Refused

__all__ = [
    "DEFAULT_ETCD_VERSION",
    "ETCD_BINARIES",
    "NEWEST_ETCD_VERSIONS",
    "compute_upgrade_path",
    "describe_old_version",
    "direct_upgrade_error",
    "is_older_than_supported",
    "minor_version_of",
    "parse_version",
    "rebuilds_voters_at_start",
    "version_features",
]

#: The three programs of a release since 3.5.
ETCD_BINARIES = ("etcd", "etcdctl", "etcdutl")

VersionTuple = tuple[int, int, int]

_VERSION = re.compile(r"v?(\d{1,4})\.(\d{1,4})\.(\d{1,4})(-[0-9A-Za-z.]+)?", re.ASCII)


@dataclass(frozen=True)
class VersionRange:
    """Versions from ``since`` on, and before ``until`` if it is set."""

    since: VersionTuple
    until: VersionTuple | None = None

    def __contains__(self, number: VersionTuple) -> bool:
        return self.since <= number and (self.until is None or number < self.until)


@dataclass(frozen=True)
class VersionFeatures:
    """What one version of etcd supports, and the settings for it."""

    version: str  # without the v: ``3.6.16``
    # Environment variables that enable the corruption check at start and the compacted hash check.
    corruption_checks: tuple[tuple[str, str], ...]
    tls_min_version: bool  # whether ``--tls-min-version`` exists
    experimental_flags: bool  # whether ``--experimental-*`` flags are still accepted (3.7 refuses to start with one)
    v2_api: bool  # whether ``--enable-v2`` is still accepted
    bump_revision: bool  # whether ``etcdutl snapshot restore`` has ``--bump-revision`` and ``--mark-compacted``
    etcdctl_api: bool  # whether etcdctl still accepts ``ETCDCTL_API``; newer ones warn that it is unknown
    # Whether progress responses of a watch on some keys are reliable (etcd-io/etcd#15220, #17566).
    watch_progress: bool

    @property
    def defrag_threshold_setting(self) -> str:
        """The setting that enables defragmentation at start; its value is the minimum number of megabytes to free."""
        return f"ETCD_{'EXPERIMENTAL_' if self.version.startswith('3.5.') else ''}BOOTSTRAP_DEFRAG_THRESHOLD_MEGABYTES"


_CORRUPTION_CHECKS: tuple[tuple[VersionRange, str, str], ...] = (
    (VersionRange((3, 5, 0), (3, 6, 0)), "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true"),
    (VersionRange((3, 5, 5), (3, 6, 0)), "ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED", "true"),
    (VersionRange((3, 6, 0)), "ETCD_FEATURE_GATES", "InitialCorruptCheck=true,CompactHashCheck=true"),
)

_FEATURES: dict[str, VersionRange] = {
    "tls_min_version": VersionRange((3, 5, 8)),
    "experimental_flags": VersionRange((3, 5, 0), (3, 7, 0)),
    "v2_api": VersionRange((3, 5, 0), (3, 6, 0)),
    "bump_revision": VersionRange((3, 5, 10)),
    "etcdctl_api": VersionRange((3, 5, 0), (3, 6, 0)),
    "watch_progress": VersionRange((3, 5, 13)),
}

_UPGRADE_RESTRICTIONS: tuple[tuple[VersionRange, str], ...] = (
    (  # otherwise, members that were removed long ago reappear in 3.6
        VersionRange((3, 5, 0), (3, 5, 32)),
        "an upgrade to 3.6 has to pass through 3.5.32 or newer (etcd.io/docs/v3.6/upgrades/upgrade_3_6)",
    ),
    (
        VersionRange((3, 6, 0), (3, 6, 11)),
        "an upgrade to 3.7 has to pass through 3.6.11 or newer (etcd.io/docs/v3.7/upgrades/upgrade_3_7)",
    ),
)
#: These panic on entries of etcd 3.5, which stay in the log of a quiet cluster for weeks; 3.7.4 skips them
#: (design.md#upgrade-path).
_PANICS_ON_OLD_ENTRIES = VersionRange((3, 7, 0), (3, 7, 4))


#: The flags that etcd 3.7 has only as feature gates (server/features of 3.6), without ``experimental-``.
_FEATURE_GATES = {
    "initial-corrupt-check": "InitialCorruptCheck",
    "compact-hash-check-enabled": "CompactHashCheck",
    "stop-grpc-service-on-defrag": "StopGRPCServiceOnDefrag",
    "txn-mode-write-with-shared-buffer": "TxnModeWriteWithSharedBuffer",
    "enable-lease-checkpoint": "LeaseCheckpoint",
    "enable-lease-checkpoint-persist": "LeaseCheckpointPersist",
}


def find_flag_successor(flag: str) -> str | None:
    """What replaces a flag that etcd 3.6 or 3.7 has removed; empty if nothing does, None if it is no such flag.

    Args:
        flag: Without dashes in front.
    """
    if re.fullmatch(r"enable-v2|experimental-enable-v2v3|proxy(-.*)?|discovery(-proxy)?", flag):
        return ""
    name = flag.removeprefix("experimental-")
    if name == flag:
        return None
    return f"--feature-gates={_FEATURE_GATES[name]}=true" if name in _FEATURE_GATES else f"--{name}"


def parse_version(text: str) -> VersionTuple:
    """Parse a version: ``3.6.16`` or ``v3.6.16`` is ``(3, 6, 16)``; a pre-release counts as its release.

    Raises:
        InputError: The text is not a version.
    """
    match = _VERSION.fullmatch(text)
    if match is None:
        raise InputError(
            f"{text!r} is not an etcd version", remedy=f'write it in full, in quotes: version: "{DEFAULT_ETCD_VERSION}"'
        )
    return int(match[1]), int(match[2]), int(match[3])


def minor_version_of(version: str) -> str:
    """The minor version of a version: ``3.6``; empty if the text is not a version."""
    match = _VERSION.fullmatch(version)
    return f"{match[1]}.{match[2]}" if match else ""


_OLDEST_SUPPORTED_VERSION = min(NEWEST_ETCD_VERSIONS.values(), key=parse_version)


def is_older_than_supported(version: str) -> bool:
    """Whether a version is of a minor version before all supported ones; false if the text is not a version."""
    return bool(minor_version_of(version)) and parse_version(version)[:2] < parse_version(_OLDEST_SUPPORTED_VERSION)[:2]


def describe_old_version(version: str) -> tuple[str, str]:
    """Return the problem with a version that is older than all supported ones, and its remedy."""
    oldest = minor_version_of(_OLDEST_SUPPORTED_VERSION)
    return (
        f"etcd {version} is too old for etcd-flows, which supports {', '.join(NEWEST_ETCD_VERSIONS)}",
        f"save a snapshot with `etcdctl snapshot save`; then upgrade etcd to {oldest} with the tool that has set it "
        f"up, one minor version at a time: https://etcd.io/docs/v{oldest}/upgrades/",
    )


def rebuilds_voters_at_start(version: str) -> bool:
    """Whether a member takes raft's voters from its member list at each start (3.7.4: buildConfStateFromV3store)."""
    return parse_version(version) >= (3, 7, 4)


def direct_upgrade_error(before: str, after: str) -> str:
    """Why the newer version can't open the older one's data directly; empty if it can, or if this is not an upgrade."""
    old, new = parse_version(before), parse_version(after)
    if new[:2] <= old[:2]:
        return ""
    if new[:2] > (old[0], old[1] + 1):
        return f"an upgrade can't skip etcd {old[0]}.{old[1] + 1}"
    if new in _PANICS_ON_OLD_ENTRIES:
        return "etcd 3.7.0 to 3.7.3 may fail to start in a cluster that once ran etcd 3.5"
    return next((reason for versions, reason in _UPGRADE_RESTRICTIONS if old in versions), "")


def find_next_version(version: str) -> str | None:
    """The first version on the way to the next minor version, which may be a patch release; None if there is none."""
    major, minor, _ = parse_version(version)
    next_version = NEWEST_ETCD_VERSIONS.get(f"{major}.{minor + 1}")
    return compute_upgrade_path(version, next_version)[0] if next_version else None


def compute_upgrade_path(before: str, after: str) -> tuple[str, ...]:
    """The versions that members run one after the other in an upgrade: each can open the data of the one before.

    Raises:
        Refused: The newer version must not be used.
    """
    path, current = list[str](), before
    while current != after:
        next_minor = f"{parse_version(current)[0]}.{parse_version(current)[1] + 1}"
        next_version = (
            after
            if minor_version_of(after) in (minor_version_of(current), next_minor)
            else NEWEST_ETCD_VERSIONS[next_minor]
        )
        if direct_upgrade_error(current, next_version):
            next_version = NEWEST_ETCD_VERSIONS[minor_version_of(current)]  # a patch release that has to run first
        if next_version == current:
            newest = NEWEST_ETCD_VERSIONS[minor_version_of(after)]
            remedy = f'set `version: "{newest}"` below `etcd` in the cluster file'
            raise Refused(f"no upgrade to etcd {after}: {direct_upgrade_error(current, after)}", remedy=remedy)
        path.append(next_version)
        current = next_version
    return tuple(path)


def version_features(version: str) -> VersionFeatures:
    """What this version supports.

    Raises:
        InputError: The text is not a version, or not one of the supported lines 3.5, 3.6 and 3.7.
    """
    number = parse_version(version)
    if is_older_than_supported(version):
        problem, remedy = describe_old_version(version)
        raise InputError(problem, remedy=remedy)
    if minor_version_of(version) not in NEWEST_ETCD_VERSIONS:
        raise InputError(
            f"etcd {version} is not supported; supported lines are {', '.join(NEWEST_ETCD_VERSIONS)}",
            remedy=f"choose one of {', '.join(NEWEST_ETCD_VERSIONS.values())}",
        )
    return VersionFeatures(
        version=version.removeprefix("v"),
        corruption_checks=tuple((name, value) for versions, name, value in _CORRUPTION_CHECKS if number in versions),
        **{name: number in versions for name, versions in _FEATURES.items()},
    )
