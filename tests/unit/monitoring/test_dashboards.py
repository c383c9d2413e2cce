"""Grafana's dashboards: the shipped files match their generator, and each panel has a description."""

import re

import pytest

from tasks.operations.monitoring.flow_metrics import METRIC_FAMILIES
from tasks.operations.monitoring.grafana import read_grafana_dashboards
from tests.support.monitoring.dashboard_queries import list_panel_queries, list_panels, load_dashboards
from tools.dashboards.generate import render_dashboard_files

DASHBOARDS = load_dashboards()
VALUES = {"cluster": "a", "member": "m", "__rate_interval": "1m"}


def test_shipped_dashboards_equal_the_generated_ones() -> None:
    assert read_grafana_dashboards() == dict(sorted(render_dashboard_files().items())), "run `make dashboards`"


def test_the_four_dashboards_link_to_each_other() -> None:
    assert sorted(DASHBOARDS) == ["etcd-backup", "etcd-cluster", "etcd-latency", "etcd-member"]
    for name, dashboard in DASHBOARDS.items():
        assert dashboard["uid"] == name
        (link,) = dashboard["links"]
        assert set(link["tags"]) <= set(dashboard["tags"])
        assert link["includeVars"]


@pytest.mark.parametrize("name", DASHBOARDS)
def test_every_panel_says_what_it_shows_and_why_it_is_empty(name: str) -> None:
    board_panels = list_panels(DASHBOARDS[name])
    assert len({panel["id"] for panel in DASHBOARDS[name]["panels"]}) == len(DASHBOARDS[name]["panels"])
    for panel in board_panels:
        defaults = panel["fieldConfig"]["defaults"]
        assert panel["title"], panel
        assert panel["description"].endswith("."), panel["title"]
        assert defaults["unit"], panel["title"]
        assert defaults["noValue"], panel["title"]


@pytest.mark.parametrize("name", DASHBOARDS)
def test_no_panels_overlap(name: str) -> None:
    occupied_cells: dict[tuple[int, int], str] = {}
    for panel in DASHBOARDS[name]["panels"]:
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= 24, panel["title"]
        for x in range(place["x"], place["x"] + place["w"]):
            for y in range(place["y"], place["y"] + place["h"]):
                assert (x, y) not in occupied_cells, (panel["title"], occupied_cells[x, y])
                occupied_cells[x, y] = panel["title"]


def test_all_queries_use_the_selected_data_source_and_cluster() -> None:
    source = {"type": "prometheus", "uid": "${datasource}"}
    for dashboard in DASHBOARDS.values():
        variables = {variable["name"] for variable in dashboard["templating"]["list"]}
        for panel in list_panels(dashboard):
            assert panel["datasource"] == source
            for target in panel["targets"]:
                assert target["datasource"] == source
                used_variables = set(re.findall(r"\$(\w+)", target["expr"])) - {"__rate_interval"}
                assert used_variables <= variables
                choosers = re.findall(r"{[^}]*}", target["expr"])
                assert all('cluster="$cluster"' in chooser for chooser in choosers), target["expr"]
                assert choosers or target["expr"].startswith("vector("), target["expr"]


def test_every_flow_metric_is_shown_in_a_panel() -> None:
    queried_metrics = set(re.findall(r"etcd_flows_\w+", " ".join(query.expr for query in list_panel_queries(VALUES))))
    assert queried_metrics == {family.name for family in METRIC_FAMILIES}
