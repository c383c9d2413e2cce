"""Backups that are only on a member's own disk break their promises."""

import os
from pathlib import Path

import pytest

from tasks.health.checks import same_disk


@pytest.mark.parametrize(
    ("device", "disks"),
    [("sda/sda1", {"sda"}), ("sdb", {"sdb"}), ("dm-0", {"sda"}), ("dm-1", {"sda", "sdb"})],
    ids=["a partition", "a whole disk", "a volume on a partition", "a volume on two disks"],
)
def test_partitions_and_volumes_lead_to_their_disks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, device: str, disks: set[str]
) -> None:
    for directory in ("sda/sda1", "sda/sda2", "sdb", "dm-0/slaves", "dm-1/slaves"):
        (tmp_path / directory).mkdir(parents=True)
    for partition in ("sda/sda1", "sda/sda2"):
        (tmp_path / partition / "partition").touch()
    for link, target in {"dm-0/slaves/sda2": "sda/sda2", "dm-1/slaves/dm-0": "dm-0", "dm-1/slaves/sdb": "sdb"}.items():
        (tmp_path / link).symlink_to(tmp_path / target)
    number = tmp_path.stat().st_dev
    (tmp_path / f"{os.major(number)}:{os.minor(number)}").symlink_to(device)
    monkeypatch.setattr(same_disk, "_BLOCK_DEVICES", tmp_path)
    assert {disk.name for disk in same_disk.find_disks(tmp_path / "not/there/yet")} == disks
