"""Raises the soak's node count, without faults or a backup, until the write p99 is too high.

Runs Holdfast and then etcd, and writes each step to ramp.json, next to the logs.
"""

import json

from harness import Sandbox, log

from .cluster import HoldfastCluster, start_etcd
from .load import Load

SYSTEMS = {"holdfast": HoldfastCluster, "etcd": start_etcd}
MAX_P99_MS = 100
FIRST_NODES = 5000
GROWTH = 1.25
# One slow step can be noise, so a node count is too high only if it fails this often.
ATTEMPTS = 2


def add_arguments(parser):
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--step-seconds", type=int, default=30)


def ramp(cluster, seconds):
    """Yields the node count and the write latency of each step."""
    load = Load(cluster)
    # Let the background work of the initial load finish.
    load.stage(FIRST_NODES, seconds)

    nodes, failures = FIRST_NODES, 0
    while failures < ATTEMPTS:
        report = load.stage(nodes, seconds)
        log(f"{nodes} nodes: {report['write']}, errors: {report['errors'] or 'none'}")
        yield {"nodes": nodes, **report["write"]}
        if report["write"]["p99"] > MAX_P99_MS:
            failures += 1
        else:
            nodes, failures = int(round(nodes * GROWTH, -2)), 0
    load.finish()


def run(sandbox, options):
    results = {}
    for system in options.systems:
        with Sandbox(f"{sandbox.logs.name}/{system}") as inner:
            steps = results[system] = list(ramp(SYSTEMS[system](inner), options.step_seconds))
        most = max((step["nodes"] for step in steps if step["p99"] <= MAX_P99_MS), default=0)
        log(f"{system}: {most} nodes with a write p99 of at most {MAX_P99_MS} ms")
    (sandbox.logs / "ramp.json").write_text(json.dumps(results, indent=1) + "\n")
