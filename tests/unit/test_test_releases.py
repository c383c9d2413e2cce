"""The releases that a test sees don't depend on what earlier runs have left."""

from pathlib import Path

import pytest

from tasks.base.config.release import load_default_release
from tests.lab import releases


def test_a_mirror_has_only_the_requested_releases_whatever_is_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ETCD_FLOWS_TEST_CACHE", str(tmp_path))
    for name in releases.BINARIES:
        (tmp_path / name).touch()
    for version in ("1.0.0", "2.0.0"):
        releases.pack(tmp_path, tmp_path / f"mirror/v{version}", version)
    assert sorted(path.name for path in releases.ensure_mirror(["1.0.0", "2.0.0"]).iterdir()) == ["v1.0.0", "v2.0.0"]
    assert [path.name for path in releases.ensure_mirror(["2.0.0"]).iterdir()] == ["v2.0.0"]


def test_the_default_cache_of_releases_is_not_that_of_the_user(tmp_path_factory: pytest.TempPathFactory) -> None:
    assert load_default_release().cache.is_relative_to(tmp_path_factory.getbasetemp())
