"""A host that starts with similar data must not end up with that data instead of the file."""

import hashlib
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import pytest

from tasks.errors import CommandFailed
from tasks.machines.ssh import upload
from tasks.machines.ssh.compression import DECOMPRESS_COMMANDS
from tasks.machines.ssh.shell import open_shell
from tasks.machines.ssh.upload import SimilarData, push_file
from tests.support.ssh.sshd import local_host


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_failed_decompression_does_not_leave_the_similar_data_as_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_killed: bool
) -> None:
    source, other, target = tmp_path / "source", tmp_path / "other", tmp_path / "target"
    content = b"new " * 1000
    source.write_bytes(content)
    other.write_bytes(b"old " * 1000)
    monkeypatch.setattr(upload, "TRANSFER_CODECS", ("gzip",))
    outcome: AbstractContextManager[object] = nullcontext()
    if is_killed:
        monkeypatch.setitem(DECOMPRESS_COMMANDS, "gzip", "sh -c 'cat >/dev/null; exit 137'")
        outcome = pytest.raises(CommandFailed, match="the input ended early")

    sha256, similar = hashlib.sha256(content).hexdigest(), SimilarData(str(tmp_path), own_file=str(other))
    with outcome, open_shell(local_host()) as shell:
        push_file(shell, source, str(target), sha256=sha256, pack=True, similar=similar)
    assert not target.exists() if is_killed else target.read_bytes() == content
