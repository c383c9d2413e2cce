"""Names of keys are harmless in Markdown, and names of hosts are folded."""

import re

import pytest
from markdown_it import MarkdownIt

from tasks.base.host_names import format_host_names
from tasks.base.output.blocks import Notes, Table
from tasks.base.output.markdown import format_markdown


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
    markdown = format_markdown([Table.of(("key",), [(name,)]), Notes([name, f"`{name}`"])])
    html = MarkdownIt("commonmark", {"html": True}).enable("table").render(markdown)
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
