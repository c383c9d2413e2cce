"""The queries of the shipped dashboards, with variables filled in as Grafana does."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tasks.operations.monitoring.grafana import read_grafana_dashboards

_LABEL_VALUES = re.compile(r"label_values\((?P<series>.+), (?P<label>\w+)\)")


@dataclass(frozen=True)
class PanelQuery:
    """One query of a panel.

    Args:
        panel: The dashboard's file and the panel's title.
        instant: Whether it is an instant query instead of a range query.
    """

    panel: str
    expr: str
    instant: bool


def load_dashboards() -> dict[str, dict[str, Any]]:
    """Return all shipped dashboards, by file name without its extension."""
    return {name.removesuffix(".json"): json.loads(text) for name, text in read_grafana_dashboards().items()}


def list_panels(dashboard: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return all panels of a dashboard except rows."""
    return [panel for panel in dashboard["panels"] if panel["type"] != "row"]


def list_panel_queries(values: Mapping[str, str]) -> Iterator[PanelQuery]:
    """Return the queries of all panels.

    Args:
        values: The values of the variables, by name without the dollar sign.
    """
    for name, dashboard in load_dashboards().items():
        for panel in list_panels(dashboard):
            for target in panel["targets"]:
                yield PanelQuery(f"{name}: {panel['title']}", fill_variables(target["expr"], values), target["instant"])


def list_query_variables(values: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yield the name, label and series selector of each query variable of the dashboards."""
    for name, dashboard in load_dashboards().items():
        for variable in dashboard["templating"]["list"]:
            if variable["type"] == "query":
                match = _LABEL_VALUES.fullmatch(variable["query"]["query"])
                assert match, variable
                yield f"{name}: {variable['name']}", match["label"], fill_variables(match["series"], values)


def fill_variables(text: str, values: Mapping[str, str]) -> str:
    """Replace the variables in a query with their values."""
    query = re.sub(r"\$(\w+)", lambda match: values[match[1]], text)
    assert "$" not in query, text
    return query
