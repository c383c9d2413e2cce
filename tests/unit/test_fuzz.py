"""Whatever hosts, members and clients of etcd send: its parser returns, or raises one of our errors.

Each valid sample is changed in many ways, the same in every run. A parser that hangs ends its test by the timeout.
"""

import json
import random
import re
import struct
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice, product
from pathlib import Path

import pytest

from deployments.cli.commands.logs import parse_member_log
from tasks.data.kubernetes.keys import guess_resource, parse_kubernetes_key, parse_kubernetes_metadata
from tasks.data.kubernetes.objects import decode_kubernetes_object
from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile
from tasks.data.snapshots.database.contents import REVISION_KEY_STRUCT, read_database_contents
from tasks.data.snapshots.verify.temporary_member import parse_etcdutl_status
from tasks.errors import EtcdFlowsError, SnapshotDamaged
from tasks.machines.etcd.etcdctl import parse_hashkv, parse_member_status
from tasks.machines.etcd.health import parse_member_metrics
from tasks.machines.etcd.members import last_error_line, parse_member_list
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.json_records import parse_json_object
from tasks.machines.hosts.service_logs import find_failure_in_log
from tasks.operations.monitoring.verification import summarize_health_responses
from tasks.operations.undo.value_text import ValueFormatter, ValueNotShown
from tasks.operations.undo.volumes import parse_volume_claim
from tests.support.keys.key_spaces import POD, json_object, protobuf_object, protobuf_pod, protobuf_volume
from tests.support.snapshots.etcd_tools import create_empty_database

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

MAX_MEMORY_BYTES = 32 << 20
#: What replaces a value: other types, limits of numbers and times, and what is nested deeper than Python's stack.
VALUES = (
    *(b"", b"null", b"[]", b"{}", b"[{}]", b"true", b"-1", b"1e999", b"NaN", b"9" * 30, b"9" * 5000),
    *(b'"\\ud800"', b'"0001-01-01T00:00:00+01:00"', b"[" * 5000 + b"]" * 5000),
)
#: Each is repeated to 300 KB, on which a parser that needs quadratic time hangs.
REPEATED = (b" ", b"\n", b"\xff", b"[", b'"', b"etcd_a{\n")
_VALUE = re.compile(rb'"[^"]*"(?!:)|[0-9][0-9.]*|\{[^{}]*\}|\[[^\[\]]*\]')


def mutate(sample: bytes) -> Iterator[bytes]:
    """The sample with each of its values replaced, and with changed bytes."""
    for start in range(len(sample)):
        if (value := _VALUE.match(sample, start)) and not sample[start - 1 : start].isdigit():
            yield from (sample[:start] + new + sample[value.end() :] for new in VALUES)
    rng = random.Random(1)
    for _ in range(100):
        start = rng.randrange(len(sample))
        yield sample[:start] + rng.randbytes(rng.randrange(3)) + sample[start + rng.choice((0, 1, 2, 1000)) :]


@contextmanager
def memory_limit() -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < MAX_MEMORY_BYTES
    finally:
        tracemalloc.stop()


def as_text(parse: Callable[[str], object]) -> Callable[[bytes], object]:
    return lambda data: parse(data.decode(errors="replace"))


def use_metadata(value: bytes) -> None:
    """Parse a value, and use the result as a restore of keys does."""
    metadata = parse_kubernetes_metadata(value)
    assert abs(metadata.terminating) < 1 << 38
    for owner in metadata.owners:
        guess_resource(owner.kind, owner.api)
        hash(owner)


def use_volume(value: bytes) -> object:
    return parse_volume_claim(b"/registry/persistentvolumes/pv-1", value)


def use_object(sample: bytes) -> Callable[[bytes], object]:
    """Show a value, and how it differs from the sample, as history does."""

    def use(value: bytes) -> None:
        formatter, key = ValueFormatter(), b"/registry/pods/shop/web"
        with suppress(ValueNotShown):
            formatter.format_value(key, value, 7)
            if decode_kubernetes_object(value):
                formatter.format_change(key, sample, value)

    return use


HEADER = {"member_id": 1, "cluster_id": 2, "revision": 3}
STATUS = [{"Endpoint": "https://a:1", "Status": {"header": HEADER, "version": "3.6.1", "dbSize": 4, "errors": ["x"]}}]
MEMBERS = {"members": [{"ID": 1, "name": "a", "peerURLs": ["https://a:2"], "isLearner": False}]}
LOG = b'{"level":"fatal","ts":"2026-01-01T00:00:00Z","msg":"failed","error":"no space"}'
METRICS = b"""etcd_disk_wal_fsync_duration_seconds_bucket{le="0.016"} 2000
etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"} 2000
etcd_debugging_mvcc_watcher_total 3
etcd_server_quota_backend_bytes 2.1e+09
"""
CLAIM = {"spec": {"claimRef": {"uid": "u", "name": "n"}, "persistentVolumeReclaimPolicy": "Delete"}}
OWNER, ACCOUNT = ("Job", "job", "u2"), ("default", "u3")
POD_JSON, POD_PROTOBUF = json.dumps(POD, separators=(",", ":")).encode(), protobuf_pod()

