"""The kinds of panels that our dashboards are made of. Each has a unit, a description, and a text for no data."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from grafana_foundation_sdk.builders import common as common_builders
from grafana_foundation_sdk.builders import dashboard as builders
from grafana_foundation_sdk.builders import gauge, heatmap, prometheus, stat, table, timeseries
from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.models import common
from grafana_foundation_sdk.models import dashboard as models
from grafana_foundation_sdk.models.heatmap import HeatmapColorMode
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

from tasks.operations.monitoring.rules import FLOWS_SCRAPE_JOB, promql_selector

type Panel = Builder[models.Panel]
#: Colours, each with the value from which it applies; None for the lowest.
Steps = Sequence[tuple[float | None, str]]

CLUSTER = "$cluster"
#: The window of rates: at least four times :data:`_STEP`.
RATE = "$__rate_interval"
#: The minimum interval between points, so that rates have enough samples with scrape intervals up to a minute.
_STEP = "30s"
SOURCE = models.DataSourceRef("prometheus", "${datasource}")
NOT_SCRAPED = "no data in Prometheus: check that it scrapes the members"
NOT_REPORTED = "the flows have not reported this yet"

GREEN, ORANGE, RED, BLUE = "green", "orange", "red", "blue"
PLAIN: Steps = ((None, BLUE),)
YES_NO = {"0": ("no", RED), "1": ("yes", GREEN)}


@dataclass(frozen=True)
class Query:
    """A PromQL query of a panel.

    Args:
        legend: Name of each series, with labels as ``{{instance}}``, a member's name.
        dashed: Whether it is a limit that others are compared with.
    """

    expr: str
    legend: str = "{{instance}}"
    dashed: bool = False


def all_members(*matchers: str) -> str:
    """Return the label selector for all members of the selected cluster."""
    return promql_selector(CLUSTER, *matchers)


def chosen_members(*matchers: str) -> str:
    """Return the label selector for the selected members of the selected cluster."""
    return promql_selector(CLUSTER, 'instance=~"$member"', *matchers)


def flow_metric(name: str, *matchers: str) -> str:
    """Select a metric of the flows for the chosen cluster; see :mod:`tasks.operations.monitoring.flow_metrics`."""
    return f"etcd_flows_{name}{promql_selector(CLUSTER, *matchers, job=FLOWS_SCRAPE_JOB)}"


def rate(counter: str, selector: str) -> str:
    """Return the query for a counter's rate per second."""
    return f"rate({counter}{selector}[{RATE}])"


def quantile(share: float, histogram: str, selector: str, *by: str) -> str:
    """Return the query for a quantile of a histogram, grouped by these labels."""
    labels = ", ".join((*by, "le"))
    return f"histogram_quantile({share:g}, sum by ({labels}) ({rate(f'{histogram}_bucket', selector)}))"


def _target(query: Query, number: int, kind: PromQueryFormat, *, instant: bool) -> prometheus.Dataquery:
    target = prometheus.Dataquery().expr(query.expr).ref_id(chr(ord("A") + number)).datasource(SOURCE).format(kind)
    if query.legend:
        target = target.legend_format(query.legend)
    return target.instant() if instant else target.range().interval(_STEP)


def _thresholds(steps: Steps) -> builders.ThresholdsConfig:
    thresholds = [models.Threshold(value, color) for value, color in steps]
    return builders.ThresholdsConfig().mode(models.ThresholdsMode.ABSOLUTE).steps(thresholds)


def _mappings(texts: Mapping[str, tuple[str, str]]) -> list[models.ValueMapping]:
    mappings = {value: models.ValueMappingResult(text, color) for value, (text, color) in texts.items()}
    return [models.ValueMap(mappings)] if mappings else []


def _base_panel[Kind: (timeseries.Panel, stat.Panel, gauge.Panel, heatmap.Panel, table.Panel)](
    kind: Kind, title: str, description: str, unit: str, empty: str, width: int, height: int
) -> Kind:
    """Set the options that every panel has."""
    builder = kind.title(title).description(description).datasource(SOURCE)
    return builder.unit(unit).no_value(empty).span(width).height(height)


def time_series_panel(
    title: str,
    description: str,
    unit: str,
    *queries: Query,
    width: int = 8,
    empty: str = NOT_SCRAPED,
    minimum: float = 0,
) -> Panel:
    """Return a time series panel; limits are dashed."""
    panel = (
        _base_panel(timeseries.Panel(), title, description, unit, empty, width, 8)
        .axis_soft_min(minimum)
        .fill_opacity(5)
        .legend(
            common_builders.VizLegendOptions()
            .display_mode(common.LegendDisplayMode.LIST)
            .placement(common.LegendPlacement.BOTTOM)
            .show_legend(True)
        )
        .tooltip(
            common_builders.VizTooltipOptions().mode(common.TooltipDisplayMode.MULTI).sort(common.SortOrder.DESCENDING)
        )
    )
    for number, query in enumerate(queries):
        panel = panel.with_target(_target(query, number, PromQueryFormat.TIME_SERIES, instant=False))
        if query.dashed:
            style = {"fill": "dash", "dash": [8, 8]}
            properties = [("custom.lineStyle", style), ("color", {"mode": "fixed", "fixedColor": RED})]
            limits = [models.DynamicConfigValue(name, value) for name, value in properties]
            panel = panel.override_by_query(chr(ord("A") + number), limits)
    return panel


