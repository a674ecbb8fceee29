"""Static checks of the dashboards and alerts. They need no running cluster."""

import json
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
GRAFANA = ROOT / "grafana"
RUNBOOK = "docs/operations/runbook.md"
RUNBOOK_URL = "http://localhost:8400/operations/runbook.html"
PANEL_TYPES = {"row", "stat", "timeseries"}
UNITS = {"none", "short", "s", "bytes", "Bps", "ops", "reqps", "percentunit"}


def dashboards():
    paths = sorted((GRAFANA / "dashboards").glob("*.json"))
    return [json.loads(path.read_text(encoding="utf-8")) for path in paths]


def panels(board):
    return [panel for panel in board["panels"] if panel["type"] != "row"]


def find_errors():
    """Returns all problems found in the dashboards and alerts."""
    boards = dashboards()
    errors = [] if boards else ["no dashboards found"]
    uids = {board["uid"] for board in boards}
    metrics = documented_metrics()
    for board in boards:
        name = board["uid"]
        errors += [f"{name}: {error}" for error in board_errors(board, uids - {name})]
        for panel in panels(board):
            errors += [
                f"{name} / {panel['title']}: {error}" for error in panel_errors(panel, metrics)
            ]
    return errors + alert_errors(metrics)


def board_errors(board, other_uids):
    names = [variable["name"] for variable in board["templating"]["list"]]
    if names != ["datasource", "job", "name"]:
        yield f"unexpected variables: {names}"
    linked = {link["url"].split("?")[0].removeprefix("/d/") for link in board["links"]}
    if linked != other_uids:
        yield f"unexpected links: {sorted(linked)}"
    ids = [panel["id"] for panel in board["panels"]]
    if len(ids) != len(set(ids)):
        yield "duplicate panel IDs"
    titles = [panel["title"] for panel in panels(board)]
    if len(titles) != len(set(titles)):
        yield "duplicate panel titles"
    occupied = set()
    for panel in board["panels"]:
        grid = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(grid["x"], grid["x"] + grid["w"])
            for y in range(grid["y"], grid["y"] + grid["h"])
        }
        if grid["x"] + grid["w"] > 24 or cells & occupied:
            yield f"{panel['title']} overlaps another panel or exceeds the grid width"
        occupied |= cells


def panel_errors(panel, metrics):
    if panel["type"] not in PANEL_TYPES:
        yield f"unsupported panel type: {panel['type']}"
    if len(panel.get("description", "")) < 15:
        yield "description is missing or too short"
    if panel["fieldConfig"]["defaults"].get("unit") not in UNITS:
        yield "unit is missing or unsupported"
    if panel["datasource"] != {"type": "prometheus", "uid": "${datasource}"}:
        yield "data source is not the datasource variable"
    if panel["type"] == "stat" and panel["fieldConfig"]["defaults"].get("noValue") != "Unknown":
        yield "a missing value is not shown as unknown"
    if not panel["targets"]:
        yield "no queries"
    for target in panel["targets"]:
        expression = target["expr"]
        if "#" in expression:
            yield f"unexpanded placeholder in {expression}"
        yield from unknown_metrics(expression, metrics)
        if 'job=~"$job"' not in expression:
            yield f"query does not filter by the selected cluster: {expression}"


def documented_metrics():
    text = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    return set(re.findall(r"^\| `(\w+)`", text, re.MULTILINE))


def unknown_metrics(expression, metrics):
    """Yields an error for each metric in `expression` that no process exposes."""
    for name in set(re.findall(r"(?<![\w:])(?:holdfast|process)_\w+(?![\w:])", expression)):
        if name not in metrics and re.sub(r"_(bucket|sum|count)$", "", name) not in metrics:
            yield f"unknown metric: {name}"


def alert_errors(metrics):
    """Checks that alerts and runbook sections match one to one, and that each alert has a test."""
    alerts = (GRAFANA / "prometheus/alerts.yml").read_text(encoding="utf-8")
    tests = (GRAFANA / "prometheus/rules_test.yml").read_text(encoding="utf-8")
    runbook = (ROOT / RUNBOOK).read_text(encoding="utf-8")
    names = re.findall(r"- alert: (\w+)", alerts)
    sections = re.findall(r"^## (Holdfast\w+)$", runbook, re.MULTILINE)
    urls = re.findall(rf"runbook_url:\s+{re.escape(RUNBOOK_URL)}#(\w+)", alerts)
    errors = [f"{name}: no section in {RUNBOOK}" for name in names if name not in sections]
    errors += [f"{RUNBOOK}: unknown alert {name}" for name in sections if name not in names]
    errors += [f"{name}: no test" for name in names if name not in tests]
    if urls != [name.lower() for name in names]:
        errors.append("an alert's runbook_url does not point to its own section")
    for file in ["alerts.yml", "rules.yml"]:
        text = (GRAFANA / "prometheus" / file).read_text(encoding="utf-8")
        expressions = re.findall(r"expr: ((?:\|\n(?: {10,}.*\n)+)|.*)", text)
        errors += [
            f"{file}: {error}"
            for expression in expressions
            for error in unknown_metrics(expression, metrics)
        ]
    return errors
