"""Our dashboards match the JSON Schema of Grafana's own types, including the options of each kind of panel."""

import copy
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from tests.support.monitoring.dashboard_queries import list_panels, load_dashboards

SCHEMA = json.loads((Path(__file__).parents[2] / "support/monitoring/grafana.schema.json").read_text())
KEEPS = jsonschema.Draft7Validator(SCHEMA)
DASHBOARDS = load_dashboards()


@pytest.mark.parametrize("name", DASHBOARDS)
def test_each_dashboard_matches_the_schema_of_grafana(name: str) -> None:
    errors = [f"{list(error.absolute_path)}: {error.message[:300]}" for error in KEEPS.iter_errors(DASHBOARDS[name])]
    assert errors == []


def _first(dashboard: dict[str, Any], kind: str) -> dict[str, Any]:
    first_panel: dict[str, Any] = next(panel for panel in list_panels(dashboard) if panel["type"] == kind)
    return first_panel


Mutation = Callable[[dict[str, Any]], object]
INVALID_MUTATIONS: dict[str, Mutation] = {
    "a kind that is none": lambda dashboard: _first(dashboard, "stat").update(type="stats"),
    "an option of another kind": lambda dashboard: _first(dashboard, "stat")["options"].update(cellHeight="sm"),
    "a word that it does not know": lambda dashboard: _first(dashboard, "timeseries")["options"]["tooltip"].update(
        mode="all"
    ),
    "a misspelt setting": lambda dashboard: _first(dashboard, "timeseries")["fieldConfig"]["defaults"].update(
        units="s"
    ),
    "a line style on a number": lambda dashboard: _first(dashboard, "stat")["fieldConfig"]["defaults"].update(
        custom={"fillOpacity": 5}
    ),
    "text where a number belongs": lambda dashboard: _first(dashboard, "table")["gridPos"].update(w="24"),
    "a variable's sort order that is none": lambda dashboard: dashboard["templating"]["list"][1].update(sort=99),
    "no panels": lambda dashboard: dashboard.pop("panels"),
}


@pytest.mark.parametrize("mutation_name", INVALID_MUTATIONS)
def test_the_schema_rejects_invalid_dashboards(mutation_name: str) -> None:
    dashboard = copy.deepcopy(DASHBOARDS["etcd-cluster"])
    assert KEEPS.is_valid(dashboard)
    INVALID_MUTATIONS[mutation_name](dashboard)
    assert not KEEPS.is_valid(dashboard)
