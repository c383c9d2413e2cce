"""Changed logs and databases of real members: their readers end soon, and raise only our errors."""

from pathlib import Path

import pytest

from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.support.snapshots.fuzzing import fuzz_in_child
from tests.support.snapshots.real_databases import write_real_database

pytestmark = pytest.mark.component


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_random_changes_raise_only_our_errors_within_the_limits(version: str, tmp_path: Path) -> None:
    database = write_real_database(version, tmp_path, changes=60)
    assert fuzz_in_child(database.data_dir, count=200) == ""
