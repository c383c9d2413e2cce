"""Whatever a member's log and database contain, their readers end soon, and raise only our errors.

Random changes do not find files that are only expensive, so those are crafted. The component test of this name starts
from the files of real members.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.data.snapshots.database.bolt_file import (
    BRANCH_ELEMENT,
    BRANCH_PAGE,
    LEAF_ELEMENT,
    LEAF_PAGE,
    PAGE_HEADER,
    BoltEditor,
    BoltFile,
    encode_meta_page,
)
from tasks.data.snapshots.database.contents import REVISION_KEY_STRUCT
from tasks.data.snapshots.replay.records import ENTRY_RECORD, METADATA_RECORD, STATE_RECORD
from tests.support.snapshots.etcd_tools import create_empty_database
from tests.support.snapshots.fuzzing import DATABASE_PATH, LOG_PATH, Record, fuzz_in_child, write_log
from tests.support.snapshots.protobuf import encode_protobuf_message as encode

pytestmark = pytest.mark.slow

PAGE_BYTES = 4096
PUT = encode({1: b"/registry/secrets/a/b", 2: b"k8s:enc:aescbc:v1:key1:value", 3: 7})
TRANSACTION = encode({1: encode({2: 2, 3: b"a", 6: 5}), 2: encode({2: PUT}), 3: encode({3: encode({1: b"a"})})})
REQUESTS = ({4: PUT}, {5: encode({1: b"a", 2: b"\0"})}, {6: TRANSACTION}, {9: encode({1: 7})})
MEMBER = b'{"id":1,"peerURLs":["https://a:2"]}'


def entry(index: int, request: bytes = b"", term: int = 2) -> Record:
    return ENTRY_RECORD, encode({2: term, 3: index, 4: request})


def encode_record(revision: int, key: bytes, value: bytes) -> tuple[bytes, bytes]:
    """A record that creates a key with the lease 7."""
    return REVISION_KEY_STRUCT.pack(revision, b"_", 0), encode({1: key, 2: revision, 3: revision, 4: 1, 5: value, 6: 7})


def replace_buckets(data_dir: Path, buckets: dict[bytes, list[tuple[bytes, bytes]]]) -> None:
    with BoltEditor(data_dir / DATABASE_PATH) as editor:
        for name, items in buckets.items():
            editor.replace(name, items)
        editor.commit()


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """With a small log and database that have all kinds of records."""
    (tmp_path / DATABASE_PATH).parent.mkdir(parents=True)
    create_empty_database(tmp_path / DATABASE_PATH)
    value = b"k8s:enc:aescbc:v1:key1:" + b"v" * 1000
    buckets = {
        b"alarm": [(encode({1: 1, 2: 1}), b"")],
        b"key": [encode_record(revision, b"/registry/secrets/a/%d" % revision, value) for revision in range(2, 12)],
        b"lease": [((7).to_bytes(8, "big"), encode({1: 7, 2: 60}))],
        b"members": [(b"1", MEMBER)],
        b"meta": [(b"consistent_index", (2).to_bytes(8, "big")), (b"term", (2).to_bytes(8, "big"))],
    }
    replace_buckets(tmp_path, buckets)
    first_entry = (ENTRY_RECORD, encode({1: 1, 2: 1, 3: 1, 4: encode({3: 1, 4: MEMBER})}))
    entries = [entry(index, encode(request)) for index, request in enumerate(REQUESTS * 2, start=2)]
    state = (STATE_RECORD, encode({1: 2, 3: 4}))
    write_log(tmp_path / LOG_PATH, [(METADATA_RECORD, encode({1: 1, 2: 1})), first_entry, *entries, state])
    return tmp_path


def test_random_changes_raise_only_our_errors_within_the_limits(data_dir: Path) -> None:
    assert fuzz_in_child(data_dir, count=100) == ""


def replace_a_far_entry(data_dir: Path) -> None:
    write_log(data_dir / LOG_PATH, [entry(1 << 60), entry(5)])


def use_a_term_of_70_bits(data_dir: Path) -> None:
    write_log(data_dir / LOG_PATH, [entry(1, term=1 << 69), (STATE_RECORD, encode({1: 2, 3: 1}))])


def nest_transactions(data_dir: Path) -> None:
    transaction = encode({2: encode({2: encode({1: b"key", 2: bytes(1 << 20)})})})
    for _ in range(126):
        transaction = encode({2: encode({4: transaction})})
    write_log(data_dir / LOG_PATH, [entry(1, encode({6: transaction}))])


def delete_all_keys_again_and_again(data_dir: Path) -> None:
    puts = b"".join(encode({2: encode({2: encode({1: b"%d" % number, 2: b"v"})})}) for number in range(10_000))
    deletion = encode({2: encode({3: encode({1: b"0", 2: b"\0"})})})
    write_log(data_dir / LOG_PATH, [entry(1, encode({6: puts + deletion * 10_000}))])


def overlap_frames(data_dir: Path) -> None:
    """Each frame reaches to the end of the file, and has a wrong checksum."""
    frames = []
    for size in range(1 << 20, 1 << 15, -32):
        record_start = encode({1: ENTRY_RECORD, 2: 1, 3: b""})[:-1] + encode({1: size - 8})[1:]
        frames.append((size.to_bytes(8, "little") + record_start).ljust(32, b"x"))
    (data_dir / LOG_PATH).write_bytes(b"".join(frames).ljust(2 << 20, b"x"))


def repeat_a_lease(data_dir: Path) -> None:
    keys = [encode_record(revision, b"%d" % revision, b"v") for revision in range(2, 6000)]
    replace_buckets(data_dir, {b"key": keys, b"lease": [((7).to_bytes(8, "big"), b"")] * 6000})


def use_the_last_transaction(data_dir: Path) -> None:
    with BoltFile(data_dir / DATABASE_PATH) as file:
        meta = file.meta
    with (data_dir / DATABASE_PATH).open("r+b") as output:
        output.write(encode_meta_page(0, meta._replace(transaction=(1 << 64) - 1)))


def share_a_large_leaf(data_dir: Path) -> None:
    """The root is a branch of which all children are the same leaf; that fits none of them."""
    path, count, overflow = data_dir / DATABASE_PATH, 4000, 20
    with BoltFile(path) as file:
        meta = file.meta
    branch, leaf = meta.pages, meta.pages + 1 + overflow
    positions = [16 * (count - number) + 2 * number for number in range(count)]
    branch_page = PAGE_HEADER.pack(branch, BRANCH_PAGE, count, overflow)
    branch_page += b"".join(BRANCH_ELEMENT.pack(position, 2, leaf) for position in positions)
    branch_page += b"".join(number.to_bytes(2, "big") for number in range(count))
    leaf_page = PAGE_HEADER.pack(leaf, LEAF_PAGE, count, overflow)
    leaf_page += b"".join(LEAF_ELEMENT.pack(0, position, 2, 0) for position in positions) + b"zz" * count
    with path.open("r+b") as output:
        output.writelines(
            encode_meta_page(page, meta._replace(root=branch, pages=leaf + 1 + overflow)) for page in (0, 1)
        )
        output.seek(branch * PAGE_BYTES)
        output.writelines(page.ljust((1 + overflow) * PAGE_BYTES, b"\0") for page in (branch_page, leaf_page))


@pytest.mark.parametrize(
    "craft",
    [
        replace_a_far_entry,
        use_a_term_of_70_bits,
        nest_transactions,
        delete_all_keys_again_and_again,
        overlap_frames,
        repeat_a_lease,
        use_the_last_transaction,
        share_a_large_leaf,
    ],
)
def test_a_crafted_file_raises_only_our_errors_within_the_limits(data_dir: Path, craft: Callable[[Path], None]) -> None:
    craft(data_dir)
    assert fuzz_in_child(data_dir, count=0) == ""
