"""The known defects of etcd's releases."""

import pytest

from tasks.base.config.etcd_defects import describe_defects, list_defects
from tasks.base.config.release import NEWEST_ETCD_VERSIONS


def has_defect(version: str, words: str) -> bool:
    return any(words in defect.text for defect in list_defects(version))


@pytest.mark.parametrize(
    ("words", "last_releases"),
    [
        ("13766", ["3.5.2"]),
        ("20650", ["3.5.22", "3.6.4"]),
        ("CVE-2026-33413", ["3.5.27", "3.6.8"]),
        ("put in a transaction", ["3.5.29", "3.6.10"]),
        ("GHSA-xg4h-6gfc-h4m8", ["3.5.32", "3.6.13", "3.7.0"]),
        ("range_end", ["3.5.36", "3.6.17", "3.7.4"]),
        ("power cut", ["3.5.36", "3.6.17", "3.7.4"]),
    ],
)
def test_a_defect_ends_with_the_release_that_corrects_it(words: str, last_releases: list[str]) -> None:
    for version in last_releases:
        minor, _, patch = version.rpartition(".")
        assert has_defect(version, words)
        assert not has_defect(f"{minor}.{int(patch) + 1}", words)


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_the_newest_releases_get_no_advice_to_upgrade(version: str) -> None:
    assert describe_defects(version) == ""


@pytest.mark.parametrize(("newest", "is_reported"), [("3.7.5", False), ("3.7.6", True)])
def test_an_announced_correction_counts_once_it_is_released(
    newest: str, is_reported: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(NEWEST_ETCD_VERSIONS, "3.7", newest)
    assert has_defect("3.7.5", "HTTP gateway") == is_reported


def test_a_defect_of_the_data_does_not_hide_one_of_permissions() -> None:
    durability, permissions = describe_defects("v3.7.0-rc.1").split("; ")
    assert "power cut" in durability
    assert "GHSA-xg4h-6gfc-h4m8" in permissions
