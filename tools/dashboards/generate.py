"""Writes the dashboards that are shipped: ``python -m tools.dashboards.generate``; a test compares."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from grafana_foundation_sdk.builders import dashboard as builders
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import dashboard as models

from tasks.monitoring.rules import ETCD_SCRAPE_JOB, promql_selector
from tools.dashboards import backup, latency, member, overview
from tools.dashboards.panels import SOURCE, Panel

DASHBOARD_DIR = Path(__file__).resolve().parents[2] / "tasks" / "monitoring" / "dashboards"
_TAG = "etcd-flows"


@dataclass(frozen=True)
class Board:
    """A dashboard.

    Args:
        name: Of its file, and its address in Grafana.
        sections: Headings and what stands below them.
        choose: Members that can be chosen: none, one, or some of them.
    """

    name: str
    title: str
    description: str
    sections: Sequence[tuple[str, Sequence[Panel]]]
    choose: str = "none"


def boards() -> tuple[Board, ...]:
    """All dashboards."""
    return (
        Board("etcd-cluster", "etcd: cluster", "A cluster at a glance.", overview.sections()),
        Board("etcd-member", "etcd: member", "One member in detail.", member.sections(), "one"),
        Board("etcd-latency", "etcd: disk and network", "How fast disks and network are.", latency.sections(), "some"),
        Board(
            "etcd-backup",
            "etcd: backup and recovery",
            "How much data a disaster would lose, and how long a restore would take.",
            backup.sections(),
        ),
    )


def _query_variable(name: str, label: str, chooser: str, *, several: bool = False) -> builders.QueryVariable:
    words = f"label_values(up{chooser}, {'instance' if name == 'member' else name})"
    variable = (
        builders.QueryVariable(name)
        .label(label)
        .description(f"the {name}s that Prometheus scrapes")
        .datasource(SOURCE)
        .query({"qryType": 1, "query": words, "refId": "PrometheusVariableQueryEditor-VariableQuery"})
        .refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(models.VariableSort.ALPHABETICAL_ASC)
        .multi(several)
        .include_all(several)
    )
    return variable.current(models.VariableOption(True, ["All"], ["$__all"])) if several else variable


def _render_board(board: Board) -> str:
    dashboard = (
        builders.Dashboard(board.title)
        .uid(board.name)
        .description(board.description)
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
    if board.choose != "none":
        dashboard = dashboard.with_variable(
            _query_variable("member", "Member", promql_selector("$cluster"), several=board.choose == "some")
        )
    for heading, panels in board.sections:
        dashboard = dashboard.with_row(builders.Row(heading))
        for panel in panels:
            dashboard = dashboard.with_panel(panel)
    built = dashboard.build()
    for number, placed in enumerate(built.panels or [], 1):
        placed.id_val = number
    # What the library says of intervals in every variable is unknown to Grafana's own schema.
    for variable in (built.templating and built.templating.list_val) or []:
        variable.auto = variable.auto_min = variable.auto_count = None
    return json.dumps(built, cls=JSONEncoder, indent=1, ensure_ascii=False) + "\n"


def files() -> dict[str, str]:
    """All dashboards as Grafana reads them, by file name."""
    return {f"{board.name}.json": _render_board(board) for board in boards()}


def main() -> None:
    """Write what is shipped."""
    DASHBOARD_DIR.mkdir(exist_ok=True)
    for name, text in files().items():
        (DASHBOARD_DIR / name).write_text(text)


if __name__ == "__main__":
    main()
