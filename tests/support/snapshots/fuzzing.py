"""Change the log and the database of a member in ways that their checksums accept, and run all readers on them.

``python -m tests.support.snapshots.fuzzing DATA_DIR FIRST_SEED COUNT`` tries as many changes of a data directory as you
like, and prints those on which a reader has raised a foreign error, or has exceeded a limit. The limits are on the
processor time and the memory of that process, so a busy machine does not matter.
"""

import random
import resource
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from tasks.base.protobuf_fields import iter_protobuf_fields
from tasks.data.copies.last_writes import LogPosition, find_obstacle, list_logged_writes
from tasks.data.kubernetes.encryption import sample_stored_values
from tasks.data.snapshots.database import DatabaseEdits
from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile, encode_meta_page
from tasks.data.snapshots.database.contents import disable_auth_and_nospace, edit_database, read_database_contents
from tasks.data.snapshots.replay import records
from tasks.data.snapshots.replay.log_tail import LogTail
from tasks.data.snapshots.replay.member_log import read_member_log
from tasks.data.snapshots.replay.selection import RAFT_BUCKETS, select_all_entries, select_entries
from tasks.data.snapshots.salvage.pages import DamagedFile
from tasks.data.snapshots.salvage.reading import read_database, read_state
from tasks.data.snapshots.salvage.verdict import SalvageEvidence, judge_result
from tasks.data.snapshots.salvage.writing import write_snapshot
from tasks.data.snapshots.segments.rebuild import truncate_to_revision, write_compacted_copy
from tasks.errors import EtcdFlowsError
from tests.support.snapshots.protobuf import encode_varint

DATABASE_PATH, LOG_PATH = "member/snap/db", f"member/wal/{0:016x}-{0:016x}.wal"
#: For each reader, and a file of up to 2 MiB.
MAX_CPU_SECONDS = 20
#: In addition to what the process has after its imports.
MAX_MEMORY_BYTES = 192 << 20
NUMBERS = (0, 1, 2, 5, 255, 65535, (1 << 32) - 1, 1 << 60, (1 << 63) - 1, 1 << 63, (1 << 64) - 1, (1 << 70) - 1)
_MAX_FAILURES = 20

Record = tuple[int, bytes]


def fuzz_in_child(data_dir: Path, count: int) -> str:
    """Run all readers on a data directory, and on ``count`` changes of it; returns the failures, or nothing."""
    argv = [sys.executable, "-m", __name__, str(data_dir), "0", str(count)]
    process = subprocess.run(argv, capture_output=True, text=True, cwd=Path(__file__).parents[3], check=False)
    return f"{process.stdout}{process.stderr[-2000:]}exit code {process.returncode}" if process.returncode else ""


