"""Which failures of etcd's programs mean a damaged snapshot, and which only a problem of this machine."""

from pathlib import Path

import pytest

from tasks.data.snapshots.verify.temporary_member import (
    etcdutl_restore_error,
    parse_etcdutl_status,
    temporary_member_start_error,
    verify_database_pages,
)
from tasks.errors import SnapshotDamaged, SnapshotError
from tasks.machines.etcd.startup import TemporaryMemberFailed, temporary_member_timeout
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries


def test_a_program_that_can_not_be_executed_is_not_reported_as_damage(tmp_path: Path) -> None:
    """As on a file system that is mounted noexec."""
    program = tmp_path / "etcdutl"
    program.write_text("#!/bin/sh\n")
    (tmp_path / "snapshot.db").touch()
    with pytest.raises(SnapshotError, match="can't be started") as excinfo:
        verify_database_pages(tmp_path / "snapshot.db", LocalEtcdBinaries("3.6.17", tmp_path))
    assert "etcd.release.cache" in (excinfo.value.remedy or "")


@pytest.mark.parametrize(
    ("code", "log_text", "damaged"),
    [
        (1, "Error: snapshot file integrity check failed. 2 errors found.\npage 7: multiple references", True),
        (2, "panic: assertion failed: Page expected to be: 7, but self identifies as 0\n\ngoroutine 1", True),
        (2, "unexpected fault address 0x7f0\nfatal error: fault\n[signal SIGBUS: bus error code=0x2]", True),
        (-9, "", False),
        (137, "Killed", False),
        (1, "Error: mmap failed: cannot allocate memory", False),
        (2, "fatal error: runtime: out of memory", False),
        (2, "sh: 3: cannot create /var/tmp/etcd-flows-drill-x/beat: Directory nonexistent", False),
        (127, "sh: 5: /var/tmp/etcd-flows-drill-x/bin/etcdutl: not found", False),
    ],
)
def test_only_a_fault_in_the_file_is_damage(code: int, log_text: str, damaged: bool) -> None:
    """A mark "damaged" makes `latest` an older snapshot."""
    with pytest.raises(SnapshotError) as excinfo:
        parse_etcdutl_status("snapshot.db", code, "", log_text)
    assert isinstance(excinfo.value, SnapshotDamaged) == damaged
    for error in (excinfo.value, etcdutl_restore_error("snapshot.db", code, log_text)):
        assert ("another" in (error.remedy or "")) == damaged


@pytest.mark.parametrize(
    ("code", "log", "exited"),
    [
        (1, '{"level":"fatal","msg":"discovery failed","error":"wal: crc mismatch"}', True),
        (1, '{"level":"fatal","msg":"discovery failed","error":"write wal/0.tmp: no space left on device"}', False),
        (137, "", False),
        (None, '{"level":"warn","msg":"slow fdatasync"}', False),
    ],
)
def test_a_slow_or_killed_member_is_not_reported_as_damage(code: int | None, log: str, exited: bool) -> None:
    """Only without good data a survivor's database is used without its log."""
    assert isinstance(temporary_member_start_error(log, code, 120), TemporaryMemberFailed) == exited
    assert temporary_member_timeout(8 << 30) > 3600
