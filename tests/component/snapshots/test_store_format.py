"""The page that specifies the store: its commands work, and it names all that is written."""

import json
import os
import re
import subprocess
from collections.abc import Callable
from compression import zstd
from dataclasses import fields
from pathlib import Path
from typing import get_args

import pytest

from tasks.data.snapshots import Manifest, SegmentContents, SnapshotKind
from tasks.data.snapshots.format.marks import MARK_TYPES
from tasks.data.snapshots.segments.files import encode_segment
from tests.lab import releases
from tests.support.robustness.data_files import read_values
from tests.support.snapshots.frozen_stores import FROZEN_STORE_NAMES, KEY_PREFIX, unpack_frozen_store
from tests.support.snapshots.store_builder import KEY

pytestmark = pytest.mark.component

PAGE = (Path(__file__).parents[3] / "docs/store-format.md").read_text()
CHOOSE, DECRYPT, DECOMPRESS, RESTORE, OPEN_BUNDLE, VERIFY = (
    re.sub(r"(?m)^\$ ", "", block) for block in re.findall(r"```console\n(.*?)```", PAGE, re.DOTALL)
)


def run_commands(commands: str, directory: Path, binaries: Path, **values: str) -> subprocess.CompletedProcess[str]:
    """Run commands of the page, with other values for the variables that it sets."""
    for name, value in values.items():
        commands = re.sub(rf"(?m)^{name}=.*", f"{name}={value}", commands)
    argv, environ = ["bash", "-eo", "pipefail", "-c", commands], {"PATH": f"{binaries}:{os.environ['PATH']}"}
    return subprocess.run(argv, cwd=directory, env=environ, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", FROZEN_STORE_NAMES)
def test_each_snapshot_is_verified_and_restored_with_stock_programs(
    name: str, tmp_path: Path, etcd_binaries: Callable[[str], Path]
) -> None:
    expected, store = unpack_frozen_store(name, tmp_path), tmp_path / "backups/frozen"
    binaries, is_encrypted = etcd_binaries(releases.VERSIONS[0]), name.endswith("encrypted")
    for snapshot_id, keys in expected["keys_by_snapshot"].items():
        commands = CHOOSE + (DECRYPT if is_encrypted else DECOMPRESS) + RESTORE
        if '"via": "raw"' in (store / f"manifests/{snapshot_id}.json").read_text():
            commands = f"{commands.rstrip()} --skip-hash-check\n"
        has_bundle = (store / f"bundles/{snapshot_id}.age").exists()
        commands += (OPEN_BUNDLE if has_bundle else "") + VERIFY + "mv restored/member/snap/db .; rm -r restored"
        result = run_commands(
            commands, tmp_path, binaries, STORE=str(store), ID=snapshot_id, KEY=expected["trusted_key"]
        )
        assert result.returncode == 0, result.stderr
        assert read_values((tmp_path / "db").read_bytes(), KEY_PREFIX) == keys
    assert (tmp_path / "ca.key").exists() == is_encrypted


def test_the_commands_notice_a_modified_manifest(tmp_path: Path) -> None:
    expected, store = unpack_frozen_store("0.2.0-plain", tmp_path), tmp_path / "backups/frozen"
    manifest = next(store.glob("manifests/*"))
    manifest.write_text(manifest.read_text().replace('"frozen"', '"molten"'))
    values = {"STORE": str(store), "ID": manifest.stem, "KEY": expected["trusted_key"]}
    assert "Signature Verification Failure" in run_commands(CHOOSE + VERIFY, tmp_path, tmp_path, **values).stdout


def test_the_page_names_each_field_and_kind_that_is_written() -> None:
    _, segment = encode_segment(SegmentContents("1.a", 1, 1, 0.0, 1.0, (), {}, ()), None, KEY)
    names_by_section = {
        "Manifests": [*(field.name for field in fields(Manifest)), *get_args(SnapshotKind)],
        "Marks": [name for mark in MARK_TYPES for name in (mark.kind, *(field.name for field in fields(mark)))],
        "Stored changes": json.loads(zstd.ZstdDecompressor().decompress(segment)),
    }
    for title, names in names_by_section.items():
        section = PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
        assert [name for name in names if f"`{name}`" not in section] == [], f"add them to the section {title}"