def write_log(path: Path, log_records: list[Record]) -> None:
    """Write a log with valid checksums, and with free space at its end, as etcd does."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    records.write_records(path, log_records)
    with path.open("ab") as file:
        file.write(bytes(4096))


# --- changes ----------------------------------------------------------------------------------------------------------


def change_message(message: bytes, rng: random.Random) -> bytes:
    """Change one field of a protobuf message, at any depth; change bytes if it is no message."""
    try:
        fields = list(iter_protobuf_fields(message))
    except ValueError:
        fields = []
    if not fields or rng.random() < 0.1:
        return change_bytes(message, rng)
    position = rng.randrange(len(fields))
    number, wire_type, content = fields[position]
    extreme_number = (number, 0, encode_varint(rng.choice(NUMBERS)))
    if rng.random() < 0.7:
        new_fields = [(number, 2, change_message(content, rng)) if wire_type == 2 else extreme_number]
    else:
        other_field = (rng.randrange(12), wire_type, content)
        new_fields = rng.choice([[], [fields[position]] * 3, [extreme_number], [(number, 2, b"")], [other_field]])
    fields[position : position + 1] = new_fields
    return b"".join(_encode_field(*field) for field in fields)


def _encode_field(number: int, wire_type: int, content: bytes) -> bytes:
    length = encode_varint(len(content)) if wire_type == 2 else b""
    return encode_varint(number << 3 | wire_type) + length + content


def change_bytes(data: bytes, rng: random.Random) -> bytes:
    """Cut data off, or replace all or a part of it."""
    start, number = rng.randrange(len(data) + 1), (rng.choice(NUMBERS) % (1 << 64)).to_bytes(8, "big")
    return rng.choice(
        [
            data[:start],
            number + data[8:],
            data[:start] + rng.randbytes(1) + data[start + 1 :],
            data[:start] + rng.choice([b"\xff", b"9", b"["]) * 5000 + data[start:],
        ]
    )


def change_log(path: Path, log_records: list[Record], rng: random.Random) -> None:
    """Write a log in which some records are changed, moved, repeated or missing; sometimes also its frames."""
    changed = list(log_records)
    for _ in range(rng.choice([1, 2, 5, 20])):
        position = rng.randrange(len(changed))
        kind, data = changed[position]
        if rng.random() < 0.7:
            changed[position] = (kind, change_message(data, rng))
        else:
            other = rng.choice(log_records)
            changed[position : position + 1] = rng.choice([[other], [(kind, data), other], [(rng.randrange(7), data)]])
    write_log(path, changed)
    if rng.random() < 0.2:
        path.write_bytes(change_bytes(path.read_bytes(), rng))


def change_items(path: Path, rng: random.Random) -> None:
    """Change keys or values of one bucket, in valid pages."""
    with BoltFile(path) as file:
        bucket = rng.choice([b"key", b"meta", rng.choice(sorted(file.buckets()))])
        items = list(file.items(bucket)) or [(b"\x08\x01\x10\x01", b"")]
    for _ in range(rng.choice([1, 3])):
        position = rng.choice([len(items) - 1, rng.randrange(len(items))])
        key, value = items[position]
        items[position] = rng.choice([(change_message(key, rng), value), (key, change_message(value, rng))])
    with BoltEditor(path) as editor:
        editor.replace(bucket, items)
        editor.commit()


def change_pages(path: Path, rng: random.Random) -> None:
    """Change the numbers in the headers and elements of pages, often to those of other pages."""
    with BoltFile(path) as file:
        meta, data = file.meta, bytearray(file.data)
    for _ in range(rng.choice([1, 3, 30])):
        page = rng.choice([meta.root, rng.randrange(2, meta.pages)])
        offset = rng.choice([8, 10, 12, 16 + 4 * rng.randrange(16), 4 * rng.randrange(128)])
        size = 2 if offset in (8, 10) else rng.choice([4, 8])
        number = rng.choice([page, rng.randrange(meta.pages), rng.choice(NUMBERS) % (1 << 8 * size)])
        start = page * meta.page_size + offset
        data[start : start + size] = number.to_bytes(size, "little")
    path.write_bytes(data)


def change_meta_pages(path: Path, rng: random.Random) -> None:
    """Change a number in one or both meta pages, with a valid checksum."""
    with BoltFile(path) as file:
        meta = file.meta
    number = rng.choice([rng.randrange(meta.pages), rng.choice(NUMBERS) % (1 << 64)])
    changed = meta._replace(**{rng.choice(["root", "pages", "transaction", "free_list"]): number})
    with path.open("r+b") as output:
        for page in rng.choice([(0,), (1,), (0, 1)]):
            output.seek(page * meta.page_size)
            output.write(encode_meta_page(page, changed))


# --- readers ----------------------------------------------------------------------------------------------------------


def read_log_for_restore(database: Path, log_path: Path) -> None:
    """Select entries, and list the last writes, as a restore does before it starts etcd."""
    log = read_member_log([log_path])
    with BoltFile(database) as file:
        buckets = {name: dict(file.items(name)) for name in RAFT_BUCKETS}
    replays = [select_all_entries(log, 0), select_entries(log, buckets)]
    for replay in filter(None, replays):
        assert not replay.indexes or max(replay.last_index, replay.term) < 1 << 64, "they are written to the database"
    positions = [LogPosition(replay.last_index, replay.term) for replay in replays if replay]
    for position in [LogPosition(0, 0), *positions]:
        tail = LogTail.from_log("host:/data", log, position.last_index)
        list_logged_writes(tail, position, find_obstacle(tail, position, [tail]))


def salvage(database: Path, log_path: Path) -> None:
    """Do all that a salvage does without etcd."""
    with database.open("rb", buffering=0) as file, read_database(DamagedFile(file)) as reading:
        for root in reading.roots.all[:2]:
            with read_state(reading.file, root):
                pass
        result = judge_result(SalvageEvidence(reading, read_member_log([log_path]), None), lambda _key, _doubt: None)
        target = database.with_name("salvaged.db")
        target.unlink(missing_ok=True)
        write_snapshot(reading, result, target)


def prepare_for_restore(database: Path) -> None:
    """Read the database, and make all edits that a restore can make."""
    contents = read_database_contents(database)
    edit_database(database, DatabaseEdits(contents.leases, contents.revision + 1, True, True, admins=("admin",)))
    truncate_to_revision(database, max(contents.revision - 1, contents.compact_revision))


def list_readers(database: Path, log_path: Path) -> Iterator[Callable[[], object]]:
    """Yield all ways to read a member's files; the last ones change the database."""
    yield partial(read_log_for_restore, database, log_path)
    yield partial(salvage, database, log_path)
    yield partial(sample_stored_values, database)
    yield partial(write_compacted_copy, database, database.with_name("compacted.db"))
    yield partial(disable_auth_and_nospace, database)
    yield partial(prepare_for_restore, database)