#: Each parser with a valid sample. Reports of hosts are in test_hostile.py, cluster files in test_mutations.py.
PARSERS: dict[str, tuple[Callable[[bytes], object], bytes]] = {
    "status": (as_text(lambda text: parse_member_status("a", text)), json.dumps(STATUS).encode()),
    "member list": (as_text(lambda text: parse_member_list("a", text)), json.dumps(MEMBERS).encode()),
    "hash": (as_text(lambda text: parse_hashkv("a", text)), b'[{"HashKV":{"hash":1,"header":{"revision":2}}}]'),
    "etcdutl": (as_text(lambda text: parse_etcdutl_status("db", 0, text, "")), b'{"revision":2,"version":"3.6.0"}'),
    "metrics": (as_text(lambda text: parse_member_metrics("a", text)), METRICS),
    "health": (as_text(lambda text: summarize_health_responses({"health": (503, text)})), b'{"reason":"ALARM"}'),
    "record": (parse_json_object, b'{"version":"3.6.1"}'),
    "error line": (as_text(last_error_line), LOG),
    "failure in a log": (as_text(lambda text: find_failure_in_log(text[:100_000])), LOG),
    "log file": (as_text(lambda text: list(islice(parse_member_log("a", text), 9))), LOG),
    "journal": (as_text(lambda text: list(islice(parse_member_log("a", text), 9))), b"1767225600.5 a etcd[1]: " + LOG),
    "environment file": (as_text(parse_env_file), b'ETCD_NAME="a"\nETCD_DATA_DIR=/var/lib/etcd\n'),
    "key": (parse_kubernetes_key, b"/registry/example.com/widgets/shop/w1"),
    "object as JSON": (use_metadata, json_object("web", "u1", OWNER, deleted=1767225600, account=ACCOUNT)),
    "object as protobuf": (use_metadata, protobuf_object("web", "u1", OWNER, deleted=1767225600, account=ACCOUNT)),
    "shown object as JSON": (use_object(POD_JSON), POD_JSON),
    "shown object as protobuf": (use_object(POD_PROTOBUF), POD_PROTOBUF),
    "volume as JSON": (use_volume, json.dumps(CLAIM).encode()),
    "volume as protobuf": (use_volume, protobuf_volume("pv-1", "shop/data-0", "u1")),
}


@pytest.mark.parametrize("name", PARSERS)
def test_a_parser_raises_only_our_errors_in_bounded_time_and_memory(name: str) -> None:
    parse, sample = PARSERS[name]
    parse(sample)
    with memory_limit():
        for data in mutate(sample):
            with suppress(EtcdFlowsError):
                parse(data)
    for piece, start in product(REPEATED, (4, len(sample))):
        with suppress(EtcdFlowsError):
            parse(sample[:start] + piece * (300_000 // len(piece)))


PAGE_BYTES, BRANCH = 4096, 1


def create_database(path: Path) -> int:
    """Write a database whose keys are in a tree of two levels; returns the number of its root page."""
    record = b"\x0a\x01k\x10\x02\x18\x02\x20\x01\x2a\xe8\x07" + b"v" * 1000 + b"\x30\x07"
    with BoltEditor(create_empty_database(path)) as editor:
        editor.replace(b"key", [(REVISION_KEY_STRUCT.pack(revision, b"_", 0), record) for revision in range(2, 12)])
        editor.replace(b"members", [(b"1", b'{"peerURLs":["https://a:2"]}')])
        editor.replace(b"lease", [(bytes(7) + b"\x07", b"\x08\x07\x10\x3c")])
        editor.commit()
    with BoltFile(path) as file:
        return int(struct.unpack_from("<Q", file.buckets()[b"key"])[0])


def use_database(path: Path) -> Iterator[Callable[[], object]]:
    """All ways to walk through its keys."""
    yield lambda: read_database_contents(path)
    with BoltFile(path) as file:
        yield lambda: file.last_key(b"key")
        yield partial(list, file.items(b"key"))
    with BoltEditor(path) as editor:
        yield lambda: editor.append(b"key", [(b"z", b"")])
        yield lambda: editor.truncate(b"key", b"z")


def encode_branch(page: int, children: list[int]) -> bytes:
    count = len(children)
    elements = (struct.pack("<IIQ", 16 * (count - index) + index, 1, child) for index, child in enumerate(children))
    return struct.pack("<QHHI", page, BRANCH, count, 0) + b"".join(elements) + b"k" * count


@pytest.mark.parametrize("shape", ["circle", "each page many times", "no children"])
def test_a_database_whose_pages_form_no_tree_is_refused(tmp_path: Path, shape: str) -> None:
    path = tmp_path / "db"
    root = create_database(path)
    chain = list(range(root, 1, -1))
    shapes: dict[str, dict[int, list[int]]] = {
        "circle": {root: [root, root]},
        "each page many times": {page: [page - 1] * 200 for page in chain[:-1]},
        "no children": {root: []},
    }
    with path.open("r+b") as file:
        for page, children in shapes[shape].items():
            file.seek(page * PAGE_BYTES)
            file.write(encode_branch(page, children))
    with pytest.raises(SnapshotDamaged):
        read_database_contents(path)
    for use in use_database(path):
        with suppress(SnapshotDamaged):
            use()


def test_a_database_with_any_broken_field_raises_only_our_errors(tmp_path: Path) -> None:
    path = tmp_path / "db"
    create_database(path)
    intact = path.read_bytes()
    # The header and the first elements of each page, after the two meta pages.
    offsets = (page + field for page in range(2 * PAGE_BYTES, len(intact), PAGE_BYTES) for field in range(8, 56, 2))
    with memory_limit():
        for offset in offsets:
            for value in (b"\0\0", b"\xff\xff"):
                path.write_bytes(intact[:offset] + value + intact[offset + 2 :])
                with suppress(SnapshotDamaged):
                    for use in use_database(path):
                        with suppress(SnapshotDamaged):
                            use()