def stat_panel(
    title: str,
    description: str,
    unit: str,
    query: Query,
    *,
    width: int = 4,
    steps: Steps = PLAIN,
    texts: Mapping[str, tuple[str, str]] | None = None,
    empty: str = NOT_SCRAPED,
    text_mode: common.BigValueTextMode = common.BigValueTextMode.AUTO,
) -> Panel:
    """Return a panel with the current value of each series."""
    return (
        _base_panel(stat.Panel(), title, description, unit, empty, width, 4)
        .thresholds(_thresholds(steps))
        .mappings(_mappings(texts or {}))
        .graph_mode(common.BigValueGraphMode.NONE)
        .text_mode(text_mode)
        .reduce_options(common_builders.ReduceDataOptions().values(False).calcs(["lastNotNull"]))
        .with_target(_target(query, 0, PromQueryFormat.TIME_SERIES, instant=True))
    )


def yes_no_panel(title: str, description: str, expr: str, legend: str = "{{instance}}") -> Panel:
    """Return a panel that shows 1 as a green "yes", and 0 as a red "no"."""
    return stat_panel(title, description, "none", Query(expr, legend), steps=((None, RED), (1, GREEN)), texts=YES_NO)


def gauge_panel(
    title: str, description: str, query: Query, *, width: int = 8, steps: Steps, empty: str = NOT_SCRAPED
) -> Panel:
    """Return a gauge from 0 to 1."""
    return (
        _base_panel(gauge.Panel(), title, description, "percentunit", empty, width, 8)
        .min(0)
        .max(1)
        .thresholds(_thresholds(steps))
        .reduce_options(common_builders.ReduceDataOptions().values(False).calcs(["lastNotNull"]))
        .with_target(_target(query, 0, PromQueryFormat.TIME_SERIES, instant=True))
    )


def heatmap_panel(title: str, description: str, histogram: str, selector: str, *, width: int = 12) -> Panel:
    """Return a heatmap of a histogram of durations."""
    query = Query(f"sum by (le) (increase({histogram}_bucket{selector}[{RATE}]))", "{{le}}")
    return (
        _base_panel(heatmap.Panel(), title, description, "s", NOT_SCRAPED, width, 8)
        .calculate(False)
        .color(heatmap.HeatmapColorOptions().mode(HeatmapColorMode.SCHEME).scheme("Spectral").steps(64))
        .with_target(_target(query, 0, PromQueryFormat.HEATMAP, instant=False))
    )


@dataclass(frozen=True)
class Column:
    """A column of a table.

    Args:
        title: The heading; empty for a query that only provides labels.
        query: Returns a value for each row.
        unit: The unit of the values.
        texts: The text and the colour that replace a value.
    """

    title: str
    query: str
    unit: str = "none"
    texts: Mapping[str, tuple[str, str]] | None = None


def table_panel(
    title: str,
    description: str,
    key: str,
    *columns: Column,
    labels: Mapping[str, str] | None = None,
    width: int = 24,
    empty: str = NOT_SCRAPED,
) -> Panel:
    """Return a table of current values.

    Args:
        key: The label that rows have in common in all columns.
        labels: Further labels that are shown, with their headings.
    """
    names = {key: key, **(labels or {})}
    values = {
        f"Value #{chr(ord('A') + n)}" if len(columns) > 1 else "Value": value_column
        for n, value_column in enumerate(columns)
    }
    panel = _base_panel(table.Panel(), title, description, "none", empty, width, 7)
    for n, column in enumerate(columns):
        panel = panel.with_target(_target(Query(column.query, ""), n, PromQueryFormat.TABLE, instant=True))
        if not column.title:
            continue
        properties = [models.DynamicConfigValue("unit", column.unit)]
        if column.texts:
            properties.append(models.DynamicConfigValue("mappings", _mappings(column.texts)))
        panel = panel.override_by_name(column.title, properties)
    if len(columns) > 1:
        join_options = {"byField": key, "mode": "outer"}
        panel = panel.with_transformation(models.DataTransformerConfig("joinByField", options=join_options))
    hidden_columns = ["Time", *(f"Time {n}" for n in range(1, len(columns) + 1))]
    hidden_columns += [name for name, value_column in values.items() if not value_column.title]
    organized = {
        "excludeByName": dict.fromkeys(hidden_columns, True),
        "indexByName": {name: n for n, name in enumerate([*names, *values])},
        "renameByName": names
        | {name: value_column.title for name, value_column in values.items() if value_column.title},
    }
    return panel.with_transformation(models.DataTransformerConfig("organize", options=organized))
