"""Builders of the Grafana Foundation SDK, with the settings that all dashboards share.

`queries` is a list of (legend, expression). `thresholds` is an ascending list of (value, color), in
which the first value is None.
"""

from copy import deepcopy
from itertools import count

from grafana_foundation_sdk.builders import common, dashboard, heatmap, prometheus, stat, timeseries
from grafana_foundation_sdk.models.common import DataSourceRef
from grafana_foundation_sdk.models.dashboard import (
    DashboardCursorSync,
    Threshold,
    VariableOption,
    VariableRefresh,
    VariableSort,
)
from promql import CLUSTER, expand_selectors

DATASOURCE = DataSourceRef("prometheus", "${datasource}")


def query(legend, expression):
    return (
        prometheus.Dataquery()
        .datasource(DATASOURCE)
        .editor_mode("code")
        .expr(expand_selectors(expression))
        .legend_format(legend)
    )


def panel(builder, title, description, unit, targets, thresholds=()):
    steps = [Threshold(value=value, color=color) for value, color in thresholds or [(None, "text")]]
    return (
        builder.title(title)
        .description(description)
        .datasource(DATASOURCE)
        .unit(unit)
        .thresholds(dashboard.ThresholdsConfig().mode("absolute").steps(steps))
        .targets([target.ref_id(chr(ord("A") + i)) for i, target in enumerate(targets)])
        .height(8)
    )


def chart(title, description, unit, queries, width=8, stack=False, thresholds=()):
    targets = [query(*pair).range() for pair in queries]
    legend = common.VizLegendOptions().show_legend(True).display_mode("table").placement("bottom")
    return (
        panel(timeseries.Panel(), title, description, unit, targets, thresholds)
        .span(width)
        .min(0)
        .color_scheme(dashboard.FieldColor().mode("palette-classic"))
        .fill_opacity(30 if stack else 8)
        .show_points("never")
        .stacking(common.StackingConfig().mode("normal" if stack else "none"))
        .thresholds_style(common.GraphThresholdsStyleConfig().mode("line" if thresholds else "off"))
        .legend(legend.calcs(["last", "max"]))
        .tooltip(common.VizTooltipOptions().mode("multi").sort("desc"))
    )


def single_stat(title, description, expression, thresholds, unit="none"):
    """Shows a value that is not negative, or a gray "Unknown" if it is missing or NaN."""
    # Grafana gives a missing value the color of the first step.
    (_, color), *others = thresholds
    steps = [(None, "gray"), (0, color), *others]
    targets = [query("", f"({expression}) >= 0").instant()]
    return (
        panel(stat.Panel(), title, description, unit, targets, steps)
        .no_value("Unknown")
        .span(4)
        .height(4)
        .color_scheme(dashboard.FieldColor().mode("thresholds"))
        .color_mode("background")
        .graph_mode("none")
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
    )


def heat_map(title, description, unit, queries):
    targets = [query(*pair).range().format("heatmap") for pair in queries]
    colors = heatmap.HeatmapColorOptions().mode("scheme").scheme("Oranges").steps(64)
    return (
        panel(heatmap.Panel(), title, description, unit, targets)
        .span(24)
        .color(colors.fill("dark-orange").exponent(0.5))
        .y_axis(heatmap.YAxisConfig().unit(unit))
    )


def label_variable(name, label, selector):
    definition = f"label_values({selector}, {name})"
    return (
        dashboard.QueryVariable(name)
        .label(label)
        .datasource(DATASOURCE)
        .definition(definition)
        .query({"query": definition, "refId": name})
        .refresh(VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(VariableSort.ALPHABETICAL_ASC)
    )


def board(uid, title, description, role, rows):
    """`rows` is a list of (title, panels). The instance selector offers roles that match `role`."""
    # Without a custom value, "All" expands to the listed instances and excludes other roles.
    instances = (
        label_variable("instance", "Instance", f'holdfast_build_info{{{CLUSTER},role=~"{role}"}}')
        .multi(True)
        .include_all(True)
        .current(VariableOption(selected=True, text=["All"], value=["$__all"]))
    )
    datasource = dashboard.DatasourceVariable("datasource").label("Data source").type("prometheus")
    builder = (
        dashboard.Dashboard(title)
        .uid(uid)
        .description(description)
        .tags(["holdfast"])
        .tooltip(DashboardCursorSync.CROSSHAIR)
        .refresh("10s")
        .time("now-1h", "now")
        .with_variable(datasource)
        .with_variable(label_variable("job", "Cluster (job)", "holdfast_build_info"))
        .with_variable(instances)
    )
    ids = count(1)
    for row_title, panels in rows:
        builder.with_row(dashboard.Row(row_title).id(next(ids)))
        # The SDK stores the position in the panel, and some panels are on several dashboards.
        for item in deepcopy(panels):
            builder.with_panel(item.id(next(ids)))
    return builder


def link_to(other):
    # Omit the instance selection, because each role has different instances.
    return (
        dashboard.DashboardLink(other.title)
        .type("link")
        .url(f"/d/{other.uid}?var-datasource=${{datasource}}&var-job=${{job}}")
        .icon("dashboard")
        .tooltip(other.description)
        .keep_time(True)
        .placement(None)  # The default hides the link in a menu.
    )
