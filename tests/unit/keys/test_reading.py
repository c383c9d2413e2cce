"""Reading, merging and counting keys give the same results as dictionaries, for any keys."""

from collections import Counter
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from tasks.data.cluster.keyspace import (
    ALL_KEYS_RANGE,
    FIRST_PAGE_KEYS,
    MAX_PAGE_KEYS,
    ChangesByPrefix,
    KeyDiff,
    KeyRange,
    Keyspace,
    PrefixStatistics,
    classify_key_change,
    iter_key_prefixes,
    merge_key_ranges,
    next_page_limit,
    pair_by_key,
    prefix_key_range,
    single_key_range,
)
from tasks.errors import HostError, TransientHostError
from tasks.machines.etcd.errors import LoginFailed, error_from_refusal
from tasks.machines.etcd.rpc import KeyPage
from tests.support.keys.key_spaces import InMemoryKeySpace, make_key_value, make_keyspace

relaxed_settings = hypothesis_settings(deadline=None)

# Few letters, so that keys share prefixes and collide; including the highest and the lowest byte.
keys = st.binary(min_size=1, max_size=6).map(lambda raw: bytes(b"/ab\xff\x00/"[byte % 6] for byte in raw))
values = st.binary(max_size=3)
spaces = st.dictionaries(keys, values, max_size=40)
spans = st.lists(
    st.one_of(keys.map(single_key_range), keys.map(prefix_key_range), st.just(prefix_key_range(b""))), max_size=4
)


@relaxed_settings
@given(spaces, spans)
def test_ranges_are_read_once_and_in_order(data: dict[bytes, bytes], ranges: list[KeyRange]) -> None:
    read_keys = [item.key for item in make_keyspace(data).items(merge_key_ranges(ranges))]
    assert read_keys == sorted(key for key in data if any(key in span for span in ranges))


@relaxed_settings
@given(spaces, spaces)
def test_a_merge_finds_what_a_dictionary_finds(old: dict[bytes, bytes], new: dict[bytes, bytes]) -> None:
    pairs = pair_by_key(make_keyspace(old).items([ALL_KEYS_RANGE]), make_keyspace(new).items([ALL_KEYS_RANGE]))
    diffs = [KeyDiff.from_pair(pair) for pair in pairs]
    by_kind = {
        "added": new.keys() - old.keys(),
        "removed": old.keys() - new.keys(),
        "changed": {key for key in old.keys() & new.keys() if old[key] != new[key]},
    }
    for change_kind, expected in by_kind.items():
        assert {change.key for change in diffs if change.what == change_kind} == expected
    assert [change.key for change in diffs] == sorted(old.keys() | new.keys())


@relaxed_settings
@given(spaces, keys | st.just(b""), st.integers(0, 4))
def test_counts_of_a_tree_add_up(data: dict[bytes, bytes], base: bytes, depth: int) -> None:
    contents = PrefixStatistics(base, depth)
    for item in make_keyspace(data).items([prefix_key_range(base)]):
        contents.add(item)
    selected_values = {key: value for key, value in data.items() if key.startswith(base)}
    assert contents.total.keys == len(selected_values)
    assert contents.total.bytes == sum(len(key) + len(value) for key, value in selected_values.items())
    for prefix, weight in contents.tree.items():
        assert weight.keys == sum(key.startswith(prefix) for key in selected_values)
        deeper = [
            other_prefix for other_prefix in contents.tree if other_prefix != prefix and other_prefix.startswith(prefix)
        ]
        children = [
            deeper_prefix
            for deeper_prefix in deeper
            if not any(deeper_prefix != candidate and deeper_prefix.startswith(candidate) for candidate in deeper)
        ]
        assert sum(contents.tree[child].keys for child in children) <= weight.keys
    assert [length for length, _, _ in contents.largest] == sorted(map(len, selected_values.values()), reverse=True)[
        :10
    ]


