#!/usr/bin/env python3
"""Tests the dashboards, rules and alerts against a live cluster. Usage: main.py [--static]

HOLDFAST names the binary under test. `--static` checks only the files.

Prometheus scrapes every process while the cluster is under load, a range is split, a replica is
moved by snapshot, and a server is killed and restarted. Every panel query must return data. One
alert must name the killed server, and then clear.
"""

import math
import shutil
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/compat"))

import known_load  # noqa: E402
import structure  # noqa: E402
from harness import CommandFailed, Sandbox, http_get, init, log, wait_for  # noqa: E402
from launcher import Holdfast  # noqa: E402
from prometheus import GRAFANA, Prometheus  # noqa: E402


def fail_on(errors, check):
    for error in errors:
        print(f"  {error}")
    if errors:
        sys.exit(f"{check}: {len(errors)} errors")
    log(f"{check}: ok")


def promtool(*args, text=None):
    result = subprocess.run(
        ["promtool", *map(str, args)], input=text, capture_output=True, text=True
    )
    return (
        []
        if result.returncode == 0 and not result.stderr.strip()
        else [result.stdout + result.stderr]
    )


def check_files():
    fail_on(structure.find_errors(), "dashboard and alert structure")
    rules = [GRAFANA / "prometheus" / name for name in ("rules.yml", "alerts.yml")]
    fail_on(promtool("check", "rules", *rules), "promtool check rules")
    fail_on(promtool("test", "rules", GRAFANA / "prometheus/rules_test.yml"), "promtool test rules")
    fail_on(
        promtool("check", "config", GRAFANA / "prometheus/prometheus.yml"), "promtool check config"
    )


def check_metrics(cluster):
    errors = []
    for server, url in zip(cluster.processes, cluster.urls):
        if server.is_running():
            text = http_get(f"{url}/metrics")
            errors += [
                f"{server.name}: {error}" for error in promtool("check", "metrics", text=text)
            ]
    fail_on(errors, "promtool check metrics on every process")


def grant_lease(cluster):
    """Makes an etcd call, which creates the gRPC series."""
    url = f"{cluster.urls[0]}/v3/lease/grant"
    urllib.request.urlopen(url, b'{"TTL": 5}', timeout=15).close()


def split_and_move(cluster):
    """Splits a range and moves a replica by snapshot. Returns the name of the target store."""
    cluster.cli("range", "split", "--at", "k000000000010000")
    return wait_for("a move", lambda: try_move(cluster), 90)


def try_move(cluster):
    """Moves a replica and returns the name of the target store.

    Returns None if a store has not joined yet or the placement driver is already moving the range.
    """
    range_info = cluster.admin("ranges?key=k000000000020000")["items"][0]
    replica_stores = {replica["store_id"] for replica in range_info["replicas"]}
    stores = {store["id"]: store["name"] for store in cluster.admin("stores")["items"]}
    target = next((store for store in stores if store not in replica_stores), None)
    source = next((store for store in replica_stores if store != range_info["leader_store"]), None)
    if target is None or source is None:
        return None
    try:
        cluster.cli("range", "move", range_info["id"], "--from", source, "--to", target)
    except CommandFailed:
        return None
    return stores[target]


def check_panels(prometheus, since):
    errors, query_count = [], 0
    for board in structure.dashboards():
        for panel in structure.panels(board):
            for target in panel["targets"]:
                query_count += 1
                # Idle series must exist too, although the panel hides them.
                expression = prometheus.expand(board, target["expr"].removesuffix(" > 0"))
                if error := query_error(prometheus, expression, since):
                    errors.append(f"{board['uid']} / {panel['title']}: {error}: {target['expr']}")
        for variable in board["templating"]["list"][1:]:
            if not prometheus.variable_values(variable):
                errors.append(f"{board['uid']}: variable {variable['name']} has no values")
    fail_on(errors, f"{query_count} panel queries")


def query_error(prometheus, expression, since):
    try:
        response = prometheus.request(
            "query_range",
            query=expression,
            start=since,
            end=time.time(),
            step=2,
        )
    except ValueError as error:
        return str(error)
    values = (float(value) for series in response["result"] for _, value in series["values"])
    return None if any(math.isfinite(value) for value in values) else "empty"


def main():
    if sys.argv[1:] not in ([], ["--static"]):
        sys.exit("usage: main.py [--static]")
    for program in ("prometheus", "promtool"):
        if not shutil.which(program):
            sys.exit(f"{program} not found: install the Debian package prometheus")
    init()
    check_files()
    if "--static" in sys.argv:
        return

    with Sandbox("dashboards") as sandbox:
        # A replica can move only to a fourth server.
        cluster = Holdfast(sandbox, size=4)
        prometheus = Prometheus(sandbox, sandbox.directory / "prometheus", cluster.endpoints)
        since = time.time()
        log("cluster and Prometheus started")
        check_metrics(cluster)
        fail_on(known_load.find_errors(cluster, prometheus), "panel values under a known load")
        grant_lease(cluster)
        backup = (sandbox.directory / "backup").as_uri()
        cluster.cli("backup", "create", backup)
        mixed = ["--clients", 4, "--rate", 200, "--keys", 30000, "--warm-up", 0, "--no-load"]
        scans = ["--clients", 1, "--rate", 5, "--keys", 1000]
        cluster.spawn_cli("load", "bench", "mixed", "--seconds=150", *mixed)
        cluster.spawn_cli("scans", "bench", "scan", "--seconds=150", *scans)
        target = split_and_move(cluster)
        victim = next(server for server in cluster.processes if server.name == target)
        wait_for(
            "a snapshot",
            lambda: prometheus.request(
                "query",
                query='sum(holdfast_raft_snapshots_total{direction="receive",result="ok"}) > 0',
            )["result"],
            60,
        )
        wait_for("all alerts to clear", lambda: not prometheus.firing(), 60)
        victim.kill()
        killed = time.monotonic()
        log(f"split a range, moved a replica and killed {victim.name}")
        expected = {("HoldfastProcessDown", victim.name)}
        wait_for(f"only {expected} to fire", lambda: prometheus.firing() == expected, 100)
        log(f"alerts fired {time.monotonic() - killed:.0f} s after the kill")
        check_panels(prometheus, since)
        check_metrics(cluster)
        victim.start()
        restarted = time.monotonic()
        wait_for("the alerts to clear", lambda: not prometheus.firing(), 60)
        log(f"alerts cleared {time.monotonic() - restarted:.0f} s after the restart")
    log("all dashboard, rule and alert checks passed")


if __name__ == "__main__":
    main()
