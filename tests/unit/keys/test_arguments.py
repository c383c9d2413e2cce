"""A key in a printed command stays the same key."""

import shlex

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tasks.base.output.blocks import Text
from tasks.base.output.keys import format_key_argument, parse_key_argument
from tasks.base.output.plain import format_plain
from tasks.errors import to_single_line
from tasks.operations.undo.selection import build_key_selection


@given(st.binary(min_size=1) | st.text(min_size=1).map(str.encode))
@example(b"-n")
@example(b"escaped:a")
@example(b"a\\x00\0")
@example(b"a  b ")
def test_a_printed_word_selects_its_key(key: bytes) -> None:
    quoted = shlex.quote(format_key_argument(key))
    (word,) = format_plain([Text(to_single_line(quoted))]).split()
    (argument,) = shlex.split(word)
    assert not argument.startswith("-")
    assert build_key_selection([argument]).named_keys == {key}


@pytest.mark.parametrize("text", ["", "/config/shop", "/größe/日本", r"/units/a\x2db"])
def test_an_ordinary_key_is_written_as_it_is(text: str) -> None:
    assert (format_key_argument(text.encode()), parse_key_argument(text)) == (text, text.encode())


def test_what_was_typed_is_repeated_in_a_printable_spelling() -> None:
    selection = build_key_selection(["a\x1b"], ["b\udcff"], ["roles"], ["shop"], ["c\n"])
    assert selection.words[1::2] == (r"escaped:a\x1b", r"escaped:b\xff", "roles", "shop", r"escaped:c\x0a")
    assert selection.is_matched_by(selection.options[-1], b"/registry/roles/shop/c\n")
    assert all(key in selection for key in (b"a\x1b", b"b\xff/1", b"/registry/roles/shop/c\n"))
