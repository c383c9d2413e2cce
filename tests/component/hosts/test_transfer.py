"""Large files over a real sshd: checked, resumed, refused."""

import hashlib
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from io import BufferedReader
from pathlib import Path

import pytest

from tasks.errors import CommandFailed, HostError, HostUnreachable, InputError, TransientHostError
from tasks.machines.ssh import compression, download, link_speed, pool, upload
from tasks.machines.ssh.compression import TransferCodec, read_file_chunk
from tasks.machines.ssh.download import pull_file
from tasks.machines.ssh.shell import Shell, open_shell
from tasks.machines.ssh.upload import SimilarData, push_file
from tests.support.cli.cluster_cli import ROOT
from tests.support.cli.transfers import record_transfers
from tests.support.ssh.sshd import Sshd, local_host

pytestmark = pytest.mark.component
MIB = 1 << 20
SIZE = 3 * MIB + 77


@pytest.fixture(autouse=True)
def small_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    """Transfer files in small ranges."""
    monkeypatch.setattr(upload, "PUSH_RANGE_BYTES", MIB)
    monkeypatch.setattr(download, "PULL_RANGE_BYTES", MIB)


@pytest.fixture
def content() -> bytes:
    return os.urandom(SIZE)


@pytest.fixture
def source(tmp_path: Path, content: bytes) -> Path:
    path = tmp_path / "source"
    path.write_bytes(content)
    return path


@pytest.fixture(params=["ssh", "local"])
def shell(request: pytest.FixtureRequest) -> Iterator[Shell]:
    host = request.getfixturevalue("sshd").host() if request.param == "ssh" else local_host()
    with open_shell(host) as shell:
        yield shell


