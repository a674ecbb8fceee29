"""Compares the values of panels with a known load on an otherwise idle cluster.

Each `rate` in a query is replaced by the increase of its counter since the load began, so the
results are exact and do not depend on the speed of the machine.
"""

import json
import math
import re
import time
import urllib.request

import structure
from harness import wait_for


def puts(prefix, count):
    return [{"put": {"key": f"{prefix}{i}", "value": "v"}} for i in range(count)]


REQUESTS = [
    ("PUT", "/v1/kv/a", "v"),
    ("POST", "/set", {"key": "a", "value": "v"}),
    ("GET", "/v1/kv/a", None),
    ("POST", "/v1/batch", {"ops": [*puts("b", 100), {"get": {"key": "a"}}]}),
    ("POST", "/v1/txn", {"then": puts("c", 20)}),
    ("GET", "/v1/kv?prefix=c", None),
    ("DELETE", "/v1/kv?prefix=b", None),
]
OPERATIONS = {"read": 2, "write": 222, "scan": 1}
BY_OPERATION = {"put": 2, "get": 1, "batch": 1, "txn": 1, "scan": 1, "delete_range": 1}


def send_load(router):
    """Sends the requests and returns the total sizes of the request and response bodies."""
    sizes = {"in": 0, "out": 0}
    for method, path, body in REQUESTS:
        data = json.dumps(body).encode() if body else b""
        request = urllib.request.Request(router + path, data, method=method)
        with urllib.request.urlopen(request, timeout=30) as response:
            sizes["in"] += len(data)
            sizes["out"] += len(response.read())
    return sizes


def panel_values(prometheus, uid, title, since):
    """Returns the nonzero values of a panel, by legend."""
    board = next(board for board in structure.dashboards() if board["uid"] == f"holdfast-{uid}")
    panel = next(panel for panel in structure.panels(board) if panel["title"] == title)
    values = {}
    for target in panel["targets"]:
        query = re.sub(
            r"(?:rate|increase)\((\w+\{.*?\})\[\$__rate_interval\]\)",
            rf"(\1 - \1 @ {since})",
            target["expr"],
        )
        for series in prometheus.request("query", query=prometheus.expand(board, query))["result"]:
            legend = re.sub(r"\{(\{\w+\})\}", r"\1", target["legendFormat"])
            # A quantile of no samples is NaN, which the panel does not draw.
            if (value := float(series["value"][1])) and not math.isnan(value):
                values[legend.format(**series["metric"])] = value
    return values


def find_errors(cluster, prometheus):
    """Sends the load and returns the panels that do not converge to their expected values."""
    wait_for("a settled cluster", lambda: cluster.admin("cluster")["settled"], 60)
    since = time.time()
    scraped = f"min(timestamp(up)) > {since}"
    wait_for("the next scrape", lambda: prometheus.request("query", query=scraped)["result"], 60)
    sizes = send_load(cluster.urls[0])
    # An empty change appends to the placement driver's log.
    cluster.admin("config", "PATCH", {})

    names = {server.name for server in cluster.processes}
    items = cluster.admin("stores")["items"]
    stores = {store["id"]: store["name"] for store in items}
    written = {store["name"] for store in items if store["ranges"]}
    sequencer = stores[cluster.admin("cluster")["sequencer"]["leader_store"]]
    # The stores have no zone labels, so each is a zone of its own.
    leader = stores[cluster.admin("ranges")["items"][0]["leader_store"]]
    cross_zone = {} if leader == sequencer else {"entries": 1}
    total = lambda values: sum(values.values())
    # Dashboard, panel, a function of the panel's values, and its expected result.
    expectations = [
        ("overview", "Operations", dict, OPERATIONS),
        ("overview", "Requests", total, len(REQUESTS)),
        ("overview", "Error rate", dict, {}),
        ("overview", "Health", dict, {}),
        ("overview", "Processes", dict, {}),
        ("overview", "Problems", dict, {}),
        ("overview", "Ranges by health", dict, {"ok": 1}),
        ("overview", "Builds", total, len(names)),
        ("overview", "Memory", len, len(names)),
        ("router", "Requests by operation", dict, BY_OPERATION),
        ("router", "Requests by status", dict, {"200": 6, "201": 1}),
        ("router", "Requests by router", total, len(REQUESTS)),
        ("router", "Throughput", dict, sizes),
        ("router", "Rejected", dict, {}),
        ("raft", "Append p99 by store", written.intersection, written),
        ("store", "Used space", set, names),
        ("placement", "Stores by state", dict, {"up": len(stores)}),
        ("placement", "Sequencer leader", set, {sequencer}),
        ("placement", "Replicas", total, 3),
        ("placement", "Leaders", total, 1),
        ("placement", "Entries that cross a zone", dict, cross_zone),
        ("placement", "Raft log append p99", set, names),
    ]
    deadline = time.monotonic() + 30
    while True:
        errors = [
            f"{uid} / {title}: {actual}, expected {expected}"
            for uid, title, reduce, expected in expectations
            if (actual := reduce(panel_values(prometheus, uid, title, since))) != expected
        ]
        if not errors or time.monotonic() > deadline:
            return errors
        time.sleep(1)
