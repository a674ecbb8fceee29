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
from harness import HOLDFAST, Sandbox, bench_key, command, free_ports, log, wait_for  # noqa: E402
from processes import Prometheus  # noqa: E402

OUTPUT = HERE.parents[1] / "target/dashboard-preview"
RECORDING = OUTPUT / "recording"
SCENES = RECORDING / "scenes.json"
SCENE_SECONDS, STEP_SECONDS = 100, 2
WIDTH, GRID_ROW_HEIGHT = 1600, 38


def start_servers(sandbox, ports):
    """Starts a cluster with TLS. Returns its processes by name, and an admin's environment."""
    pki = sandbox.directory / "pki"
    cert = lambda *args: command(HOLDFAST, "cert", *args, f"--out={pki}")
    cert("create-ca")
    cert("create-node", f"--ca={pki}", f"--name={','.join(ports)}", "--host=127.0.0.1")
    cert("create-client", f"--ca={pki}", "--name=admin", "--admin")

    servers, peers = {}, ",".join(f"127.0.0.1:{port}" for port in ports.values())
    for name, port in ports.items():
        flags = [f"--name={name}", f"--data-dir={sandbox.directory / name}", f"--base-port={port}"]
        flags += [f"--initial-cluster={peers}", f"--tls-ca={pki}/ca.pem"]
        flags += [f"--tls-cert={pki}/{name}.pem", f"--tls-key={pki}/{name}-key.pem"]
        servers[name] = sandbox.spawn(name, HOLDFAST, "server", *flags)
    return servers, {
        "HOLDFAST_ROUTER": f"https://127.0.0.1:{ports['kv1']}",
        "HOLDFAST_PLACEMENT": f"https://127.0.0.1:{ports['kv1'] + 10}",
        "HOLDFAST_CA": f"{pki}/ca.pem",
        "HOLDFAST_CERT": f"{pki}/admin.pem",
        "HOLDFAST_CERT_KEY": f"{pki}/admin-key.pem",
    }


def record(sandbox):
    """Returns the time range of each scene."""
    ports = {name: free_ports(60) for name in ("kv1", "kv2", "kv3")}
    servers, env = start_servers(sandbox, ports)
    cli = lambda *args: wait_for(args, lambda: command(HOLDFAST, *args, env=env) or True)
    wait_for("three servers", lambda: json.loads(cli("status", "-ojson"))["health"] == "ok")
    targets = [f"127.0.0.1:{port}" for port in ports.values()]
    tls = {"ca_file": env["HOLDFAST_CA"]}
    prometheus = Prometheus(sandbox, RECORDING, targets, scheme="https", tls_config=tls)

    start, scenes = time.time(), {}
    cli("range", "split", *(f"--key={bench_key(index, 4)}" for index in (1, 2, 3)))
    cli("backup", "create", (sandbox.directory / "backup").as_uri())
    load = ["--clients=8", "--rate=30", "--keys=500", "--seconds=600"]
    for workload, target in zip(("scan", "mixed:95", "mixed"), targets):
        sandbox.spawn(
            workload, HOLDFAST, "bench", workload, *load, f"--router=https://{target}", env=env
        )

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