def test_changes_are_counted_below_each_prefix() -> None:
    key = b"/registry/pods/shop/web-1"
    assert list(iter_key_prefixes(key, b"", 2)) == [b"", b"/registry/", b"/registry/pods/"]
    assert list(iter_key_prefixes(key, b"/registry/", 1)) == [b"/registry/", b"/registry/pods/"]
    assert list(iter_key_prefixes(key, b"/registry/po", 1)) == [b"/registry/po", b"/registry/pods/"]
    assert list(iter_key_prefixes(key, b"/registry", 9))[-1] == b"/registry/pods/shop/"
    assert list(iter_key_prefixes(b"plain", b"", 3)) == [b""]
    tree = ChangesByPrefix(b"", 1)
    for change_kind in ("added", "added", "removed"):
        tree.add(key, change_kind)
    assert tree.tree == {b"": Counter(added=2, removed=1), b"/registry/": Counter(added=2, removed=1)}


def test_pages_shrink_for_large_values_and_grow_for_small_ones() -> None:
    large = KeyPage(tuple(make_key_value(b"%d" % n, bytes(1 << 20)) for n in range(16)), True, 1)
    small_page = KeyPage(tuple(make_key_value(b"%d" % n, b"x") for n in range(16)), True, 1)
    assert (next_page_limit(large), next_page_limit(small_page)) == (FIRST_PAGE_KEYS, MAX_PAGE_KEYS)
    keyspace = InMemoryKeySpace({b"%04d" % number: bytes(100_000) for number in range(300)})
    assert sum(1 for _ in Keyspace("test", 1, keyspace).items([ALL_KEYS_RANGE])) == 300
    assert keyspace.largest_page_bytes <= 3 << 20


@pytest.mark.parametrize("step", [1, 7, 100, 5999])
def test_many_single_keys_are_read_with_few_requests_however_far_apart_they_are(step: int) -> None:
    member = InMemoryKeySpace({b"%04d" % number: b"x" for number in range(6000) if number % 5})
    wanted = [b"%04d" % number for number in range(1, 6001, step)] + [b"0005"]
    items = Keyspace("test", 1, member).items(map(single_key_range, reversed(wanted)))
    assert [item.key for item in items] == [key for key in wanted if key in member.data]
    assert member.requests <= 2 + len(wanted) // 128


def test_few_large_values_are_read_at_a_time() -> None:
    member = InMemoryKeySpace({b"%04d" % number: bytes(100_000) for number in range(300)})
    assert sum(1 for _ in Keyspace("test", 1, member).read_keys(member.data)) == 300
    assert member.largest_page_bytes <= 3 << 20


def test_a_member_counts_few_keys_in_addition_to_those_that_are_read() -> None:
    data = {b"%06d" % number: b"x" for number in range(40_000)}
    keyspace = InMemoryKeySpace(data)
    assert [item.key for item in Keyspace("test", 1, keyspace).items([ALL_KEYS_RANGE])] == sorted(data)
    assert keyspace.counted_keys < 6 * len(data)


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        ("etcdserver: mvcc: required revision has been compacted", TransientHostError),
        ("etcdserver: user name is empty", LoginFailed),
        ("something else", HostError),
    ],
    ids=["compacted", "auth", "other"],
)
def test_read_errors_are_translated(message: str, kind: type[Exception]) -> None:
    error = error_from_refusal(message, message, None) or HostError(message)
    keyspace = Keyspace("now", 1, Mock(**{"page.side_effect": error, "read.side_effect": error}))
    for items in (keyspace.items([ALL_KEYS_RANGE]), keyspace.read_keys([b"a", b"b"])):
        with pytest.raises(kind):
            list(items)


def test_a_recreated_key_is_recognized() -> None:
    recreated = KeyDiff.from_pair((make_key_value(b"k", b"a", created=3), make_key_value(b"k", b"b", created=9)))
    assert (recreated.what, recreated.recreated) == ("changed", True)
    assert (
        classify_key_change((make_key_value(b"k", b"a", changed=3), make_key_value(b"k", b"a", changed=9)))
        == "unchanged"
    )
