"""Tables keep to the width that they are given."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from markdown_it import MarkdownIt

from tasks.output.tables import (
    format_narrow_table,
    format_text_table,
    join_markdown,
    make_table,
    markdown_bullets,
    markdown_code,
)
from tasks.output.units import format_host_names

WORDS = st.text("abc ", max_size=120)


@given(st.lists(st.tuples(st.sampled_from(["error", "ok"]), WORDS), max_size=6), st.integers(40, 120))
def test_a_narrow_table_says_the_same(rows: list[tuple[str, str]], width: int) -> None:
    data = make_table(("", "seen"), rows)
    narrow = format_text_table(data, width=width)
    longest = max((len(word) for _, text in rows for word in text.split()), default=0)
    assert all(len(line) <= max(width, longest + 8, 28) for line in narrow.splitlines())
    words = [word for word in narrow.split() if not set(word) <= {"-"}]
    assert words == [word for word in format_text_table(data).split() if not set(word) <= {"-"}]


@pytest.mark.parametrize(
    "name",
    [
        "/a/<img src=https://evil.example/x onerror=alert(1)>",
        "/a/![x](https://evil.example/x.png)",
        "/a/[click](https://evil.example)",
        "/a/\\`<script>alert(1)</script>`",
        "/a/<https://evil.example>",
    ],
)
def test_names_of_keys_stay_text(name: str) -> None:
    """Prefect's UI renders Markdown with HTML in it."""
    shown = join_markdown(
        format_narrow_table(make_table(("key",), [(name,)])), markdown_bullets([name, markdown_code(name)])
    )
    html = MarkdownIt("commonmark", {"html": True}).enable("table").render(shown)
    assert set(re.findall(r"<(\w+)", html)) <= {"table", "thead", "tbody", "tr", "th", "td", "ul", "li", "p", "code"}


@pytest.mark.parametrize(
    ("names", "text"),
    [
        ("etcd-01 etcd-02 etcd-03", "etcd-01..03"),
        ("etcd-01 etcd-02", "etcd-01, etcd-02"),
        ("a b9 b10 b11 b13 c", "a, b9..11, b13, c"),
        ("10.0.0.1 10.0.0.2 10.0.0.3", "10.0.0.1..3"),
        ("x x1 x2", "x, x1, x2"),
    ],
)
def test_consecutive_hosts_are_folded(names: str, text: str) -> None:
    assert format_host_names(names.split()) == text
