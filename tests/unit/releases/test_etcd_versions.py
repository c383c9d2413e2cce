import pytest

from tasks.errors import InputError, Refused
from tasks.machines.releases.etcd_versions import (
    DEFAULT_ETCD_VERSION,
    NEWEST_ETCD_VERSIONS,
    compute_upgrade_path,
    direct_upgrade_error,
    parse_version,
    version_features,
)
from tests.support.members.versions import NEWEST_3_5, NEWEST_3_6, NEWEST_3_7


def test_the_default_is_the_newest_3_7() -> None:
    assert NEWEST_ETCD_VERSIONS["3.7"] == DEFAULT_ETCD_VERSION


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_the_newest_patch_releases_have_all_features(version: str) -> None:
    assert version_features(version).tls_min_version
    assert version_features(version).bump_revision


@pytest.mark.parametrize(
    ("version", "names"),
    [
        ("3.5.1", ["ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK"]),
        (
            "3.5.35",
            ["ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED"],
        ),
        ("3.6.16", ["ETCD_FEATURE_GATES"]),
        ("3.7.3", ["ETCD_FEATURE_GATES"]),
    ],
)
def test_each_version_gets_the_corruption_checks_that_it_supports(version: str, names: list[str]) -> None:
    assert [name for name, _ in version_features(version).corruption_checks] == names


@pytest.mark.parametrize(
    ("feature", "last_without", "first_with"),
    [
        ("tls_min_version", "3.5.7", "3.5.8"),
        ("bump_revision", "3.5.9", "3.5.10"),
        ("experimental_flags", "3.7.0", "3.6.16"),
        ("v2_api", "3.6.0", "3.5.35"),
    ],
)
def test_features_start_and_end_at_the_documented_versions(feature: str, last_without: str, first_with: str) -> None:
    assert not getattr(version_features(last_without), feature)
    assert getattr(version_features(first_with), feature)


@pytest.mark.parametrize(
    ("before", "after", "problem"),
    [
        ("3.5.36", "3.6.17", ""),
        ("3.5.9", "3.6.17", "has to pass through 3.5.32"),
        ("3.5.36", "3.7.4", "can't skip etcd 3.6"),
        ("3.6.17", "3.7.3", "may fail to start in a cluster that once ran etcd 3.5"),
        ("3.6.17", "3.7.4", ""),
        ("3.7.2", "3.7.3", ""),
        ("3.7.4", "3.6.17", ""),
    ],
)
def test_only_supported_direct_upgrades_are_allowed(before: str, after: str, problem: str) -> None:
    assert problem in (error := direct_upgrade_error(before, after))
    assert bool(problem) == bool(error)


@pytest.mark.parametrize(
    ("before", "after", "path"),
    [
        ("3.5.9", "3.5.9", ()),
        ("3.5.9", "3.5.30", ("3.5.30",)),
        ("3.5.9", "3.6.17", (NEWEST_3_5, "3.6.17")),
        ("3.5.40", "3.6.12", ("3.6.12",)),
        ("3.5.9", "3.7.4", (NEWEST_3_5, NEWEST_3_6, "3.7.4")),
        ("3.6.10", "3.7.4", (NEWEST_3_6, "3.7.4")),
        ("3.7.1", "3.7.4", ("3.7.4",)),
    ],
)
def test_the_upgrade_path_includes_the_required_intermediate_versions(
    before: str, after: str, path: tuple[str, ...]
) -> None:
    assert compute_upgrade_path(before, after) == path


@pytest.mark.parametrize("before", ["3.5.36", "3.6.10", "3.6.17"])
def test_an_upgrade_to_a_version_that_may_not_start_is_refused(before: str) -> None:
    with pytest.raises(Refused, match=r"etcd 3\.7\.3: .*may fail to start") as excinfo:
        compute_upgrade_path(before, "3.7.3")
    assert excinfo.value.remedy == f'set `version: "{NEWEST_3_7}"` below `etcd` in the cluster file'


@pytest.mark.parametrize("text", ["", "3", "3.6", "3.6.x", "latest", "3.6.16 ", "３.6.1", "3.6.1\n", "99999.1.1"])
def test_malformed_versions_are_refused(text: str) -> None:
    with pytest.raises(InputError):
        parse_version(text)


def test_a_v_prefix_and_a_prerelease_suffix_are_accepted() -> None:
    assert parse_version("v3.7.0-rc.0") == (3, 7, 0)
    assert version_features("v3.6.16").version == "3.6.16"


@pytest.mark.parametrize("version", ["3.4.34", "3.8.0", "2.3.8"])
def test_unsupported_minor_versions_are_refused_with_the_supported_ones(version: str) -> None:
    with pytest.raises(InputError, match=r"3\.5, 3\.6, 3\.7"):
        version_features(version)
