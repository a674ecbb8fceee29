"""Builders of the Grafana Foundation SDK, with the settings that all dashboards share.

`queries` is a list of (legend, expression). `thresholds` is an ascending list of (value, color), in
which the first value is None.
"""

from copy import deepcopy
from itertools import count

from grafana_foundation_sdk.builders import common, dashboard, prometheus, stat, timeseries
from grafana_foundation_sdk.models.common import DataSourceRef
from grafana_foundation_sdk.models.dashboard import (
    DashboardCursorSync,
    DynamicConfigValue,
    Threshold,
    ValueMap,
    ValueMappingResult,
    VariableOption,
    VariableRefresh,
    VariableSort,
)
from promql import CLUSTER, PROCESSES

DATASOURCE = DataSourceRef("prometheus", "${datasource}")

OK, WARNING, CRITICAL, NEUTRAL, UNKNOWN = "green", "orange", "red", "blue", "gray"

# Series whose legend has a meaning get the same color in every chart.
SERIES_COLORS = {
    OK: "ok|up|done|won|committed|200",
    "blue": "write|over|draining|epoch_stale|201",
    "purple": "scan|decommissioning|cancelled|not_ready|busy|204",
    "yellow": "under|suspect|redirected|restarted|not_leader|timeout|quota|4[0-9][0-9]",
    WARNING: "down_replica|rejected|lost|no_response|memory|504",
    CRITICAL: "failed|down|no_leader|unknown|unreachable|timed_out|50[^4]",
}


def query(legend, expression):
    return (
        prometheus.Dataquery()
        .datasource(DATASOURCE)
        .editor_mode("code")
        .expr(expression.replace("#", CLUSTER))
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
        .height(7)
    )


def chart(title, description, unit, queries, width=8, stack=False, thresholds=(), faults=False):
    """With `faults`, every series is a problem and is red, unless its name has a color."""
    targets = [query(*pair).range() for pair in queries]
    colors = dashboard.FieldColor().mode("palette-classic")
    lines = common.GraphThresholdsStyleConfig().mode("dashed" if thresholds else "off")
    builder = (
        panel(timeseries.Panel(), title, description, unit, targets, thresholds)
        .span(width)
        .min(0)
        .no_value("None reported")
        .color_scheme(colors.mode("shades").fixed_color(CRITICAL) if faults else colors)
        .fill_opacity(70 if stack else 0)
        .line_width(0 if stack else 2)
        .bar_width_factor(1)
        .draw_style("bars" if stack else "line")
        .show_points("never" if stack else "auto")
        .stacking(common.StackingConfig().mode("normal" if stack else "none"))
        .thresholds_style(lines)
        .legend(
            common.VizLegendOptions().show_legend(True).display_mode("list").placement("bottom")
        )
        .tooltip(common.VizTooltipOptions().mode("multi").sort("desc"))
    )
    if unit == "none":
        builder.decimals(0).axis_soft_max(4)
    if {"{{result}}", "{{state}}", "{{health}}", "{{code}}", "{{reason}}", "failed"} & dict(
        queries
    ).keys():
        for color, pattern in SERIES_COLORS.items():
            fixed = DynamicConfigValue("color", {"mode": "fixed", "fixedColor": color})
            builder.override_by_regexp(f"/^({pattern})$/", [fixed])
    return builder


def tiles(title, description, expression, thresholds=((None, NEUTRAL),), unit="none", legend=""):
    """Shows a tile for each value that is not negative, or a gray "Unknown" if there is none."""
    # Grafana gives a missing value the color of the first step.
    (_, color), *others = thresholds
    steps = [(None, UNKNOWN), (0, color), *others]
    targets = [query(legend, f"({expression}) >= 0").instant()]
    return (
        panel(stat.Panel(), title, description, unit, targets, steps)
        .no_value("Unknown")
        .span(4)
        .height(3)
        .color_scheme(dashboard.FieldColor().mode("thresholds"))
        .color_mode("background_solid")
        .graph_mode("none")
        .text_mode("value_and_name" if legend else "value")
        .justify_mode("center")
        .wide_layout(False)
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
    )


def states(*pairs):
    """Maps the values 0, 1, ... to a (text, color) each."""
    results = [ValueMappingResult(text=text, color=color) for text, color in pairs]
    return [ValueMap(options={str(value): result for value, result in enumerate(results)})]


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
    """`rows` is a list of (title, panels). The selector offers servers and processes of `role`."""
    # Without a custom value, "All" expands to the listed names and excludes other roles.
    names = (
        label_variable("name", "Process", f'{PROCESSES}{{{CLUSTER},role=~"server|{role}"}}')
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
        .with_variable(label_variable("job", "Cluster (job)", PROCESSES))
        .with_variable(names)
    )
    ids = count(1)
    for row_title, panels in rows:
        builder.with_row(dashboard.Row(row_title).id(next(ids)))
        # The SDK stores the position in the panel, and some panels are on several dashboards.
        for item in deepcopy(panels):
            builder.with_panel(item.id(next(ids)))
    return builder


def link_to(other):
    # Omit the selected names, because they can differ between roles.
    return (
        dashboard.DashboardLink(other.title)
        .type("link")
        .url(f"/d/{other.uid}?var-datasource=${{datasource}}&var-job=${{job}}")
        .icon("dashboard")
        .tooltip(other.description)
        .keep_time(True)
        .placement(None)  # The default hides the link in a menu.
    )
