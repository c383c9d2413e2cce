"""What a restore does to users, roles and the authentication setting, and what shows their previous status."""

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.snapshots import StoreSettings
from tasks.data.copies import Loss, RestoreSource
from tasks.data.copies.loss import RestoredOrigin
from tasks.data.copies.loss_text import list_loss_statements
from tasks.data.copies.restore_source import OtherCopies
from tasks.data.snapshots.database import DatabaseReader
from tasks.data.snapshots.database.bolt_file import BoltEditor, create_empty_bolt_file
from tasks.data.snapshots.database.contents import append_checksum
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import Refused, SnapshotDamaged
from tasks.machines.etcd.members import REFUSING_AUTH, UNUSED_AUTH, AuthStatus
from tasks.machines.etcd.users import AuthLoss
from tasks.machines.ssh.shell import open_shell
from tasks.operations.restore.auth import PreviousAuth, check_auth_stays_enabled, find_auth_loss, select_newest_auth
from tasks.operations.restore.previous_auth import _read_stores
from tests.support.restore.restores import make_compared_copy
from tests.support.restore.sources import CONTENTS, make_source
from tests.support.snapshots.samples import sample_cluster
from tests.support.snapshots.segments import MINUTE, add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import NOW, TRUSTED, read_store_catalog
from tests.support.ssh.sshd import local_host

OFF_4, ON_4, OFF_5, ON_7 = AuthStatus(False, 4), AuthStatus(True, 4), AuthStatus(False, 5), AuthStatus(True, 7)


def source_with(status: AuthStatus) -> RestoreSource:
    contents = replace(CONTENTS, auth_enabled=status.is_enabled, auth_revision=status.revision)
    return make_source(contents=contents, timeline=1)


@pytest.mark.parametrize(
    ("previous", "timeline", "restored", "loss"),
    [
        (UNUSED_AUTH, 1, UNUSED_AUTH, None),
        (ON_4, 1, ON_4, None),
        (ON_4, 1, OFF_4, "turned-off"),
        (REFUSING_AUTH, 1, OFF_4, "turned-off"),
        (REFUSING_AUTH, 1, ON_4, "unknown"),
        (ON_7, 1, ON_4, "reverted"),
        (OFF_5, 1, ON_4, "reverted"),
        (ON_4, 1, ON_7, None),
        (ON_4, 2, ON_7, "reverted"),
        (UNUSED_AUTH, 2, ON_7, None),
    ],
)
def test_only_turning_authentication_off_is_refused_and_no_loss_is_called_nothing(
    previous: AuthStatus, timeline: int, restored: AuthStatus, loss: AuthLoss | None
) -> None:
    auth, source = PreviousAuth(previous, "snapshot", "s1", timeline), source_with(restored)
    assert find_auth_loss(auth, source) == loss
    copies = (make_compared_copy("a:/data", 20, 20),)
    statements = list_loss_statements(Loss(copies, timeline=1, origin=RestoredOrigin(auth_loss=loss)))
    assert ("lost: nothing" in statements) == (loss is None)
    check_auth_stays_enabled(auth, source, ["auth-off"] if loss == "turned-off" else [], "--snapshot")
    if loss == "turned-off":
        with pytest.raises(Refused, match="enabled in snapshot s1") as refusal:
            check_auth_stays_enabled(auth, source, ["older-data"], "--from-snapshot")
        assert "--from-snapshot s1" in str(refusal.value.remedy)


@pytest.mark.parametrize(
    ("on_members", "stored", "newest"),
    [
        pytest.param([(OFF_4, 1), (ON_4, 1)], None, ON_4, id="a member is behind"),
        pytest.param([(ON_4, 1), (OFF_5, 1)], (ON_4, 1), OFF_5, id="disabled on purpose"),
        pytest.param([(UNUSED_AUTH, 1)], (ON_4, 0), ON_4, id="the members were reset"),
        pytest.param([(UNUSED_AUTH, 2), (ON_7, 1)], (ON_7, 1), UNUSED_AUTH, id="an earlier restore has turned it off"),
        pytest.param([(OFF_4, 1)], (REFUSING_AUTH, 1), REFUSING_AUTH, id="the recorder was locked out"),
        pytest.param([(ON_4, 1)], (REFUSING_AUTH, 1), ON_4, id="a member has the revision"),
    ],
)
def test_the_newest_status_counts(
    on_members: list[tuple[AuthStatus, int]], stored: tuple[AuthStatus, int] | None, newest: AuthStatus
) -> None:
    selected = select_newest_auth(
        [PreviousAuth(status, "directory", "a:/data", timeline) for status, timeline in on_members],
        PreviousAuth(stored[0], "snapshot", "s1", stored[1]) if stored else None,
    )
    assert selected
    assert selected.status == newest


def write_database(path: Path, status: AuthStatus, other_buckets: int = 0) -> Path:
    create_empty_bolt_file(path)
    with BoltEditor(path) as editor:
        for number in range(other_buckets):
            editor.replace(b"%03d" % number + bytes(100), [(b"k", bytes(4000))])
        items = [(b"authEnabled", bytes([status.is_enabled])), (b"authRevision", status.revision.to_bytes(8, "big"))]
        editor.replace(b"auth", items)
        editor.commit()
    return path


def test_the_stores_show_it_in_a_manifest_in_the_data_or_in_the_last_changes(tmp_path: Path) -> None:
    for name in ("state", "local"):
        (tmp_path / name).mkdir(mode=0o700)
    settings = StoreSettings(name="local", directory=tmp_path / "local")
    cluster = sample_cluster(tmp_path / "state", stores=(settings,), signing={"trusted_keys": (TRUSTED,)})
    store = DirectoryStore("local", tmp_path / "local", cluster.name)

    def read() -> tuple[AuthStatus, str] | None:
        source = make_source("file:a.db", others=OtherCopies((read_store_catalog(store),), owner=cluster))
        auth = _read_stores(source, may_download=True)
        return (auth.status, auth.place) if auth else None

    assert read() is None
    append_checksum(database := write_database(tmp_path / "db", ON_4))
    add_base_snapshot(store, NOW, 10, data=database.read_bytes())  # its manifest is like one of 0.2.0
    assert read() == (ON_4, "snapshot")
    add_base_snapshot(store, NOW + MINUTE, 10, auth=OFF_5)
    assert read() == (OFF_5, "snapshot")
    add_segments(
        store, make_changes(10, 20, NOW + MINUTE, auth=OFF_5), make_changes(20, 20, NOW + 2 * MINUTE, auth=ON_7)
    )
    assert read() == (ON_7, "changes")
    add_base_snapshot(store, NOW + 9 * MINUTE, 20, auth=AuthStatus(False, 8))
    assert read() == (AuthStatus(False, 8), "snapshot")


@pytest.mark.parametrize("other_buckets", [0, 80])
def test_a_database_on_a_host_shows_it_without_being_copied(tmp_path: Path, other_buckets: int) -> None:
    database = write_database(tmp_path / "db", ON_7, other_buckets)
    with open_shell(local_host(str(tmp_path / "host"))) as shell:
        with DatabaseReader.open(str(database), shell) as reader:
            assert reader.read_auth_status() == ON_7
        database.write_bytes(bytes(8192))
        with pytest.raises(SnapshotDamaged), DatabaseReader.open(str(database), shell) as reader:
            reader.read_auth_status()
