"""Compares the values of panels with a known load on an otherwise idle cluster.

Each `rate` in a query is replaced by the increase of its counter since the load began, so the
results are exact and do not depend on the speed of the machine.
"""

import json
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
            if value := float(series["value"][1]):
                values[legend.format(**series["metric"])] = value
    return values


def find_errors(cluster, prometheus):
    """Sends the load and returns the panels that do not converge to their expected values."""
    wait_for("a settled cluster", lambda: cluster.api("/v1/cluster")["settled"], 60)
    since = time.time()
    scraped = f"min(timestamp(up)) > {since}"
    wait_for("the next scrape", lambda: prometheus.request("query", query=scraped)["result"], 60)
    sizes = send_load(cluster.router)
    roles = [member["role"] for member in cluster.members()]
    sequencer = cluster.api("/v1/cluster")["sequencer"]
    total = lambda values: sum(values.values())
    # Dashboard, panel, a function of the panel's values, and its expected result.
    expectations = [
        ("overview", "Operations", dict, OPERATIONS),
        ("overview", "Requests", dict, BY_OPERATION),
        ("overview", "Error rate", dict, {}),
        ("overview", "Stores up", total, roles.count("store")),
        ("overview", "Stores suspect or down", total, 0),
        ("overview", "Healthy ranges", total, 1),
        ("overview", "Under-replicated ranges", total, 0),
        ("overview", "Leaderless ranges", total, 0),
        ("overview", "Placement leaders", total, 1),
        ("overview", "Processes up", total, len(roles)),
        ("overview", "Processes down", total, 0),
        ("overview", "Sequencer unavailable", total, 0),
        ("overview", "Sequencer voters", dict, {"live": 3, "target": 3}),
        ("overview", "Sequencer leader", total, sequencer["leader_store"]),
        ("overview", "Builds", total, 1),
        ("router", "Operations", dict, OPERATIONS),
        ("router", "Requests by operation", dict, BY_OPERATION),
        ("router", "Requests by status", dict, {"200": 6, "201": 1}),
        ("router", "Requests by router", total, len(REQUESTS)),
        ("router", "Latency heatmap", lambda values: values.get("+Inf"), len(REQUESTS)),
        ("router", "Throughput", dict, sizes),
        ("router", "Rejected", dict, {}),
        ("router", "Range cache entries", total, 1),
        ("router", "Memory", len, roles.count("router")),
        ("store", "Operations", lambda values: values.get("keys written"), OPERATIONS["write"]),
        ("store", "Replicas", dict, {"leader": 1, "follower": 2}),
        ("store", "Leaders by store", total, 1),
        ("store", "Memory", len, roles.count("store")),
        ("raft", "Follower lag", lambda values: values.get("p50", 0), 0),
        ("raft", "Append p99 by store", len, roles.count("store")),
        ("placement", "Replicas", total, 3),
        ("placement", "Leaders", total, 1),
        ("placement", "Raft log append p99", len, roles.count("placement")),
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
