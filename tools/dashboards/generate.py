"""Writes the dashboards that are shipped: ``python -m tools.dashboards.generate``; a test compares."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from grafana_foundation_sdk.builders import dashboard as builders
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import dashboard as models

from tasks.operations.monitoring.rules import ETCD_SCRAPE_JOB, promql_selector
from tools.dashboards import backup, latency, member, overview
from tools.dashboards.panels import SOURCE, Panel

DASHBOARD_DIR = Path(__file__).resolve().parents[2] / "tasks" / "operations" / "monitoring" / "dashboards"
_TAG = "etcd-flows"


@dataclass(frozen=True)
class DashboardSpec:
    """A dashboard.

    Args:
        name: The name of its file, and its UID in Grafana.
        sections: Headings, and the panels below each.
        member_selection: How many members can be selected: none, one, or several.
    """

    name: str
    title: str
    description: str
    sections: Sequence[tuple[str, Sequence[Panel]]]
    member_selection: str = "none"


def list_dashboards() -> tuple[DashboardSpec, ...]:
    """Return all dashboards."""
    return (
        DashboardSpec("etcd-cluster", "etcd: cluster", "A cluster at a glance.", overview.sections()),
        DashboardSpec("etcd-member", "etcd: member", "One member in detail.", member.sections(), "one"),
        DashboardSpec(
            "etcd-latency", "etcd: disk and network", "How fast disks and network are.", latency.sections(), "some"
        ),
        DashboardSpec(
            "etcd-backup",
            "etcd: backup and recovery",
            "How much data a disaster would lose, and how long a restore would take.",
            backup.sections(),
        ),
    )


def _query_variable(name: str, label: str, selector: str, *, is_multi: bool = False) -> builders.QueryVariable:
    words = f"label_values(up{selector}, {'instance' if name == 'member' else name})"
    variable = (
        builders.QueryVariable(name)
        .label(label)
        .description(f"the {name}s that Prometheus scrapes")
        .datasource(SOURCE)
        .query({"qryType": 1, "query": words, "refId": "PrometheusVariableQueryEditor-VariableQuery"})
        .refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(models.VariableSort.ALPHABETICAL_ASC)
        .multi(is_multi)
        .include_all(is_multi)
    )
    return variable.current(models.VariableOption(True, ["All"], ["$__all"])) if is_multi else variable


def _render_dashboard(spec: DashboardSpec) -> str:
    dashboard = (
        builders.Dashboard(spec.title)
        .uid(spec.name)
        .description(spec.description)
        .tags(["etcd", _TAG])
        .timezone("browser")
        .time("now-6h", "now")
        .refresh("30s")
        .tooltip(models.DashboardCursorSync.CROSSHAIR)
        .link(
            builders.DashboardLink("etcd")
            .type(models.DashboardLinkType.DASHBOARDS)
            .tags([_TAG])
            .include_vars(True)
            .keep_time(True)
        )
        .with_variable(builders.DatasourceVariable("datasource").label("Prometheus").type("prometheus"))
        .with_variable(_query_variable("cluster", "Cluster", f'{{job="{ETCD_SCRAPE_JOB}"}}'))
    )
    if spec.member_selection != "none":
        dashboard = dashboard.with_variable(
            _query_variable("member", "Member", promql_selector("$cluster"), is_multi=spec.member_selection == "some")
        )
    for heading, panels in spec.sections:
        dashboard = dashboard.with_row(builders.Row(heading))
        for panel in panels:
            dashboard = dashboard.with_panel(panel)
    model = dashboard.build()
    for number, built_panel in enumerate(model.panels or [], 1):
        built_panel.id_val = number
    # The library writes interval options into every variable, which Grafana's own schema does not allow.
    for variable in (model.templating and model.templating.list_val) or []:
        variable.auto = variable.auto_min = variable.auto_count = None
    return json.dumps(model, cls=JSONEncoder, indent=1, ensure_ascii=False) + "\n"


def render_dashboard_files() -> dict[str, str]:
    """Return all dashboards as Grafana reads them, by file name."""
    return {f"{spec.name}.json": _render_dashboard(spec) for spec in list_dashboards()}


def main() -> None:
    """Write the dashboards that are shipped."""
    DASHBOARD_DIR.mkdir(exist_ok=True)
    for name, text in render_dashboard_files().items():
        (DASHBOARD_DIR / name).write_text(text)


if __name__ == "__main__":
    main()
