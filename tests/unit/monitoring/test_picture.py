"""The picture in the README can be drawn from any data of a Prometheus."""

import xml.etree.ElementTree as Xml
from collections.abc import Mapping
from itertools import pairwise

from tools.dashboards.picture import PANELS, Series, draw, query_panel

BEGIN, END = 1_800_000_000.0, 1_800_000_240.0
SVG = "{http://www.w3.org/2000/svg}"


def draw_one_panel(values: Mapping[str, Series]) -> Xml.Element:
    """Draw a picture with one panel."""
    latency_panel = query_panel("etcd-latency", "Syncs of the log", "a", lambda expr, legend: values)
    return Xml.fromstring(draw([latency_panel], "<a> & b", BEGIN, END))  # noqa: S314 - made just now


def test_every_panel_queries_the_cluster_without_placeholders() -> None:
    for board, title in PANELS:
        queries: list[str] = []
        query_panel(board, title, "prod-a", lambda expr, legend, recorded=queries: recorded.append(expr) or {})  # type: ignore[misc]
        assert queries
        assert all('cluster="prod-a"' in expr and "$" not in expr for expr in queries)


def test_a_line_has_a_gap_where_data_is_missing_and_stays_in_its_panel() -> None:
    timestamps = [*range(0, 100, 2), *range(160, 240, 2)]
    root = draw_one_panel({"m1 <p99>": [(BEGIN + at, 0.0123) for at in timestamps], "m2": []})
    lines = [line.attrib["points"].split() for line in root.iter(f"{SVG}polyline")]
    assert [len(line) for line in lines] == [50, 40]
    for line in lines:
        places = [tuple(map(float, point.split(","))) for point in line]
        assert all(0 < x < 320 and 0 < y < 210 for x, y in places)
        assert all(left[0] < right[0] for left, right in pairwise(places))
    texts = [text.text for text in root.iter(f"{SVG}text")]
    assert {"Syncs of the log", "m1 <p99>", "m2", "<a> & b"} <= set(texts)
    assert any(text and text.endswith(" ms") for text in texts)
    crowded = draw_one_panel({f"etcd-01 to 6cf114cf1472a5{n}": [(BEGIN, 1.0)] for n in (1, 2)})
    assert "2 lines, such as etcd-01 to 6cf114cf1472a51" in [text.text for text in crowded.iter(f"{SVG}text")]


def test_a_picture_is_drawn_without_data() -> None:
    assert not list(draw_one_panel({}).iter(f"{SVG}polyline"))
    (line,) = draw_one_panel({"m1": [(BEGIN, 0.0), (BEGIN + 2, 0.0)]}).iter(f"{SVG}polyline")
    assert len({point.partition(",")[2] for point in line.attrib["points"].split()}) == 1, "nothing is a flat line"
