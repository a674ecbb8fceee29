"""Dashboard model (panels, rows, variables and links) and its JSON form for Grafana 10+."""

from dataclasses import dataclass, field

DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
GRID_WIDTH = 24
PANEL_HEIGHT = 8

# In an expression, `@` expands to the selected instances and `#` to the whole cluster.
SELECTED_INSTANCES = 'job=~"$job",instance=~"$instance"'
CLUSTER = 'job=~"$job"'

# Excludes health checks and metrics scrapes from the router's request metrics.
CLIENT_REQUESTS = ',op!="other"'


@dataclass
class Panel:
    """A chart. `may_be_empty` explains why it may have no data on a healthy, loaded cluster."""

    title: str
    description: str
    unit: str
    queries: list  # (legend, expression)
    kind: str = "timeseries"
    width: int = 8
    stack: bool = False
    thresholds: tuple = ()  # (value, color), ascending
    may_be_empty: str = ""


@dataclass
class Dashboard:
    uid: str
    title: str
    description: str
    role: str  # regular expression for the roles offered in the instance selector
    rows: list = field(default_factory=list)  # (title, [Panel])


def rate(metric, by="", where=""):
    grouped = f" by ({by}) " if by else ""
    return f"sum{grouped}(rate({metric}{{@{where}}}[$__rate_interval]))"


def quantile(q, metric, by="", where=""):
    labels = ", ".join(filter(None, ["le", by]))
    buckets = f"rate({metric}_bucket{{@{where}}}[$__rate_interval])"
    return f"histogram_quantile({q}, sum by ({labels}) ({buckets}))"


def mean(metric, by=""):
    grouped = f" by ({by})" if by else ""
    rate_of = lambda suffix: f"sum{grouped} (rate({metric}_{suffix}{{@}}[$__rate_interval]))"
    return f"{rate_of('sum')} / {rate_of('count')}"


def expand_selectors(text):
    return text.replace("@", SELECTED_INSTANCES).replace("#", CLUSTER)


def target(index, query, panel):
    legend, text = query
    result = {
        "datasource": DATASOURCE,
        "editorMode": "code",
        "expr": expand_selectors(text),
        "legendFormat": legend,
        "range": panel.kind != "stat",
        "instant": panel.kind == "stat",
        "refId": chr(ord("A") + index),
    }
    if panel.kind == "heatmap":
        result["format"] = "heatmap"
    return result


def options(panel):
    if panel.kind == "stat":
        return {
            "colorMode": "background",
            "graphMode": "none",
            "justifyMode": "auto",
            "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
            "textMode": "auto",
        }
    if panel.kind == "heatmap":
        return {
            "calculate": False,
            "cellGap": 1,
            "color": {"mode": "scheme", "scheme": "Oranges", "steps": 64},
            "legend": {"show": True},
            "tooltip": {"mode": "single", "show": True},
            "yAxis": {"unit": panel.unit},
        }
    return {
        "legend": {
            "calcs": ["lastNotNull", "max"],
            "displayMode": "table",
            "placement": "bottom",
            "showLegend": True,
        },
        "tooltip": {"mode": "multi", "sort": "desc"},
    }


def field_config(panel):
    steps = [{"color": panel.thresholds[0][1] if panel.thresholds else "text", "value": None}]
    steps += [{"color": color, "value": value} for value, color in panel.thresholds[1:]]
    custom = {
        "fillOpacity": 30 if panel.stack else 8,
        "lineWidth": 1,
        "showPoints": "never",
        "spanNulls": False,
        "stacking": {"group": "A", "mode": "normal" if panel.stack else "none"},
        "thresholdsStyle": {"mode": "line" if panel.thresholds else "off"},
    }
    defaults = {"unit": panel.unit, "thresholds": {"mode": "absolute", "steps": steps}}
    if panel.kind == "timeseries":
        defaults |= {"custom": custom, "color": {"mode": "palette-classic"}, "min": 0}
    if panel.kind == "stat":
        defaults["color"] = {"mode": "thresholds"}
    return {"defaults": defaults, "overrides": []}


def panel_json(panel, panel_id, x, y):
    return {
        "id": panel_id,
        "type": panel.kind,
        "title": panel.title,
        "description": panel.description,
        "datasource": DATASOURCE,
        "gridPos": {
            "h": 4 if panel.kind == "stat" else PANEL_HEIGHT,
            "w": panel.width,
            "x": x,
            "y": y,
        },
        "fieldConfig": field_config(panel),
        "options": options(panel),
        "targets": [target(index, query, panel) for index, query in enumerate(panel.queries)],
    }


def panels_json(rows):
    result, y, panel_id = [], 0, 1
    for title, panels in rows:
        row = {"h": 1, "w": GRID_WIDTH, "x": 0, "y": y}
        result.append(
            {
                "id": panel_id,
                "type": "row",
                "title": title,
                "collapsed": False,
                "gridPos": row,
                "panels": [],
            }
        )
        y, x, row_height, panel_id = y + 1, 0, 0, panel_id + 1
        for panel in panels:
            if x + panel.width > GRID_WIDTH:
                y, x, row_height = y + row_height, 0, 0
            result.append(panel_json(panel, panel_id, x, y))
            row_height = max(row_height, result[-1]["gridPos"]["h"])
            x, panel_id = x + panel.width, panel_id + 1
        y += row_height
    return result


def variable(name, label, query, multi):
    return {
        "name": name,
        "label": label,
        "type": "query",
        "datasource": DATASOURCE,
        "definition": query,
        "query": {"query": query, "refId": name},
        "refresh": 2,
        "sort": 1,
        "multi": multi,
        "includeAll": multi,
        # Without a custom value, "All" expands to the listed instances and excludes other roles.
        "allValue": None,
        "current": {"selected": True, "text": ["All"], "value": ["$__all"]} if multi else {},
    }


def variables(role):
    instances = f'label_values(holdfast_build_info{{{CLUSTER},role=~"{role}"}}, instance)'
    return [
        {
            "name": "datasource",
            "label": "Data source",
            "type": "datasource",
            "query": "prometheus",
            "refresh": 1,
            "current": {},
        },
        variable("job", "Cluster (job)", "label_values(holdfast_build_info, job)", False),
        variable("instance", "Instance", instances, True),
    ]


def links(dashboards, current):
    link = lambda board: {
        "title": board.title,
        "type": "link",
        "url": f"/d/{board.uid}",
        "icon": "dashboard",
        "tooltip": board.description,
        "includeVars": False,
        "keepTime": True,
        "targetBlank": False,
    }
    result = [link(board) for board in dashboards if board is not current]
    for entry in result:
        # Omit the instance selection, because each role has different instances.
        entry["url"] += "?var-datasource=${datasource}&var-job=${job}"
    return result


def dashboard_json(board, dashboards):
    return {
        "uid": board.uid,
        "title": board.title,
        "description": board.description,
        "tags": ["holdfast"],
        "schemaVersion": 38,
        "version": 1,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "timezone": "browser",
        "annotations": {"list": []},
        "links": links(dashboards, board),
        "templating": {"list": variables(board.role)},
        "panels": panels_json(board.rows),
    }