# --- the child process ------------------------------------------------------------------------------------------------


class OutOfTime(BaseException):
    """A reader has used up its processor time; no reader catches this."""


def _set_limits() -> None:
    def interrupt(*_: object) -> None:
        raise OutOfTime

    signal.signal(signal.SIGPROF, interrupt)
    limit = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize() + MAX_MEMORY_BYTES
    resource.setrlimit(resource.RLIMIT_AS, (limit, limit))


def _run_readers(database: Path, log_path: Path) -> Iterator[str]:
    """Yield the end of the traceback of each failure."""
    for read in list_readers(database, log_path):
        signal.setitimer(signal.ITIMER_PROF, MAX_CPU_SECONDS)
        try:
            with suppress(EtcdFlowsError):
                read()
        except Exception, OutOfTime:  # noqa: BLE001 - these are the result
            yield traceback.format_exc(limit=-3)
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)


def _fuzz(data_dir: Path, seeds: range, scratch: Path) -> Iterator[str]:
    database, log_path = scratch / "db", scratch / Path(LOG_PATH).name
    original_database = (data_dir / DATABASE_PATH).read_bytes()
    database.write_bytes(original_database)
    yield from (f"unchanged: {failure}" for failure in _run_readers(database, data_dir / LOG_PATH))
    if not seeds:
        return
    parts = records.read_records(data_dir / LOG_PATH)
    log_records = [(record.kind, record.data) for record in parts if isinstance(record, records.LogRecord)]
    for seed in seeds:
        rng = random.Random(seed)
        database.write_bytes(original_database)
        if change_database := rng.choice([None, None, change_items, change_items, change_pages, change_meta_pages]):
            change_database(database, rng)
            write_log(log_path, log_records)
        else:
            change_log(log_path, log_records, rng)
        yield from (f"seed {seed}: {failure}" for failure in _run_readers(database, log_path))


def main() -> None:
    """Print the first failures; the exit code is 1 if there is any."""
    data_dir, first_seed, count = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    _set_limits()
    failure_count = 0
    with tempfile.TemporaryDirectory() as scratch:
        for failure in _fuzz(data_dir, range(first_seed, first_seed + count), Path(scratch)):
            print(failure, flush=True)
            failure_count += 1
            if failure_count == _MAX_FAILURES:
                break
    sys.exit(1 if failure_count else 0)


if __name__ == "__main__":
    main()