@pytest.fixture
def sent_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The size of each range that was sent."""
    sizes: list[int] = []
    send = upload._Upload._send_range

    def record_call(transfer: upload._Upload, offset: int, limit: int) -> int:
        end = send(transfer, offset, limit)
        sizes.append(end - offset)
        return end

    monkeypatch.setattr(upload._Upload, "_send_range", record_call)
    return sizes


def push(shell: Shell, source: Path, target: Path, *, pack: bool = False) -> None:
    push_file(shell, source, str(target), sha256=hashlib.sha256(source.read_bytes()).hexdigest(), pack=pack)


def list_names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def partial_path(target: Path, content: bytes) -> Path:
    """Return the path of the partial file next to a destination."""
    return target.with_name(f".{target.name}.etcd-flows-{hashlib.sha256(content).hexdigest()[:8]}")


def test_a_push_publishes_its_progress(shell: Shell, source: Path, tmp_path: Path) -> None:
    with record_transfers() as transfers:
        push(shell, source, tmp_path / "target")
    assert transfers == {f"copying {source.name}": (SIZE, SIZE)}


def test_a_file_is_pushed_privately_and_pulled_unchanged(
    shell: Shell, source: Path, content: bytes, tmp_path: Path, sent_sizes: list[int]
) -> None:
    target = tmp_path / "new dir" / "it's here"
    for _ in range(2):
        push(shell, source, target)
        assert sum(sent_sizes) == SIZE, "a complete file is not sent again"
    assert target.read_bytes() == content
    assert target.stat().st_mode & 0o7777 == 0o600
    assert list_names(target.parent) == ["it's here"]
    pieces = list(pull_file(shell, str(target)))
    assert b"".join(pieces) == content
    assert max(map(len, pieces)) <= MIB


BLOCK = 256 << 10


@pytest.mark.parametrize(
    ("print_script", "expected_sizes"),
    [
        pytest.param("cat {source}", [], id="the same"),
        pytest.param("cat {source} {source}", [], id="longer"),
        pytest.param("printf 12345678; tail -c +9 {source}", [BLOCK], id="another start"),
        pytest.param(f"head -c {2 * MIB + 1} {{source}}; exit 1", [MIB, 77], id="ends early"),
        pytest.param("cat {source}.missing", [MIB, MIB, MIB, 77], id="missing"),
    ],
)
def test_a_host_with_similar_data_gets_only_the_blocks_that_differ(
    shell: Shell, source: Path, tmp_path: Path, sent_sizes: list[int], print_script: str, expected_sizes: list[int]
) -> None:
    target, content = tmp_path / "new dir" / "target", source.read_bytes()
    similar = SimilarData(str(tmp_path), print_script=f"{print_script.format(source=source)}\n")
    push_file(shell, source, str(target), sha256=hashlib.sha256(content).hexdigest(), similar=similar)
    assert sent_sizes == expected_sizes
    assert target.read_bytes() == content
    assert target.stat().st_mode & 0o7777 == 0o600
    assert list_names(target.parent) == ["target"]


@pytest.mark.parametrize(("own_size", "expected_sizes"), [(SIZE, []), (SIZE + 9, []), (SIZE - 32, [77])])
def test_a_host_starts_with_its_own_file(
    shell: Shell, source: Path, tmp_path: Path, sent_sizes: list[int], own_size: int, expected_sizes: list[int]
) -> None:
    target, own_file, content = tmp_path / "target", tmp_path / "own", source.read_bytes()
    own_file.write_bytes(content.ljust(own_size)[:own_size])
    similar = SimilarData(str(tmp_path), own_file=str(own_file))
    push_file(shell, source, str(target), sha256=hashlib.sha256(content).hexdigest(), similar=similar)
    assert (sent_sizes, target.read_bytes() == content) == (expected_sizes, True)


def test_a_block_that_was_sent_is_verified(source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload, "TRANSFER_CODECS", ("gzip",))
    monkeypatch.setattr(upload, "DECOMPRESS_COMMANDS", {"gzip": "gzip -dc | tr a b"})
    source.write_bytes(content := compressible_data(SIZE))
    similar = SimilarData(str(tmp_path), print_script=f"printf X; tail -c +2 {source}\n")
    sha256 = hashlib.sha256(content).hexdigest()
    with pytest.raises(HostError, match="different SHA-256"):
        push_file(Shell(local_host()), source, str(tmp_path / "target"), sha256=sha256, pack=True, similar=similar)


def test_an_attempt_that_was_given_up_cannot_write_to_the_finished_file(source: Path, tmp_path: Path) -> None:
    """Its host notices the broken connection only when the file has become a member's database."""
    target, content = tmp_path / "there", source.read_bytes()
    partial_file = partial_path(target, content)
    script = f"p={partial_file}\n{upload._OPEN_TEMPORARY_FILE_SCRIPT}echo ready\n"
    script += upload._WRITE_RANGE_SCRIPT.format(unpack="", block=MIB, offset=0, end=0)
    with subprocess.Popen(["sh", "-euc", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as late_attempt:
        assert late_attempt.stdout
        assert late_attempt.stdout.readline() == b"ready\n"
        push(Shell(local_host()), source, target)
        late_attempt.communicate(b"the bytes that were on their way")
    assert target.read_bytes() == content


def test_a_file_is_sent_whole_if_the_source_of_similar_data_hangs(
    shell: Shell, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload, "timeout_for_bytes", lambda size: 5)
    target, content = tmp_path / "target", source.read_bytes()
    similar = SimilarData(str(tmp_path), print_script="printf start; sleep 15\n")
    push_file(shell, source, str(target), sha256=hashlib.sha256(content).hexdigest(), similar=similar)
    assert target.read_bytes() == content


def compressible_data(size: int) -> bytes:
    """Return ``size`` bytes that compress well."""
    return b"".join(b"%d: the same again, and again\n" % number for number in range(size // 20))[:size]


@pytest.mark.parametrize("packer", ["zstd", "gzip"])
def test_compressible_data_is_compressed_and_resumes_at_any_offset(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, packer: str, sent_sizes: list[int]
) -> None:
    monkeypatch.setattr(upload, "TRANSFER_CODECS", (packer,))
    travelled: list[int] = []

    def record_call(file: BufferedReader, sha256: str, chunk: range, packer: TransferCodec | None) -> bytes:
        travelled.append(len(compressed := read_file_chunk(file, sha256, chunk, packer)))
        return compressed

    monkeypatch.setattr(upload, "read_file_chunk", record_call)
    source, target, content = tmp_path / "source", tmp_path / "there", compressible_data(SIZE)
    source.write_bytes(content)
    partial_path(target, content).write_bytes(content[: MIB + 5])
    push(shell, source, target, pack=True)
    assert sum(sent_sizes) == SIZE - MIB - 5
    assert target.read_bytes() == content
    assert 0 < sum(travelled) < SIZE / 5


def test_incompressible_data_is_sent_uncompressed(
    shell: Shell, source: Path, content: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compression, "_get_shared_chunk", lambda *_: pytest.fail("it was packed"))
    push(shell, source, tmp_path / "there", pack=True)
    source.write_bytes(compressible_data(SIZE))
    push(shell, source, tmp_path / "there")


@pytest.mark.parametrize("size", [0, 2 * MIB])
def test_files_at_range_boundaries_are_transferred_completely(
    shell: Shell, tmp_path: Path, size: int, sent_sizes: list[int]
) -> None:
    source, target = tmp_path / "source", tmp_path / "there"
    source.write_bytes(os.urandom(size))
    push(shell, source, target)
    assert sum(sent_sizes) == size
    assert target.read_bytes() == b"".join(pull_file(shell, str(target))) == source.read_bytes()


def test_a_later_push_resumes_and_removes_stale_partial_files(
    shell: Shell, source: Path, content: bytes, tmp_path: Path, sent_sizes: list[int]
) -> None:
    target = tmp_path / "there"
    partial_path(target, content).write_bytes(content[: 2 * MIB + 5])
    partial_path(target, b"other").write_bytes(b"older content")
    push(shell, source, target)
    assert sum(sent_sizes) == SIZE - 2 * MIB - 5
    assert target.read_bytes() == content
    assert not [name for name in list_names(tmp_path) if "etcd-flows" in name]


def test_a_damaged_beginning_is_sent_again(
    shell: Shell, source: Path, content: bytes, tmp_path: Path, sent_sizes: list[int]
) -> None:
    target = tmp_path / "there"
    partial_path(target, content).write_bytes(bytes(2 * MIB))
    push(shell, source, target)
    assert sum(sent_sizes) == 2 * SIZE - 2 * MIB
    assert target.read_bytes() == content


def test_a_checksum_mismatch_is_an_error_and_deletes_the_partial_copy(
    shell: Shell, source: Path, tmp_path: Path
) -> None:
    target = tmp_path / "there"
    with pytest.raises(HostError, match="different SHA-256") as excinfo:
        push_file(shell, source, str(target), sha256="0" * 64)
    assert "was deleted" in str(excinfo.value.state)
    assert not [name for name in list_names(tmp_path) if "there" in name]


def test_missing_and_relative_paths_are_errors(shell: Shell, source: Path, tmp_path: Path) -> None:
    for remote in ("there", "/there/"):
        with pytest.raises(InputError):
            push_file(shell, source, remote, sha256="0" * 64)
    with pytest.raises(InputError, match="can't be read"):
        push_file(shell, tmp_path / "none", "/there", sha256="0" * 64)
    with pytest.raises(CommandFailed, match="No such file"):
        list(pull_file(shell, str(tmp_path / "none")))


def test_a_file_that_changes_while_it_is_pulled_is_an_error(shell: Shell, source: Path) -> None:
    pieces = pull_file(shell, str(source))
    next(pieces)
    with source.open("r+b") as file:
        file.write(b"changed")
    with pytest.raises(HostError, match="its SHA-256 there differs"):
        list(pieces)
    pieces = pull_file(shell, str(source), verify=False)
    next(pieces)
    with source.open("r+b") as file:
        file.write(b"again")
    list(pieces)
    pieces = pull_file(shell, str(source))
    next(pieces)
    os.truncate(source, MIB + 9)
    with pytest.raises(HostError, match="shorter"):
        list(pieces)


@pytest.fixture
def slow_shell(sshd: Sshd, monkeypatch: pytest.MonkeyPatch) -> Shell:
    """A shell whose connection has been measured as slow."""
    monkeypatch.setattr(link_speed, "MIN_BYTES_TO_MEASURE", 0)
    with pool.reserve_connection(sshd.host()) as connection:
        connection.is_slow = True
    return Shell(sshd.host())


def pull_and_count(shell: Shell, source: Path) -> int:
    """Assert that a file is pulled unchanged; returns the bytes that the connection has transferred."""
    assert b"".join(pull_file(shell, str(source))) == source.read_bytes()
    with pool.reserve_connection(shell.host) as connection:
        return connection.bytes_transferred


@pytest.mark.parametrize("codec", ["zstd", "gzip"])
def test_a_slow_link_carries_compressed_data_also_where_only_a_part_compresses(
    slow_shell: Shell, source: Path, content: bytes, monkeypatch: pytest.MonkeyPatch, codec: str
) -> None:
    monkeypatch.setattr(download, "TRANSFER_CODECS", (codec,))
    monkeypatch.setattr(download, "COMPRESSED_RANGE_BYTES", 8 * MIB)
    source.write_bytes(bytes(10 * MIB) + content + bytes(10 * MIB))
    assert pull_and_count(slow_shell, source) < SIZE + 4 * MIB  # a range that outgrows its limit is requested again


@pytest.mark.parametrize("command", ["false", "echo invalid", "head -c 99999 | gzip", "cat /dev/zero"])
def test_a_file_is_pulled_uncompressed_if_the_host_fails_to_compress_it(
    slow_shell: Shell, source: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(download, "TRANSFER_CODECS", ("gzip",))
    monkeypatch.setattr(download, "COMPRESS_COMMANDS", {"gzip": command})
    source.write_bytes(bytes(SIZE))
    assert pull_and_count(slow_shell, source) > SIZE - 99999


def test_compressed_data_with_a_wrong_checksum_is_an_error(
    slow_shell: Shell, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(download, "TRANSFER_CODECS", ("gzip",))
    monkeypatch.setattr(download, "COMPRESS_COMMANDS", {"gzip": "{ gzip | head -c -8; printf 12345678; }"})
    with pytest.raises(HostError, match="compressed data is damaged"):
        list(pull_file(slow_shell, str(source), verify=False))


def test_compressed_data_that_differs_from_the_file_is_an_error(
    slow_shell: Shell, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(download, "TRANSFER_CODECS", ("gzip",))
    monkeypatch.setattr(download, "COMPRESS_COMMANDS", {"gzip": "tr a b | gzip"})
    with pytest.raises(HostError, match="its SHA-256 there differs"):
        list(pull_file(slow_shell, str(source)))


@pytest.mark.parametrize(("local_seconds", "samples"), [(1.0, 0), (0.0, 1)], ids=["local", "far away"])
def test_a_fast_link_carries_uncompressed_data_and_is_measured_unless_it_is_local(
    sshd: Sshd, source: Path, monkeypatch: pytest.MonkeyPatch, local_seconds: float, samples: int
) -> None:
    monkeypatch.setattr(link_speed, "LOCAL_ROUND_TRIP_SECONDS", local_seconds)
    monkeypatch.setattr(link_speed, "MIN_BYTES_TO_MEASURE", 0)
    monkeypatch.setattr(link_speed, "SLOW_BYTES_PER_SECOND", 1)
    source.write_bytes(bytes(SIZE))
    assert pull_and_count(Shell(sshd.host()), source) // MIB == SIZE // MIB + samples


@pytest.mark.parametrize(
    ("seconds", "is_slow"),
    [((0.05, 0.4, 0.25), True), ((0.05, 0.4, 0.06), False), ((0.5, 0.51), False)],
    ids=["50 Mbit/s", "one delay", "slow sudo"],
)
def test_a_link_is_slow_only_if_each_sample_takes_long(
    sshd: Sshd, monkeypatch: pytest.MonkeyPatch, seconds: tuple[float, ...], *, is_slow: bool
) -> None:
    durations, size = iter(seconds), link_speed.MIN_BYTES_TO_MEASURE
    monkeypatch.setattr(link_speed, "LOCAL_ROUND_TRIP_SECONDS", 0.0)
    monkeypatch.setattr(link_speed, "_time_download", lambda *_: next(durations))
    assert not link_speed.is_worth_compressing(sshd.host(), size), "no connection is opened for it"
    Shell(sshd.host()).run("true")
    assert [link_speed.is_worth_compressing(sshd.host(), size) for _ in range(2)] == [is_slow, is_slow]


def cut_when(sshd: Sshd, *moments: Callable[[], bool]) -> threading.Thread:
    """Cut all connections once at each moment."""

    def watch() -> None:
        for moment in moments:
            while not moment():
                threading.Event().wait(0.002)
            sshd.kill_sessions()

    thread = threading.Thread(target=watch)
    thread.start()
    return thread


def test_a_cut_connection_is_resumed_in_both_directions(
    sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sent_sizes: list[int]
) -> None:
    monkeypatch.setattr(upload, "PUSH_RANGE_BYTES", 8 * MIB)
    monkeypatch.setattr(download, "PULL_RANGE_BYTES", 8 * MIB)
    content = os.urandom(24 * MIB)
    source, target = tmp_path / "source", tmp_path / "there"
    source.write_bytes(content)
    partial_file = partial_path(target, content)

    def reached(size: int) -> Callable[[], bool]:
        return lambda: partial_file.exists() and partial_file.stat().st_size >= size

    with open_shell(sshd.host()) as shell:
        cutter = cut_when(sshd, reached(3 * MIB), reached(11 * MIB))
        push(shell, source, target)
        cutter.join()
        assert target.read_bytes() == content
        assert (sshd.directory / "log").read_text().count("Accepted publickey") >= 2
        assert sum(sent_sizes) <= len(content)

        received = bytearray()
        cutter = cut_when(sshd, lambda: len(received) >= 3 * MIB, lambda: len(received) >= 11 * MIB)
        for piece in pull_file(shell, str(target)):
            received += piece
        cutter.join()
        assert bytes(received) == content


def test_connections_are_renewed_during_a_large_transfer(
    sshd: Sshd, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "RECONNECT_AFTER_BYTES", MIB + MIB // 2)
    with open_shell(sshd.host()) as shell:
        push(shell, source, tmp_path / "there")
    assert (sshd.directory / "log").read_text().count("Accepted publickey") == 2  # after two of four


def test_a_transfer_fails_if_the_host_stays_unreachable(sshd: Sshd, source: Path, tmp_path: Path) -> None:
    with open_shell(sshd.host()) as shell:
        pieces = pull_file(shell, str(source))
        next(pieces)
        sshd.stop()
        with pytest.raises(TransientHostError):
            list(pieces)
        with pytest.raises(HostUnreachable):
            push(shell, source, tmp_path / "there")


# The idle threads stand for those of a run: they take the heaps that the downloads have left.
DOWNLOAD_REPEATEDLY = """
import sys, threading
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.download import pull_file
from tests.support.bench.timed_run import peak_memory_mib
from tests.support.ssh.sshd import local_host

for _ in range(8):
    sum(map(len, pull_file(Shell(local_host()), sys.argv[1], verify=False)))
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    print(peak_memory_mib())
"""


def test_memory_does_not_grow_with_the_number_of_downloads(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.write_bytes(bytes(61 * MIB))
    output = subprocess.check_output([sys.executable, "-c", DOWNLOAD_REPEATEDLY, source], cwd=ROOT)
    first_peak_mib, *_, last_peak_mib = map(float, output.split())
    assert last_peak_mib - first_peak_mib < 40
