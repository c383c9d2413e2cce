"""What the plan of a restore says about the users of ``clients``."""

from pathlib import Path

import pytest

from tasks.data.cluster.state import build_cluster_state
from tasks.data.snapshots.database.bolt_file import create_empty_bolt_file
from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tasks.operations.restore.auth import PreviousAuth
from tasks.operations.restore.declared_users import plan_restored_users
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.restore.sources import make_source


@pytest.mark.parametrize(("previous", "is_named"), [(UNUSED_AUTH, True), (AuthStatus(True, 9), False)])
def test_a_restore_that_closes_an_open_cluster_names_who_loses_access(
    previous: AuthStatus, is_named: bool, tmp_path: Path
) -> None:
    cluster = load_cluster_text(f"{MINIMAL}clients: {{}}\npki: {{state_dir: {tmp_path}}}\n")
    source = make_source(path=tmp_path / "snapshot.db")
    create_empty_bolt_file(source.path)
    state = build_cluster_state(cluster, {}, {}, {}, (), ())
    users = plan_restored_users(state, source, PreviousAuth(previous, "member", "etcd-01"))
    assert any("LOSE ACCESS" in str(note) for note in users.notes) == is_named
