"""etcd's programs for the worker's own use."""

import subprocess
from pathlib import Path

import pytest

from tasks.base.config.release import ReleaseSpec
from tasks.machines.releases.etcd_tools import ensure_local_etcd_binaries, release_for_snapshot
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS

pytestmark = pytest.mark.component


def test_tools_are_unpacked_again_only_if_they_are_damaged(etcd_release_dir: Path, tmp_path: Path) -> None:
    release = ReleaseSpec(NEWEST_ETCD_VERSIONS["3.6"], str(etcd_release_dir), None, tmp_path)
    tools = ensure_local_etcd_binaries(release)
    output = subprocess.run([tools.etcdutl, "version"], capture_output=True, text=True, check=True).stdout
    assert f"etcdutl version: {tools.version}" in output
    before = tools.etcd.stat().st_ino
    assert ensure_local_etcd_binaries(release) == tools
    assert tools.etcd.stat().st_ino == before
    size = tools.etcd.stat().st_size
    with tools.etcd.open("r+b") as file:
        file.seek(size // 2)
        file.write(b"decayed")
    assert ensure_local_etcd_binaries(release) == tools
    assert b"decayed" not in tools.etcd.read_bytes()[size // 2 : size // 2 + 10]


@pytest.mark.parametrize(
    ("snapshot", "tool"),
    [
        ("3.6.1", "3.6.10"),
        ("3.5.9", NEWEST_ETCD_VERSIONS["3.5"]),
        ("3.7.0", NEWEST_ETCD_VERSIONS["3.7"]),
        ("3.4.30", NEWEST_ETCD_VERSIONS["3.5"]),
        ("3.8.0", "3.6.10"),
        ("", "3.6.10"),
        ("?", "3.6.10"),
    ],
)
def test_a_snapshot_is_read_with_the_tools_of_its_minor_version(snapshot: str, tool: str) -> None:
    release = ReleaseSpec("3.6.10", "official", {"3.6.10": "ab"}, Path("/cache"))
    assert release_for_snapshot(release, snapshot).version == tool
    assert release_for_snapshot(release, snapshot).pins == release.pins
    unset = ReleaseSpec(NEWEST_ETCD_VERSIONS["3.6"], "official", None, Path("/cache"), version_set=False)
    tools_version = (
        snapshot if snapshot[:3] in NEWEST_ETCD_VERSIONS else tool.replace("3.6.10", NEWEST_ETCD_VERSIONS["3.6"])
    )
    assert release_for_snapshot(unset, snapshot).version == tools_version, (
        "the release that the cluster has run, wherever that was from"
    )
