"""The known defects of etcd's releases, in one table. Pure.

Sources: etcd's CHANGELOG-3.5.md, CHANGELOG-3.6.md and CHANGELOG-3.7.md, and what each entry names.
"""

from typing import Literal, NamedTuple

from tasks.base.config.release import NEWEST_ETCD_VERSIONS


class Defect(NamedTuple):
    """A defect of etcd.

    Args:
        corrected_in: For each minor version that has it, the first release that does not.
    """

    kind: Literal["corruption", "durability", "permissions"]
    text: str
    corrected_in: tuple[str, ...]


#: The worst first.
_DEFECTS = (
    Defect(
        "corruption",
        "data may become inconsistent between members after a crash under load (etcd-io/etcd#13766)",
        ("3.5.3",),
    ),
    Defect(
        "corruption",
        "data may be corrupted when a defragmentation and a snapshot from the leader coincide (etcd-io/etcd#20650)",
        ("3.5.23", "3.6.5"),
    ),
    Defect("durability", "a power cut after a defragmentation can lose writes", ("3.5.37", "3.6.18", "3.7.5")),
    Defect(
        "permissions",
        "some calls can be made without the permission they need (CVE-2026-33413, CVE-2026-33343)",
        ("3.5.28", "3.6.9"),
    ),
    Defect("permissions", "a put in a transaction can read values without permission", ("3.5.30", "3.6.11")),
    Defect(
        "permissions",
        "a client that may read one key can watch all later keys (GHSA-xg4h-6gfc-h4m8)",
        ("3.5.33", "3.6.14", "3.7.1"),
    ),
    Defect(
        "permissions",
        "with an empty `range_end`, the permission for one key may give access to all later keys",
        ("3.5.37", "3.6.18", "3.7.5"),
    ),
    Defect(
        "permissions",
        "a request to the HTTP gateway can run as the common name of the member's certificate (etcd commit 19397a8b9e)",
        ("3.5.38", "3.6.19", "3.7.6"),
    ),
)


def list_defects(version: str) -> tuple[Defect, ...]:
    """The defects of a version that an upgrade to the newest release of its minor version corrects, the worst first.

    A correction that is only announced counts once ``NEWEST_ETCD_VERSIONS`` has its release.
    """
    minor, patch = _split_version(version)
    if minor not in NEWEST_ETCD_VERSIONS:
        return ()
    _, newest_patch = _split_version(NEWEST_ETCD_VERSIONS[minor])
    return tuple(
        defect
        for defect in _DEFECTS
        if patch < dict(map(_split_version, defect.corrected_in)).get(minor, 0) <= newest_patch
    )


def describe_defects(version: str) -> str:
    """The worst defect of each kind that a version has, in one line; empty if it has none."""
    text_by_kind = dict[str, str]()
    for defect in list_defects(version):
        text_by_kind.setdefault(defect.kind, defect.text)
    return "; ".join(text_by_kind.values())


def _split_version(version: str) -> tuple[str, int]:
    """``v3.6.16-rc.1`` is ``("3.6", 16)``."""
    minor, _, patch = version.removeprefix("v").partition("-")[0].rpartition(".")
    return minor, int(patch)
