#!/usr/bin/env python3
"""Draws the dashboards as PNG files, without a Grafana server. Usage: main.py [PATTERN]

The first run records three servers under load: healthy, with one lost and with two lost. Later runs
reuse the recording until it is deleted. PATTERN selects pictures, as in `overview-one-lost`.
"""

import json
import os
import re
import shutil
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE.parent / "check"), str(HERE.parents[1] / "tests/compat")]

import structure  # noqa: E402
from harness import Sandbox, bench_key, command, init, log  # noqa: E402
from launcher import Holdfast  # noqa: E402
from prometheus import Prometheus  # noqa: E402

OUTPUT = HERE.parents[1] / "target/dashboard-preview"
RECORDING = OUTPUT / "recording"
SCENES = RECORDING / "scenes.json"
SCENE_SECONDS, STEP_SECONDS = 100, 2
WIDTH, GRID_ROW_HEIGHT = 1600, 38


def record(sandbox):
    """Returns the time range of each scene."""
    cluster = Holdfast(sandbox, tls=True)
    servers = {server.name: server for server in cluster.processes}
    scrape = {"scheme": "https", "tls_config": {"ca_file": str(cluster.ca)}}
    prometheus = Prometheus(sandbox, RECORDING, cluster.endpoints, **scrape)

    start = time.time()
    scenes = {}
    cluster.split(*(bench_key(index, 4) for index in (1, 2, 3)))
    cluster.cli("backup", "create", (sandbox.directory / "backup").as_uri())
    load = ["--clients=8", "--rate=30", "--keys=500", "--seconds=600"]
    for workload, url in zip(("scan", "mixed:95", "mixed"), cluster.urls):
        cluster.spawn_cli(workload, "bench", workload, *load, f"--router={url}")

    # kv1 founded the cluster, so it leads the placement driver.
    for scene, dead in {"healthy": [], "one-lost": ["kv1"], "two-lost": ["kv1", "kv2"]}.items():
        for name in dead:
            servers[name].kill()
        time.sleep(SCENE_SECONDS)
        scenes[scene] = int(start), int(time.time())
        log(f"{scene}: alerts: {prometheus.firing() or 'none'}")
    return scenes


def query_series(prometheus, board, target, start, end):
    """Yields each series of a query, with one value or None for every step."""
    start = end if target.get("instant") else start
    query, times = prometheus.expand(board, target["expr"]), range(start, end + 1, STEP_SECONDS)
    response = prometheus.request(
        "query_range", query=query, start=start, end=end, step=STEP_SECONDS
    )
    for series in response["result"]:
        labels, values = series["metric"], dict(series["values"])
        yield {
            "name": re.sub(r"{{(\w+)}}", lambda it: labels.get(it[1], ""), target["legendFormat"]),
            "times": [at * 1000 for at in times],
            "values": [
                None if values.get(at, "NaN") == "NaN" else float(values[at]) for at in times
            ],
        }


def draw(prometheus, board, picture, start, end):
    for panel in structure.panels(board):
        queries = (query_series(prometheus, board, it, start, end) for it in panel["targets"])
        panel["series"] = [series for query in queries for series in query]
    data = {"panels": board["panels"], "from": start * 1000, "to": end * 1000}
    page = OUTPUT / "page.html"
    page.write_text(
        '<!doctype html><meta charset="utf-8"><link rel="stylesheet" href="panels.css">'
        f"<main></main><script>dashboard = {json.dumps(data)}</script>"
        '<script src="panels.js"></script>'
    )

    rows = max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in board["panels"])
    flags = ["--headless", "--disable-gpu", "--disable-background-networking", "--hide-scrollbars"]
    flags += [f"--window-size={WIDTH},{rows * GRID_ROW_HEIGHT}", "--virtual-time-budget=3000"]
    flags += ["--no-sandbox"] if os.geteuid() == 0 else []
    command("chromium", *flags, f"--screenshot={picture}", page.as_uri())
    log(picture)


def main(pattern=""):
    init()
    shutil.copytree(HERE, OUTPUT, dirs_exist_ok=True)
    command("npm", "install", "--no-audit", "--ignore-scripts", cwd=OUTPUT, timeout=900)
    command("npm", "run", "build", cwd=OUTPUT)
    if not SCENES.exists():
        shutil.rmtree(RECORDING, ignore_errors=True)
        with Sandbox("dashboard-recording") as sandbox:
            SCENES.write_text(json.dumps(record(sandbox)))

    with Sandbox("dashboard-preview") as sandbox:
        prometheus = Prometheus(sandbox, RECORDING)
        for board in structure.dashboards():
            for scene, (start, end) in json.loads(SCENES.read_text()).items():
                name = f"{board['uid'].removeprefix('holdfast-')}-{scene}"
                if re.search(pattern, name):
                    draw(prometheus, board, OUTPUT / f"{name}.png", start, end)


if __name__ == "__main__":
    main(*sys.argv[1:])
