"""A file is sent while it is being written; then only what has changed is sent, and the whole is verified."""

import hashlib
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tasks.machines.ssh import growing_file, upload
from tasks.machines.ssh.compression import TransferCodec
from tasks.machines.ssh.growing_file import GrowingFile
from tasks.machines.ssh.shell import Shell, open_shell
from tasks.machines.ssh.upload import HeadStart, push_file
from tests.lab.system import wait_until
from tests.support.ssh.sshd import local_host

pytestmark = pytest.mark.component
MIB = 1 << 20
SIZE = 20 * MIB + 32
CONTENT = b"".join(b"%15d\n" % number for number in range(SIZE // 16))


@pytest.fixture(params=["ssh", "local"])
def shell(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shell]:
    monkeypatch.setattr(growing_file, "PUSH_RANGE_BYTES", 6 * MIB)
    with open_shell(request.getfixturevalue("sshd").host() if request.param == "ssh" else local_host()) as shell:
        yield shell


def send_while_writing(shell: Shell, source: Path, early: Path, written: int = SIZE) -> HeadStart:
    """The writer goes on only when the host has got the first half, and is given up if it does not get to the end."""
    source.write_bytes(CONTENT[: 10 * MIB])
    with closing(GrowingFile(source, SIZE)) as file, ThreadPoolExecutor(2) as pool:
        pool.submit(file.follow)
        counts = pool.submit(list, file.send(shell, str(early)))
        try:
            wait_until("the host has got a part", lambda: early.exists() and early.stat().st_size >= 6 * MIB, 30)
            with source.open("ab") as writer:
                writer.write(CONTENT[10 * MIB : written])
            if written == SIZE:
                counts.result(60)
        finally:
            file.stop()
        return HeadStart(str(early), tuple(file.checksums[: counts.result()[-1]]))


def complete(shell: Shell, source: Path, head_start: HeadStart, monkeypatch: pytest.MonkeyPatch) -> list[range]:
    """Push the file, check what the host has, and return the ranges that were sent."""
    ranges, script = list[range](), upload.write_range_script

    def record_range(offsets: range, codec: TransferCodec | None) -> str:
        ranges.append(offsets)
        return script(offsets, codec)

    monkeypatch.setattr(upload, "write_range_script", record_range)
    target, content = source.with_name("target"), source.read_bytes()
    push_file(shell, source, str(target), sha256=hashlib.sha256(content).hexdigest(), pack=True, similar=head_start)
    assert target.read_bytes() == content
    assert sorted(path.name for path in source.parent.iterdir() if "early" in path.name or "target" in path.name) == [
        "target"
    ]
    return ranges


def overwrite(path: Path, *offsets: int) -> None:
    with path.open("r+b") as file:
        for offset in offsets:
            os.pwrite(file.fileno(), b"changed", offset)


TAIL = range(20 * MIB, SIZE)
CHANGES = {
    "unchanged": (lambda source, early: None, [TAIL]),
    "edited here": (
        lambda source, early: overwrite(source, 0, 2 * MIB, 9 * MIB),
        [range(3 * MIB), range(9 * MIB, 10 * MIB), TAIL],
    ),
    "shortened here": (lambda source, early: os.truncate(source, 5 * MIB + 9), [range(5 * MIB, 5 * MIB + 9)]),
    "damaged there": (lambda source, early: overwrite(early, 7 * MIB), [TAIL, range(SIZE)]),
    "removed there": (lambda source, early: early.unlink(), [range(SIZE)]),
}


@pytest.mark.parametrize(("change", "expected"), CHANGES.values(), ids=CHANGES)
def test_only_what_differs_is_sent_again(
    shell: Shell,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    change: Callable[[Path, Path], None],
    expected: list[range],
) -> None:
    source, early = tmp_path / "source", tmp_path / "early"
    head_start = send_while_writing(shell, source, early)
    change(source, early)
    assert complete(shell, source, head_start, monkeypatch) == expected


def test_a_transfer_that_was_stopped_is_continued(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "source"
    head_start = send_while_writing(shell, source, tmp_path / "early", written=10 * MIB)
    source.write_bytes(CONTENT)
    assert 6 <= len(head_start.checksums) <= 10
    assert complete(shell, source, head_start, monkeypatch) == [range(len(head_start.checksums) * MIB, SIZE)]


def test_the_host_that_has_the_original_gets_only_its_end(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, original, early = tmp_path / "source", tmp_path / "original", tmp_path / "early"
    original.write_bytes(CONTENT[: 20 * MIB])
    source.write_bytes(CONTENT)
    with closing(GrowingFile(source, SIZE)) as file:
        file.follow()
        (count,) = file.copy_original(shell, str(original), str(early))
    assert complete(shell, source, HeadStart(str(early), tuple(file.checksums[:count])), monkeypatch) == [TAIL]
